//! Pauses a program when it opens a file in certain folders, with the permission events of fanotify(7).
//!
//! Before version 28, Docker creates a container's namespace after its last call to a plugin. It then opens the
//! container's `resolv.conf`, and only afterwards starts the process. That is the only point at which it can be made to
//! wait. An open is never denied: it continues after [`MAX_PAUSE`], and at once if this process ends.

use std::{
    collections::BTreeSet,
    fmt, io,
    os::fd::AsFd,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc},
    thread,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    fcntl::AT_FDCWD,
    poll::{PollFd, PollFlags, poll},
    sys::fanotify::{
        EventFFlags, Fanotify, FanotifyEvent, FanotifyResponse, InitFlags, MarkFlags, MaskFlags,
        Response,
    },
};

/// The longest time for which an open waits.
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// How long the folders of an unfinished step are watched.
const MAX_WATCH: Duration = Duration::from_mins(1);
/// The interval at which the steps run while nothing is opened, so that the folders of a cancelled step are released.
const IDLE_INTERVAL_MS: u8 = 100;

/// Runs steps before files are opened. It has a thread and a fanotify group only while a step is unfinished.
#[derive(Clone, Default)]
pub struct OpenGate(Arc<Mutex<Option<Group>>>);

struct Group {
    events: Arc<Fanotify>,
    steps: Vec<Arc<Step>>,
}

struct Step {
    folders: Vec<PathBuf>,
    run: Box<dyn Fn() -> bool + Send + Sync>,
    until: Instant,
}

impl OpenGate {
    /// Makes each open of a file in `folders` wait for a call of `run`, until that returns `true`. `run` must not open
    /// such a file itself.
    ///
    /// # Errors
    /// The kernel lacks `CONFIG_FANOTIFY_ACCESS_PERMISSIONS`, or this process lacks `CAP_SYS_ADMIN` on the host.
    pub fn add(
        &self,
        folders: Vec<PathBuf>,
        run: impl Fn() -> bool + Send + Sync + 'static,
    ) -> io::Result<()> {
        let mut state = self.lock();
        let group = match &mut *state {
            Some(group) => group,
            none => {
                let flags =
                    InitFlags::FAN_CLASS_CONTENT | InitFlags::FAN_CLOEXEC | InitFlags::FAN_NONBLOCK;
                let access =
                    EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC | EventFFlags::O_NONBLOCK;
                let events = Arc::new(Fanotify::init(flags, access)?);
                let (gate, own) = (self.clone(), Arc::clone(&events));
                thread::Builder::new().name("open-gate".into()).spawn(move || gate.serve(&own))?;
                none.insert(Group { events, steps: Vec::new() })
            }
        };
        let step =
            Arc::new(Step { folders, run: Box::new(run), until: Instant::now() + MAX_WATCH });
        group.steps.push(Arc::clone(&step));
        step.folders.iter().try_for_each(|it| mark(&group.events, MarkFlags::FAN_MARK_ADD, it))
    }

    fn serve(&self, events: &Fanotify) {
        loop {
            let mut readable = [PollFd::new(events.as_fd(), PollFlags::POLLIN)];
            // The read below notices that nothing has arrived.
            let _ = poll(&mut readable, IDLE_INTERVAL_MS);
            let opens = events.read_events().unwrap_or_default();
            let steps = self.lock().as_ref().map_or_default(|it| it.steps.clone());
            let finished = run_all(steps);
            let mut responses = opens
                .iter()
                .filter_map(FanotifyEvent::fd)
                .map(|file| FanotifyResponse::new(file, Response::FAN_ALLOW));
            // Closing the group allows every open, also one whose response has failed.
            let has_failed =
                responses.any(|it| events.write_response(it).is_err_and(|it| it != Errno::ENOENT));
            let mut state = self.lock();
            if has_failed || state.as_mut().is_none_or(|group| !group.remove(&finished)) {
                *state = None;
                return;
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Group>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for OpenGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OpenGate")
    }
}

impl Group {
    /// Removes the finished and the expired steps, and returns whether any step is left.
    fn remove(&mut self, finished: &[Arc<Step>]) -> bool {
        let has_ended = |step: &mut Arc<Step>| {
            step.until < Instant::now() || finished.iter().any(|it| Arc::ptr_eq(it, step))
        };
        let ended: Vec<_> = self.steps.extract_if(.., has_ended).collect();
        if !ended.is_empty() {
            let needed: BTreeSet<_> = self.steps.iter().flat_map(|it| &it.folders).collect();
            for folder in ended.iter().flat_map(|it| &it.folders).filter(|it| !needed.contains(it))
            {
                // A mark that stays ends with the group.
                let _ = mark(&self.events, MarkFlags::FAN_MARK_REMOVE, folder);
            }
        }
        !self.steps.is_empty()
    }
}

/// Returns the steps that have finished within [`MAX_PAUSE`]. They run on another thread, because they may hang.
fn run_all(steps: Vec<Arc<Step>>) -> Vec<Arc<Step>> {
    let (done, finished) = mpsc::sync_channel(1);
    let run = move || done.send(steps.into_iter().filter(|it| (it.run)()).collect()).is_ok();
    let running = thread::Builder::new().spawn(run);
    running.ok().and_then(|_| finished.recv_timeout(MAX_PAUSE).ok()).unwrap_or_default()
}

fn mark(events: &Fanotify, action: MarkFlags, folder: &Path) -> io::Result<()> {
    let mask = MaskFlags::FAN_OPEN_PERM | MaskFlags::FAN_EVENT_ON_CHILD;
    match events.mark(action | MarkFlags::FAN_MARK_ONLYDIR, mask, AT_FDCWD, Some(folder)) {
        // The container has been removed.
        Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(()),
        marked => Ok(marked?),
    }
}

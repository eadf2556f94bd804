//! Keeps listening sockets open while netnode restarts, so that requests are queued instead of failing.
//!
//! This is the fallback for hosts without a service manager, whose descriptor store also survives a crash.
//! The stopping process queues the descriptors on a Unix socket, and passes that socket to an idle holder
//! process. The next netnode fetches the socket (`pidfd_getfd(2)`) and receives the descriptors. If netnode
//! does not restart, they are closed when the holder exits.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::{fs::MetadataExt, process::CommandExt},
    },
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
};

use netnode_kernel::request_send_buffer;
use rustix::{
    cmsg_space,
    io::Errno,
    net::{
        AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
    },
    process::{
        Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal,
    },
};

use crate::runtime::{state_dir::StateEntry, state_file::remove_file};

/// Groups of sockets by name.
pub(crate) type SavedSockets = BTreeMap<String, Vec<OwnedFd>>;

/// Lifetime in seconds of the process that keeps the sockets open. DNS clients have timed out by then.
const HOLDER_LIFETIME_S: &str = "10";
/// The shell script of the holder process. It waits for `$0` seconds, or until the lock file `$1` no longer
/// contains PID `$2`, and then gives the new netnode two seconds to [claim](Claim) the sockets.
///
/// Exiting early matters if the new netnode is a release without handover: it opens its own sockets, which
/// receive no queries until the old sockets are closed.
const HOLDER_SCRIPT: &str = r#"left=$0
while [ "$left" -gt 0 ] && [ "$(cat "$1")" -eq "$2" ]; do sleep 1; left=$((left - 1)); done
exec sleep 2"#;
/// Send buffer size in bytes. Sockets that don't fit in the queue are closed.
const SEND_BUFFER_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of sockets in a group.
const MAX_SOCKETS: usize = 3;
/// Maximum length of a group's name, in bytes.
const MAX_NAME_LEN: usize = 64;

/// Passes the sockets to a holder process, and records that process in `file` for the next netnode.
pub(crate) fn save(file: &Path, sockets: &SavedSockets) -> io::Result<()> {
    if sockets.is_empty() {
        return Ok(());
    }
    let (to, from) = socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    request_send_buffer(&to, SEND_BUFFER_BYTES);
    send(&to, sockets)?;
    let from = File::from(from);
    let inode = from.metadata()?.ino();
    let holder = Command::new("sh")
        .args(["-c", HOLDER_SCRIPT, HOLDER_LIFETIME_S])
        .arg(file.with_file_name(StateEntry::Lock.name()))
        .arg(process::id().to_string())
        .stdin(OwnedFd::from(from))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // A signal to netnode's process group must not kill the holder.
        .process_group(0)
        .spawn()?;
    fs::write(file, format!("{} {inode}", holder.id()))
}

fn send(to: &OwnedFd, sockets: &SavedSockets) -> io::Result<()> {
    for (name, sockets) in sockets {
        let sockets: Vec<BorrowedFd<'_>> = sockets.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_SOCKETS))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&sockets));
        sendmsg(to, &[IoSlice::new(name.as_bytes())], &mut control, SendFlags::empty())?;
    }
    Ok(())
}

/// Keeps the sockets that the previous netnode saved open, even if their holder exits.
///
/// The holder exits two to three seconds after the state directory is locked, and a start can take longer on a busy
/// host. A claim needs only two descriptors. It leaves the holder running, so a start that fails can be repeated.
pub(crate) struct Claim {
    file: PathBuf,
    queue: io::Result<Option<Queue>>,
}

/// The socket on which the saved sockets are queued, and the pidfd of its holder.
struct Queue {
    from: File,
    holder: OwnedFd,
}

impl Claim {
    /// Claims the sockets that `file` records.
    pub(crate) fn new(file: PathBuf) -> Self {
        Self { queue: find_queue(&file), file }
    }

    /// Takes over the sockets, and ends their holder. Returns none if the holder had exited before the claim.
    pub(crate) fn take(self) -> io::Result<SavedSockets> {
        remove_file(&self.file)?;
        let Some(Queue { from, holder }) = self.queue? else { return Ok(SavedSockets::new()) };
        let saved = receive(&from)?;
        match pidfd_send_signal(&holder, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => Ok(saved),
            Err(error) => Err(error.into()),
        }
    }
}

fn find_queue(file: &Path) -> io::Result<Option<Queue>> {
    let Ok(text) = fs::read_to_string(file) else { return Ok(None) };
    let mut words = text.split(' ').map(str::parse::<u64>);
    let (Some(Ok(process)), Some(Ok(inode))) = (words.next(), words.next()) else {
        return Ok(None);
    };
    let process = i32::try_from(process).ok().and_then(Pid::from_raw);
    let Some(Ok(holder)) = process.map(|id| pidfd_open(id, PidfdFlags::empty())) else {
        return Ok(None);
    };
    let from = match pidfd_getfd(&holder, 0, PidfdGetfdFlags::empty()) {
        // The process that holds the saved sockets is exiting, so there is nothing to take over.
        Err(Errno::BADF | Errno::SRCH) => return Ok(None),
        from => File::from(from?),
    };
    // Check the socket's inode, because the saved PID may belong to an unrelated process by now.
    Ok((from.metadata()?.ino() == inode).then_some(Queue { from, holder }))
}

/// Receives sockets until the queue is empty. Waiting for end of file would not work, because a concurrently
/// forked process may keep the sending end open for a while.
fn receive(from: &File) -> io::Result<SavedSockets> {
    let (mut saved, mut name) = (SavedSockets::new(), [0; MAX_NAME_LEN]);
    loop {
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(MAX_SOCKETS))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let room = &mut [IoSliceMut::new(&mut name)];
        let length = match recvmsg(from, room, &mut control, RecvFlags::CMSG_CLOEXEC) {
            Ok(message) if message.bytes > 0 => message.bytes,
            Ok(_) | Err(Errno::AGAIN) => return Ok(saved),
            Err(error) => return Err(error.into()),
        };
        let sockets = control.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(sockets) => Some(sockets),
            _ => None,
        });
        let sockets = sockets.flatten().collect();
        let name = name.get(..length).unwrap_or_default();
        saved.insert(String::from_utf8_lossy(name).into_owned(), sockets);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::UdpSocket,
        thread,
        time::{Duration, Instant},
    };

    use super::*;

    fn take(file: &Path) -> io::Result<SavedSockets> {
        Claim::new(file.to_owned()).take()
    }

    #[test]
    fn saved_sockets_survive_a_start_that_fails_after_claiming_them() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("sockets");
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        save(&file, &[("s".to_owned(), vec![socket.into()])].into()).unwrap();
        drop(Claim::new(file.clone()));
        assert_eq!(take(&file).unwrap().len(), 1);
    }

    #[test]
    fn saved_sockets_are_closed_if_the_next_daemon_does_not_take_them() {
        let folder = tempfile::tempdir().unwrap();
        let (file, lock) = (folder.path().join("sockets"), folder.path().join(StateEntry::Lock));
        let own = format!("{:>10}\n", process::id());
        fs::write(&lock, &own).unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let at = socket.local_addr().unwrap();
        save(&file, &[("s".to_owned(), vec![socket.into()])].into()).unwrap();
        assert!(UdpSocket::bind(at).is_err(), "it is open");
        fs::write(&lock, "1\n").unwrap();
        // The sockets must close in time for a DNS client's second attempt, given a 5 s timeout for each attempt.
        let deadline = Instant::now() + Duration::from_secs(8);
        while UdpSocket::bind(at).is_err() {
            assert!(Instant::now() < deadline);
            thread::sleep(Duration::from_millis(20));
        }
    }

    #[test]
    fn receiving_handed_over_sockets_does_not_wait_for_the_sender_to_disconnect() {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (to, from) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        send(&to, &[("s".to_owned(), vec![socket.into()])].into()).unwrap();
        assert_eq!(receive(&File::from(from)).unwrap().len(), 1);
        drop(to);
    }

    #[test]
    fn the_next_daemon_can_take_saved_sockets_only_once_and_gets_their_queued_datagrams() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("sockets");
        let socket = || UdpSocket::bind("127.0.0.1:0").unwrap();
        let sockets = [socket(), socket()];
        let client = socket();
        for socket in &sockets {
            client.send_to(b"waits", socket.local_addr().unwrap()).unwrap();
        }
        let named = |(n, socket): (usize, UdpSocket)| (format!("s{n}"), vec![socket.into()]);
        let saved: SavedSockets = sockets.into_iter().enumerate().map(named).collect();
        save(&file, &saved).unwrap();
        drop(saved);
        let taken = take(&file).unwrap();
        assert_eq!(taken.keys().collect::<Vec<_>>(), ["s0", "s1"]);
        for mut sockets in taken.into_values() {
            let socket = UdpSocket::from(sockets.pop().unwrap());
            assert_eq!(socket.recv(&mut [0; 9]).unwrap(), 5);
        }
        assert!(take(&file).unwrap().is_empty());
        // No sockets are taken if the file names an unrelated process (here, the test itself).
        fs::write(&file, format!("{} 1", process::id())).unwrap();
        assert!(take(&file).unwrap().is_empty());
    }
}

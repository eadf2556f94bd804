//! Terminal handling for `top`: the alternate screen, a hidden cursor and unbuffered input.
//!
//! The terminal must always be restored, even after a panic or a termination signal.

use std::{
    fs::File,
    io::{self, BufReader, IsTerminal, Read, Write},
    os::fd::AsFd,
    panic, thread,
};

use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::mpsc,
};

use crate::Io;

const ENTER_ALT_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALT_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
const CURSOR_HOME: &str = "\x1b[H";
const CLEAR_TO_LINE_END: &str = "\x1b[K";
const CLEAR_TO_SCREEN_END: &str = "\x1b[J";

/// The fallback for terminals that don't report their height.
const DEFAULT_HEIGHT: usize = 24;

/// A guard that restores the terminal when dropped.
pub(super) struct Screen {
    saved_termios: Option<Termios>,
    keys: mpsc::Receiver<u8>,
}

impl Screen {
    /// Switches to the alternate screen, and disables echo and line buffering.
    pub(super) fn open(out: &mut dyn Write) -> io::Result<Self> {
        let stdin = io::stdin();
        let saved_termios =
            if stdin.is_terminal() { Some(tcgetattr(stdin.as_fd())?) } else { None };
        if let Some(saved_termios) = &saved_termios {
            let mut now = saved_termios.clone();
            // Keep `ISIG`, so that Ctrl-C still exits.
            now.local_flags.remove(LocalFlags::ICANON | LocalFlags::ECHO);
            tcsetattr(stdin.as_fd(), SetArg::TCSANOW, &now)?;
        }
        let screen = Self {
            saved_termios,
            keys: spawn_key_reader(File::from(stdin.as_fd().try_clone_to_owned()?)),
        };
        restore_on_panic(screen.saved_termios.clone());
        out.write_all(ENTER_ALT_SCREEN.as_bytes())?;
        out.flush()?;
        Ok(screen)
    }

    /// Waits until the user presses q.
    pub(super) async fn wait_for_quit(&mut self) {
        loop {
            match self.keys.recv().await {
                Some(b'q' | b'Q') => return,
                Some(_) => {}
                None => std::future::pending().await,
            }
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        restore(self.saved_termios.as_ref());
    }
}

fn restore(saved_termios: Option<&Termios>) {
    // Ignore errors, because a closed terminal needs no restoring.
    let mut out = io::stdout();
    let _ = out.write_all(LEAVE_ALT_SCREEN.as_bytes());
    let _ = out.flush();
    if let Some(saved_termios) = saved_termios {
        let _ = tcsetattr(io::stdin().as_fd(), SetArg::TCSANOW, saved_termios);
    }
}

/// Restores the terminal before a panic is printed. Otherwise the message would vanish with the alternate
/// screen.
fn restore_on_panic(saved_termios: Option<Termios>) {
    let usual = panic::take_hook();
    // `Termios` is not `Sync`, so the hook needs a mutex.
    let saved_termios = std::sync::Mutex::new(saved_termios);
    panic::set_hook(Box::new(move |what| {
        if let Ok(saved_termios) = saved_termios.lock() {
            restore(saved_termios.as_ref());
        }
        usual(what);
    }));
}

/// Reads key presses on a thread that lasts until the process exits. `terminal` is a duplicate of the standard input
/// descriptor, because Rust's `Stdin` handle is locked while a command runs.
fn spawn_key_reader(terminal: File) -> mpsc::Receiver<u8> {
    let (pressed, keys) = mpsc::channel(16);
    thread::spawn(move || {
        for key in BufReader::new(terminal).bytes() {
            let Ok(key) = key else { return };
            if pressed.blocking_send(key).is_err() {
                return;
            }
        }
    });
    keys
}

/// Redraws the screen with as many lines as fit.
pub(super) fn show(io: &mut Io<'_>, lines: &[String]) -> io::Result<()> {
    let reported = terminal_size::terminal_size().map(|(_, height)| usize::from(height.0));
    let room = reported.filter(|height| *height > 1).unwrap_or(DEFAULT_HEIGHT);
    let shown = lines.iter().take(room).map(|line| format!("{line}{CLEAR_TO_LINE_END}"));
    let text = shown.collect::<Vec<_>>().join("\r\n");
    write!(io.out, "{CURSOR_HOME}{text}{CLEAR_TO_SCREEN_END}")?;
    io.out.flush()
}

/// The signals on which `top` exits cleanly.
pub(super) struct ExitSignals([Signal; 3]);

impl ExitSignals {
    pub(super) fn listen() -> io::Result<Self> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
            signal(SignalKind::hangup())?,
        ]))
    }

    /// Waits for any of the signals.
    pub(super) async fn received(&mut self) {
        let Self([interrupt, terminate, hangup]) = self;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}

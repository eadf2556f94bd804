//! A control connection to one tunnel process. No call waits without a timeout, and only a process that is on the other
//! end of a connection is ever killed.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixStream,
    },
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use netnode_tunnel_control::{
    MAX_MESSAGE_BYTES, PROGRAM, Request, Response, State, decode, encode,
};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, poll},
    sys::socket::{getsockopt, sockopt::PeerCredentials},
    unistd::geteuid,
};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use socket2::{Domain, SockAddr, Socket, Type};

use super::program::Program;

/// Timeouts count waits of this length instead of elapsed time, so that a pause of the whole machine doesn't make the
/// tunnel look hung.
const WAIT: Duration = Duration::from_millis(100);
/// The number of waits after which a stopped or sleeping process counts as hung. A request wakes a working process
/// immediately.
const RESPONSE_WAITS: u32 = 3;
/// The number of waits for a process that is starting, or is waiting for the CPU or the disk. Replacing such a process
/// would only add to the load.
const BUSY_WAITS: u32 = 200;
/// How long connecting or sending may block. Only [`Request::Start`] can exceed the socket's buffer.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a killed process may take to release the TUN device and the port, in milliseconds.
const EXIT_TIMEOUT_MS: u16 = 5_000;
/// The stack size of the thread that reaps a process, in bytes.
const REAPER_STACK_SIZE: usize = 64 << 10;

pub(super) struct Connection {
    stream: BufReader<UnixStream>,
    /// The name of the process's abstract socket.
    name: String,
    /// A pidfd, unless the process is in another PID namespace.
    process: Option<OwnedFd>,
    pid: Option<Pid>,
    health: Health,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Health {
    Working,
    Hung,
    Closed,
}

impl Connection {
    /// Starts a process, which then waits for [`Request::Start`].
    pub(super) fn spawn(program: &Program) -> io::Result<Self> {
        let (stream, input) = UnixStream::pair()?;
        let mut child = Command::new(&program.path)
            .arg("serve")
            // gotatun would capture a backtrace for each invalid datagram.
            .env("RUST_LIB_BACKTRACE", "0")
            .stdin(OwnedFd::from(input))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let connection = Self::new(stream, String::new(), Some(Pid::from_child(&child)));
        let reaper = thread::Builder::new().name("tunnel-reaper".into());
        reaper.stack_size(REAPER_STACK_SIZE).spawn(move || match child.wait() {
            Ok(status) if !status.success() => tracing::info!("{PROGRAM} has ended ({status})"),
            _ => {}
        })?;
        let mut connection = connection?;
        match connection.receive(BUSY_WAITS) {
            Ok(Response::Listening(name)) => Ok(Self { name, ..connection }),
            other => {
                connection.kill();
                Err(other.err().unwrap_or_else(|| Errno::EPROTO.into()))
            }
        }
    }

    /// Connects to a running process, which must belong to root or to this user.
    pub(super) fn open(name: &str) -> io::Result<Self> {
        if !name.starts_with(PROGRAM) {
            return Err(Errno::ECONNREFUSED.into());
        }
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // This timeout also applies to connecting, which waits while the listener's queue is full.
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        socket.connect(&SockAddr::unix(format!("\0{name}"))?)?;
        let peer = getsockopt(&socket, PeerCredentials)?;
        if peer.uid() != 0 && peer.uid() != geteuid().as_raw() {
            return Err(Errno::EPERM.into());
        }
        Self::new(OwnedFd::from(socket).into(), name.to_owned(), Pid::from_raw(peer.pid()))
    }

    fn new(stream: UnixStream, name: String, pid: Option<Pid>) -> io::Result<Self> {
        stream.set_read_timeout(Some(WAIT))?;
        stream.set_write_timeout(Some(SEND_TIMEOUT))?;
        let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        Ok(Self { stream: BufReader::new(stream), name, process, pid, health: Health::Working })
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// Whether every request so far has received a response.
    pub(super) fn is_working(&self) -> bool {
        self.health == Health::Working
    }

    /// Whether the process was found to have closed the connection.
    pub(super) fn is_closed(&self) -> bool {
        self.health == Health::Closed
    }

    pub(super) fn exit_watch(&self) -> Option<OwnedFd> {
        self.process.as_ref()?.try_clone().ok()
    }

    pub(super) fn look(&mut self) -> io::Result<State> {
        match self.request(&Request::Look)? {
            Response::State(state) => Ok(state),
            _ => Err(Errno::EPROTO.into()),
        }
    }

    pub(super) fn change(&mut self, request: &Request) -> io::Result<()> {
        match self.request(request)? {
            Response::Done => Ok(()),
            Response::Failed(code) => Err(io::Error::from_raw_os_error(code)),
            _ => Err(Errno::EPROTO.into()),
        }
    }

    /// Kills the process, and waits until it has released the TUN device and the port.
    pub(super) fn kill(self) {
        let Some(process) = self.process else { return };
        if pidfd_send_signal(&process, Signal::KILL).is_ok() {
            let mut exit = [PollFd::new(process.as_fd(), PollFlags::POLLIN)];
            while poll(&mut exit, EXIT_TIMEOUT_MS) == Err(Errno::EINTR) {}
        }
    }

    /// After a failure, the connection is never used again, because a late response would answer the wrong request.
    fn request(&mut self, request: &Request) -> io::Result<Response> {
        if !self.is_working() {
            return Err(Errno::ECONNRESET.into());
        }
        let waits = if let Request::Start(_) = request { BUSY_WAITS } else { RESPONSE_WAITS };
        let sent = self.stream.get_mut().write_all(&encode(request)?);
        sent.and_then(|()| self.receive(waits)).inspect_err(|error| {
            let is_closed =
                matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset);
            self.health = if is_closed { Health::Closed } else { Health::Hung };
        })
    }

    fn receive(&mut self, waits: u32) -> io::Result<Response> {
        let mut line = Vec::new();
        let mut limited = (&mut self.stream).take(MAX_MESSAGE_BYTES as u64);
        for count in 1..=BUSY_WAITS {
            // Check before the wait, because a process that has just responded is asleep again.
            let is_last = count >= waits && self.pid.is_some_and(is_idle);
            match limited.read_until(b'\n', &mut line) {
                Ok(_) if line.ends_with(b"\n") => return decode(&line),
                Ok(_) => return Err(Errno::ECONNRESET.into()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if is_last {
                break;
            }
        }
        Err(Errno::ETIMEDOUT.into())
    }
}

/// Whether a process is known to be asleep or stopped, instead of waiting for the CPU or the disk.
fn is_idle(pid: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/status", pid.as_raw_nonzero()));
    status.is_ok_and(|status| !status.contains("State:\tR") && !status.contains("State:\tD"))
}

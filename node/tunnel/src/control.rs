//! The control socket. Once the tunnel runs, no client may ever block it.
//!
//! The socket is abstract, so it belongs to the network namespace like the link, and leaves no file. Its name is
//! random, so that no other user can take the name first. Only root and the tunnel's own user may connect. Changes also
//! require a token, because root in a container on the host's network can reach abstract sockets.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::{
        fd::AsFd,
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixListener, UnixStream},
    },
};

use netnode_tunnel_control::{
    Key, MAX_MESSAGE_BYTES, PROGRAM, Request, Response, Start, decode, encode,
};
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags},
    sys::socket::{getsockopt, sockopt::PeerCredentials},
    unistd::geteuid,
};

/// Maximum number of connections. At the limit, a new connection replaces the oldest one that has no token.
const MAX_CLIENTS: usize = 16;
/// The most bytes that are read from a client in one turn of the packet loop.
const READ_SIZE: usize = 4096;

pub(crate) struct Control {
    listener: UnixListener,
    clients: Vec<Client>,
    token: Key,
}

struct Client {
    stream: UnixStream,
    input: Vec<u8>,
    output: Vec<u8>,
    is_authorised: bool,
    /// Whether the tunnel ends with this connection.
    is_parent: bool,
}

impl Control {
    /// Opens the socket, waits for the parent's [`Start`], and reports the result of `open` to the parent.
    pub(crate) fn start<T>(
        mut parent: UnixStream,
        open: impl FnOnce(Start) -> io::Result<T>,
    ) -> io::Result<(Self, T)> {
        let name = format!("{PROGRAM}-{:016x}", getrandom::u64()?);
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        listener.set_nonblocking(true)?;
        parent.write_all(&encode(&Response::Listening(name))?)?;
        let mut line = Vec::new();
        BufReader::new((&parent).take(MAX_MESSAGE_BYTES as u64)).read_until(b'\n', &mut line)?;
        let Request::Start(start) = decode(&line)? else { return Err(Errno::EINVAL.into()) };
        let token = start.token;
        let opened = open(start);
        parent.write_all(&encode(&opened.as_ref().map_or_else(failure, |_| Response::Done))?)?;
        let parent = Client { is_authorised: true, is_parent: true, ..Client::new(parent)? };
        Ok((Self { listener, clients: vec![parent], token }, opened?))
    }

    /// The events after which [`Control::serve`] can make progress.
    pub(crate) fn interests(&self) -> impl Iterator<Item = PollFd<'_>> {
        let clients = self.clients.iter().map(|client| {
            let event =
                if client.output.is_empty() { PollFlags::POLLIN } else { PollFlags::POLLOUT };
            PollFd::new(client.stream.as_fd(), event)
        });
        clients.chain([PollFd::new(self.listener.as_fd(), PollFlags::POLLIN)])
    }

    /// Accepts a connection and answers requests, as far as that is possible without blocking.
    ///
    /// # Errors
    /// The parent has closed its connection before [`Request::Detach`].
    pub(crate) fn serve(&mut self, mut handle: impl FnMut(Request) -> Response) -> io::Result<()> {
        self.accept();
        let mut result = Ok(());
        self.clients.retain_mut(|client| match client.serve(&self.token, &mut handle) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                if client.is_parent {
                    result = Err(error);
                }
                false
            }
            _ => true,
        });
        result
    }

    fn accept(&mut self) {
        let Ok((stream, _)) = self.listener.accept() else { return };
        let user = getsockopt(&stream, PeerCredentials).map(|credentials| credentials.uid());
        if !user.is_ok_and(|user| user == 0 || user == geteuid().as_raw()) {
            return;
        }
        if self.clients.len() == MAX_CLIENTS {
            let oldest = self.clients.iter().position(|client| !client.is_authorised);
            self.clients.remove(oldest.unwrap_or(0));
        }
        self.clients.extend(Client::new(stream));
    }
}

impl Client {
    fn new(stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let (input, output) = (Vec::new(), Vec::new());
        Ok(Self { stream, input, output, is_authorised: false, is_parent: false })
    }

    /// Handles at most one request. A client must read each response before it sends the next request.
    fn serve(&mut self, token: &Key, handle: impl FnOnce(Request) -> Response) -> io::Result<()> {
        if self.output.is_empty() {
            let mut buffer = [0; READ_SIZE];
            let length = self.stream.read(&mut buffer)?;
            let limit = if self.is_authorised { MAX_MESSAGE_BYTES } else { READ_SIZE };
            if length == 0 || self.input.len() + length > limit {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            self.input.extend(buffer.iter().take(length));
            if self.input.last() != Some(&b'\n') {
                return Ok(());
            }
            let request = decode(&std::mem::take(&mut self.input));
            self.output = encode(&self.respond(request, token, handle))?;
        }
        let length = self.stream.write(&self.output)?;
        self.output.drain(..length);
        Ok(())
    }

    fn respond(
        &mut self,
        request: io::Result<Request>,
        token: &Key,
        handle: impl FnOnce(Request) -> Response,
    ) -> Response {
        match request {
            Err(_) => failure(&Errno::EOPNOTSUPP.into()),
            Ok(Request::Look) => handle(Request::Look),
            Ok(Request::Authorise(offered)) if is_same(&offered, token) => {
                self.is_authorised = true;
                Response::Done
            }
            Ok(Request::Detach) if self.is_parent => {
                self.is_parent = false;
                Response::Done
            }
            Ok(request) if self.is_authorised => handle(request),
            Ok(_) => failure(&Errno::EPERM.into()),
        }
    }
}

pub(crate) fn failure(error: &io::Error) -> Response {
    Response::Failed(error.raw_os_error().unwrap_or(Errno::EIO as i32))
}

/// Compares all bytes, so that the time doesn't reveal where two tokens differ.
fn is_same(left: &Key, right: &Key) -> bool {
    left.iter().zip(right).fold(0, |difference, (left, right)| difference | (left ^ right)) == 0
}

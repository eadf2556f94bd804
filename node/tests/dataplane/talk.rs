//! Small TCP and UDP servers and clients.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::Path,
    thread,
    time::Duration,
};

use crate::lab::inside;

/// How long a client tries; enough for a first packet over a link that is just coming up.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of each attempt in a polling loop.
const POLL_TIMEOUT: Duration = Duration::from_millis(400);

/// Answers clients of this TCP and UDP port in a namespace with their own address, until the test ends.
pub(crate) fn serve(namespace: &Path, at: &str) {
    let (tcp, udp) =
        inside(namespace, || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
    thread::spawn(move || {
        while let Ok((mut stream, from)) = tcp.accept() {
            // The client may be gone.
            drop(stream.write_all(from.ip().to_string().as_bytes()));
        }
    });
    thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, from)) = udp.recv_from(&mut buffer) {
            drop(udp.send_to(from.ip().to_string().as_bytes(), from));
        }
    });
}

/// Answers clients with a name and their own address. TCP connections stay open, and echo whatever is sent.
pub(crate) fn serve_as(namespace: &Path, at: &str, name: &str) {
    let (tcp, udp) =
        inside(namespace, || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
    let named = name.to_owned();
    thread::spawn(move || {
        while let Ok((mut stream, from)) = tcp.accept() {
            let hello = format!("{named} {}\n", from.ip());
            thread::spawn(move || {
                drop(stream.write_all(hello.as_bytes()));
                let mut buffer = [0; 64];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    drop(stream.write_all(&buffer[..length]));
                }
            });
        }
    });
    let named = name.to_owned();
    thread::spawn(move || {
        let mut buffer = [0; 64];
        while let Ok((_, from)) = udp.recv_from(&mut buffer) {
            drop(udp.send_to(format!("{named} {}", from.ip()).as_bytes(), from));
        }
    });
}

/// A TCP connection that stays open.
pub(crate) struct Call {
    stream: TcpStream,
    /// The first answer.
    pub(crate) hello: String,
}

impl Call {
    /// Connects, and reads the first answer.
    pub(crate) fn to(from: &Path, to: SocketAddr) -> io::Result<Self> {
        inside(from, || {
            let mut stream = TcpStream::connect_timeout(&to, CLIENT_TIMEOUT)?;
            stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
            let mut hello = Vec::new();
            let mut byte = [0];
            while byte != *b"\n" {
                stream.read_exact(&mut byte)?;
                hello.extend(byte);
            }
            let hello = String::from_utf8_lossy(&hello).trim().to_owned();
            Ok(Self { stream, hello })
        })
    }

    /// Sends a byte, and reads its echo.
    pub(crate) fn goes_on(&mut self) -> io::Result<()> {
        self.stream.write_all(b"?")?;
        self.stream.read_exact(&mut [0])
    }

    /// Like [`Self::goes_on`], after a link was cut. WireGuard then dials again, with pauses of up to 17 s.
    pub(crate) fn resumes(&mut self) -> io::Result<()> {
        self.stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        self.goes_on()?;
        self.stream.set_read_timeout(Some(CLIENT_TIMEOUT))
    }
}

/// A UDP client that keeps its port.
pub(crate) struct Flow(UdpSocket);

impl Flow {
    pub(crate) fn to(from: &Path, to: SocketAddr) -> Self {
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = inside(from, || UdpSocket::bind(any).unwrap());
        socket.connect(to).unwrap();
        Self(socket)
    }

    pub(crate) fn socket(&self) -> &UdpSocket {
        &self.0
    }

    /// Whether the destination rejects a packet with an ICMP error.
    pub(crate) fn is_refused(&self) -> bool {
        self.poll().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    }

    /// Sends a packet, and returns the answer if there is one.
    pub(crate) fn ask(&self) -> io::Result<String> {
        self.ask_within(CLIENT_TIMEOUT)
    }

    /// Like [`Self::ask`], but gives up early. Only for loops that repeat it until it succeeds.
    pub(crate) fn poll(&self) -> io::Result<String> {
        self.ask_within(POLL_TIMEOUT)
    }

    fn ask_within(&self, timeout: Duration) -> io::Result<String> {
        self.0.set_read_timeout(Some(timeout))?;
        self.0.send(b"?")?;
        let mut buffer = [0; 64];
        let length = self.0.recv(&mut buffer)?;
        Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
    }
}

/// Asks by TCP; returns the client's address as the server saw it, if it answered.
pub(crate) fn ask(from: &Path, to: &str) -> Option<String> {
    let to = to.parse().unwrap();
    inside(from, || tcp(to, CLIENT_TIMEOUT).ok())
}

/// Like `ask`, over UDP.
pub(crate) fn ask_udp(from: &Path, to: &str) -> Option<String> {
    let to = to.parse().unwrap();
    inside(from, || udp(to, CLIENT_TIMEOUT).ok())
}

fn tcp(to: SocketAddr, timeout: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    let mut said = String::new();
    stream.read_to_string(&mut said)?;
    Ok(said)
}

fn udp(to: SocketAddr, timeout: Duration) -> io::Result<String> {
    let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    socket.set_read_timeout(Some(timeout))?;
    socket.send_to(b"?", to)?;
    let mut buffer = [0; 64];
    let (length, _) = socket.recv_from(&mut buffer)?;
    Ok(String::from_utf8_lossy(buffer.get(..length).unwrap_or_default()).into_owned())
}

//! A second implementation of the stream protocol in docs/internals/protocol.md. Fuzz targets can change every
//! part of a handshake or record, and differences between the two implementations show up.

use netdb_gossip::{Config, Inbox, Incoming, Limits, Refusal, TokenAnswer, Transport};
use netdb_gossip_core::{
    identity::{Identity, PublicIdentity},
    packet::{ClusterTag, LAST_VERSION},
    token::{Token, TokenId},
};
use snow::{HandshakeState, StatelessTransportState};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    runtime::Runtime,
};

use crate::cluster::{CLUSTER, entropy};

/// The size in bytes of the hello, the first message that the connecting side sends.
pub const HELLO: usize = 18;
/// The size in bytes of the accepting side's reply to the hello.
pub const REPLY: usize = 6;
/// The first byte of a record's plain text: a new message begins.
pub const START: u8 = 0;
/// The first byte of a record's plain text if the record continues the current message.
pub const CONTINUE: u8 = 1;
/// The first byte of a record's plain text if the record acknowledges received messages.
pub const ACK: u8 = 2;
/// The first byte of a record's plain text if the record announces that no more messages follow.
pub const CLOSE: u8 = 3;

/// A side of the handshake.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// The side that opens the connection.
    Initiator = b'i',
    /// The side that accepts the connection.
    Responder = b'r',
}

/// An identity derived from a number.
pub fn identity(number: u64) -> Identity {
    Identity::generate(&mut entropy(500 + number))
}

/// The cluster's join token.
pub fn token() -> Token {
    Token::new(CLUSTER, [9; 16])
}

/// Builds the hello, the first bytes that a client sends on a connection. A node that is joining the cluster includes
/// the ID of its join token.
pub fn hello(joins: Option<TokenId>) -> [u8; HELLO] {
    let mut bytes = [0; HELLO];
    let kind = [version(joins.is_some()), u8::from(joins.is_some())];
    let parts =
        [b"NDBs".as_slice(), &kind, &ClusterTag::of(CLUSTER).0, &joins.unwrap_or_default().0];
    bytes.copy_from_slice(&parts.concat());
    bytes
}

/// The bytes with which the accepting side replies to a valid hello, so that the handshake continues.
pub fn go_on(joins: bool) -> [u8; REPLY] {
    [b'N', b'D', b'B', b'r', version(joins), 0]
}

/// The version byte of a hello and its reply.
fn version(joins: bool) -> u8 {
    if joins { LAST_VERSION } else { 1 }
}

/// A handshake in progress.
pub struct Handshake {
    noise: HandshakeState,
    identity: Identity,
    role: Role,
}

impl Handshake {
    /// Begins a Noise handshake in the given `role`. `hello` is the connection's opening message, and `joins` selects
    /// the handshake for joining nodes, which uses a pre-shared key.
    pub fn new(identity: Identity, role: Role, hello: &[u8], joins: bool) -> Self {
        let pattern = if joins { "Noise_XXpsk3" } else { "Noise_XX" };
        let pattern = format!("{pattern}_25519_ChaChaPoly_BLAKE2s").parse().expect("a pattern");
        let secret = identity.exchange_secret().to_bytes();
        let prologue = [hello, &CLUSTER.0].concat();
        let psk = token().psk();
        let mut builder = snow::Builder::new(pattern).local_private_key(&secret).expect("a key");
        builder = builder.prologue(&prologue).expect("a prologue");
        if joins {
            builder = builder.psk(3, &psk).expect("a pre-shared key");
        }
        let noise = match role {
            Role::Initiator => builder.build_initiator(),
            Role::Responder => builder.build_responder(),
        };
        Self { noise: noise.expect("complete"), identity, role }
    }

    /// The next message with its length prefix; `None` if it is not this side's turn or the payload is
    /// too long.
    pub fn write(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        let mut message = vec![0; 65_535];
        let length = self.noise.write_message(payload, &mut message).ok()?;
        let prefix = u16::try_from(length).ok()?.to_be_bytes();
        Some([prefix.as_slice(), &message[..length]].concat())
    }

    /// The payload of the other side's message; `None` if it can't be decrypted.
    pub fn read(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let mut payload = vec![0; 65_535];
        let length = self.noise.read_message(message, &mut payload).ok()?;
        payload.truncate(length);
        Some(payload)
    }

    /// The proof that this side's signing key and exchange key belong together.
    pub fn proof(&self) -> Vec<u8> {
        let public: PublicIdentity = self.identity.public();
        let hash = self.noise.get_handshake_hash();
        let signed = [b"netdb stream identity 1", &[self.role as u8][..], hash, &public.exchange];
        [public.sign.as_slice(), &self.identity.sign(&signed.concat())].concat()
    }

    /// The session, once the handshake is complete.
    pub fn finish(self) -> Option<Session> {
        Some(Session { noise: self.noise.into_stateless_transport_mode().ok()?, sent: 0, taken: 0 })
    }
}

/// A session: encrypts and decrypts records.
pub struct Session {
    noise: StatelessTransportState,
    sent: u64,
    taken: u64,
}

impl Session {
    /// Encrypts a record and adds its length prefix.
    ///
    /// # Panics
    /// If it is too long.
    pub fn seal(&mut self, plain: &[u8]) -> Vec<u8> {
        let mut sealed = vec![0; plain.len() + 16];
        self.noise.write_message(self.sent, plain, &mut sealed).expect("it fits");
        self.sent += 1;
        let prefix = u16::try_from(sealed.len()).expect("it fits").to_be_bytes();
        [prefix.as_slice(), &sealed].concat()
    }

    /// Reads the next record.
    pub async fn open(&mut self, stream: &mut TcpStream) -> Option<Vec<u8>> {
        let sealed = message(stream).await?;
        let mut plain = vec![0; sealed.len()];
        let length = self.noise.read_message(self.taken, &sealed, &mut plain).ok()?;
        self.taken += 1;
        plain.truncate(length);
        Some(plain)
    }
}

/// Reads a length prefix and that many bytes.
pub async fn message(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let length = stream.read_u16().await.ok()?;
    let mut message = vec![0; length.into()];
    stream.read_exact(&mut message).await.ok()?;
    Some(message)
}

/// Closes the sending side, and reads until the other side has closed its own.
pub async fn hang_up(mut stream: TcpStream) {
    let _ = stream.shutdown().await;
    let mut scrap = [0; 4096];
    while matches!(stream.read(&mut scrap).await, Ok(1..)) {}
}

/// A real transport on the loopback interface. Its application admits every authenticated peer and accepts the
/// cluster's join token.
pub struct TestTransport {
    runtime: Runtime,
    transport: Transport,
    inbox: Inbox,
}

impl Default for TestTransport {
    fn default() -> Self {
        Self::new()
    }
}

impl TestTransport {
    /// A transport on a free port.
    ///
    /// # Panics
    /// If this host has no loopback interface.
    pub fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let limits = Limits {
            handshakes_per_source: 64,
            handshake_rate: u32::MAX,
            handshake_burst: u32::MAX,
            ..Limits::default()
        };
        let listen = ([127, 0, 0, 1], 0).into();
        let config = Config { listen, identity: identity(0), cluster: CLUSTER, limits };
        let bound = {
            let _entered = runtime.enter();
            Transport::bind(config).expect("a port")
        };
        Self { runtime, transport: bound.0, inbox: bound.1 }
    }

    /// Runs the async function `guest` as a TCP client of the transport under test. Returns the result of `guest`, and
    /// the messages that the transport delivered to its application.
    pub fn meet<T>(&mut self, guest: impl AsyncFnOnce(TcpStream) -> T) -> (T, Vec<Vec<u8>>) {
        let Self { runtime, transport, inbox } = self;
        let addr = transport.local_addr();
        runtime.block_on(async {
            let guest = async { guest(TcpStream::connect(addr).await.expect("it listens")).await };
            let mut guest = std::pin::pin!(guest);
            let mut heard = Vec::new();
            let result = loop {
                tokio::select! {
                    biased;
                    result = &mut guest => break result,
                    Some(incoming) = inbox.recv() => heard.extend(answer(incoming)),
                }
            };
            heard.extend(std::iter::from_fn(|| inbox.try_recv()).filter_map(answer));
            (result, heard)
        })
    }
}

/// Handles a transport event as the application would, and returns the received message, if any. The response to a join
/// request echoes that request.
fn answer(incoming: Incoming) -> Option<Vec<u8>> {
    match incoming {
        Incoming::Stream { message, .. } => return Some(message),
        Incoming::Admission { reply, .. } => drop(reply.send(true)),
        Incoming::Token { token_id, reply } => drop(reply.send(if token_id == token().id() {
            TokenAnswer::Good(token().psk())
        } else {
            TokenAnswer::Refused(Refusal::TokenUnknown)
        })),
        Incoming::Join { request, reply, .. } => {
            let _ = reply.send(Ok(request.clone()));
            return Some(request);
        }
        Incoming::Packet { .. } | Incoming::StreamFailed { .. } => {}
    }
    None
}

//! Sends one query to one resolver, over UDP from a new port or over TCP.
//!
//! Every wait has a deadline, and every read is bounded.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query},
    rr::{Name, RecordType},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::{Instant, timeout_at},
};

use super::{
    answer::{self, Answer, Parsed},
    query::ForwardedQuery,
    sandbox::Sandbox,
};
use crate::{
    counters::Counters,
    limits::{MAX_DATAGRAM, MAX_STRAYS, UDP_SIZE},
    wire::Via,
};

/// A question to an upstream.
#[derive(Clone, Debug)]
pub(super) struct Question {
    /// The question section, with the name in lower case.
    pub(super) query: Query,
    pub(super) dnssec_ok: bool,
    pub(super) checking_disabled: bool,
}

impl Question {
    /// Returns `None` if the question section is malformed.
    pub(super) fn from_query(asked: &ForwardedQuery) -> Option<Self> {
        let mut query = asked.query()?;
        query.name = query.name.to_lowercase();
        let (dnssec_ok, checking_disabled) = (asked.dnssec_ok(), asked.checking_disabled());
        Some(Self { query, dnssec_ok, checking_disabled })
    }
}

/// The result of one attempt.
#[derive(Debug)]
pub(super) enum Attempt {
    Answer(Answer),
    /// The upstream refused or failed. `form` is set if it may lack EDNS support.
    Refused {
        form: bool,
    },
    TimedOut,
    Unreachable,
}

/// The destination of a query.
#[derive(Clone, Copy)]
pub(super) enum Resolver<'a> {
    /// A resolver that is reached from this process's namespace.
    Upstream(SocketAddr),
    /// A resolver that is reached from a sandbox's namespace.
    InSandbox(&'a Sandbox, SocketAddr),
}

impl Resolver<'_> {
    pub(super) async fn connect_udp(self) -> io::Result<UdpSocket> {
        match self {
            Self::Upstream(address) => connected_udp_socket(address).await,
            Self::InSandbox(sandbox, address) => {
                UdpSocket::from_std(sandbox.connect(address, Via::Udp).await?.into())
            }
        }
    }

    async fn connect_tcp(self) -> io::Result<TcpStream> {
        match self {
            Self::Upstream(address) => TcpStream::connect(address).await,
            Self::InSandbox(sandbox, address) => {
                TcpStream::from_std(sandbox.connect(address, Via::Tcp).await?.into())
            }
        }
    }
}

/// The socket and DNS message ID of a query that timed out. The next attempt at the same resolver reuses both, so that
/// a late response to the first attempt is still accepted.
#[derive(Debug)]
pub(super) struct PendingQuery {
    socket: UdpSocket,
    id: u16,
    /// Whether the next attempt retransmits the query, or only waits.
    pub(super) should_send: bool,
}

/// Sends a query over UDP and waits for the response until `until`. If the response is truncated, repeats the query
/// over TCP, with `tcp_deadline` as its time limit.
pub(super) async fn exchange(
    resolver: Resolver<'_>,
    question: &Question,
    without_edns: bool,
    (until, tcp_deadline): (Instant, Instant),
    unanswered: &mut Option<PendingQuery>,
    counters: &Counters,
) -> Attempt {
    let id = unanswered.as_ref().map(|earlier| earlier.id).or_else(random_id);
    let Some((id, message)) =
        id.and_then(|id| Some((id, encode_query(question, id, without_edns)?)))
    else {
        return Attempt::Unreachable;
    };
    counters.upstream_tries.add(1);
    let asking = async {
        let sent = match unanswered.take() {
            Some(earlier) => earlier,
            None => PendingQuery { socket: resolver.connect_udp().await?, id, should_send: true },
        };
        let parsed = exchange_udp(unanswered.insert(sent), question, &message, counters).await;
        *unanswered = None;
        parsed
    };
    let parsed = match timeout_at(until, asking).await {
        Ok(Ok(Parsed::Truncated)) => {
            counters.upstream_truncated.add(1);
            let sent = timeout_at(tcp_deadline, send_over_tcp(resolver, &message)).await;
            sent.map(|answer| Ok(answer::parse(&question.query, id, &answer?)))
        }
        other => other,
    };
    match parsed {
        Ok(Ok(Parsed::Answer(answer))) => Attempt::Answer(answer),
        Ok(Ok(Parsed::Refused { form })) => {
            counters.upstream_refused.add(1);
            Attempt::Refused { form }
        }
        // A truncated or mismatched response over TCP is not a spoofed packet to skip: it comes from the upstream
        // itself. Treat it as a refusal.
        Ok(Ok(Parsed::Truncated | Parsed::Stray)) => {
            counters.upstream_strays.add(1);
            Attempt::Refused { form: false }
        }
        Ok(Err(_)) => {
            counters.upstream_unreachable.add(1);
            Attempt::Unreachable
        }
        Err(_) => {
            counters.upstream_silent.add(1);
            Attempt::TimedOut
        }
    }
}

/// An unpredictable id; `None` if the system has no random bytes.
fn random_id() -> Option<u16> {
    let [a, b, ..] = getrandom::u32().ok()?.to_be_bytes();
    Some(u16::from_be_bytes([a, b]))
}

fn encode_query(question: &Question, id: u16, without_edns: bool) -> Option<Vec<u8>> {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.metadata.checking_disabled = question.checking_disabled;
    // Requests the result of DNSSEC validation (RFC 6840, section 5.7); it is passed on only to clients
    // that want it.
    message.metadata.authentic_data = true;
    message.add_query(question.query.clone());
    if !without_edns {
        let mut edns = Edns::new();
        edns.set_max_payload(UDP_SIZE).set_dnssec_ok(question.dnssec_ok);
        message.set_edns(edns);
    }
    message.to_vec().ok()
}

/// Asks from a connected socket: the system chooses an unpredictable port, and only accepts
/// datagrams from the upstream.
async fn exchange_udp(
    PendingQuery { socket, id, should_send }: &PendingQuery,
    question: &Question,
    message: &[u8],
    counters: &Counters,
) -> io::Result<Parsed> {
    if *should_send {
        socket.send(message).await?;
    }
    let mut buffer = vec![0; MAX_DATAGRAM];
    for _ in 0..MAX_STRAYS {
        let length = socket.recv(&mut buffer).await?;
        match answer::parse(&question.query, *id, buffer.get(..length).unwrap_or_default()) {
            Parsed::Stray => counters.upstream_strays.add(1),
            parsed => return Ok(parsed),
        }
    }
    Ok(Parsed::Stray)
}

async fn connected_udp_socket(upstream: SocketAddr) -> io::Result<UdpSocket> {
    let any: SocketAddr = match upstream {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(upstream).await?;
    Ok(socket)
}

/// Whether an upstream sends any response before `until`, even a refusal. The probe asks for the root name
/// servers, which needs no recursion.
pub(super) async fn responds(upstream: SocketAddr, until: Instant) -> bool {
    // A socket error also counts as a response, because the probe only looks for upstreams that cause timeouts, and an
    // error arrives immediately.
    timeout_at(until, ping(upstream)).await.is_ok()
}

/// Waits for any answer to a question that needs no recursion.
pub(super) async fn ping(upstream: SocketAddr) -> io::Result<()> {
    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(Name::root(), RecordType::NS));
    let socket = connected_udp_socket(upstream).await?;
    socket.send(&message.to_vec().map_err(|_| ErrorKind::InvalidInput)?).await?;
    socket.recv(&mut [0]).await.map(drop)
}

/// Asks over TCP, with a length before each message (RFC 7766, section 8).
pub(super) async fn send_over_tcp(resolver: Resolver<'_>, message: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = resolver.connect_tcp().await?;
    let length = u16::try_from(message.len()).map_err(|_| ErrorKind::InvalidInput)?;
    // Send the length and the message in one write, because some servers don't wait for a second TCP segment.
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await?;
    let mut answer = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut answer).await?;
    Ok(answer)
}

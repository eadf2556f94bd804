//! An upstream for tests on real loopback sockets; each test supplies its answers.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use hickory_proto::{
    op::{Message, OpCode, ResponseCode},
    rr::{RData, Record, rdata::A},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UdpSocket},
    task::JoinSet,
};

use crate::wire::Via;

/// A query as received by the upstream.
pub(super) struct ReceivedQuery {
    pub(super) via: Via,
    pub(super) message: Message,
    pub(super) from: SocketAddr,
    /// The number of earlier queries.
    pub(super) number: usize,
}

impl ReceivedQuery {
    pub(super) fn name(&self) -> String {
        self.message.queries[0].name.to_ascii()
    }

    /// An empty answer to the query.
    pub(super) fn empty(&self) -> Message {
        let mut answer = Message::response(self.message.metadata.id, OpCode::Query);
        answer.add_query(self.message.queries[0].clone());
        answer
    }

    /// An honest answer with this many addresses.
    pub(super) fn addresses(&self, count: u8) -> Message {
        let mut answer = self.empty();
        let name = &self.message.queries[0].name;
        let record = |n| Record::from_rdata(name.clone(), 60, RData::A(A::new(192, 0, 2, n)));
        answer.answers = (1..=count).map(record).collect();
        answer
    }
}

/// The messages that the upstream sends for a query.
type Answers = Arc<dyn Fn(&ReceivedQuery) -> Vec<Vec<u8>> + Send + Sync>;

/// A running upstream, stopped when it is dropped.
pub(super) struct Upstream {
    pub(super) address: SocketAddr,
    seen: Arc<Mutex<Seen>>,
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Seen {
    count: usize,
    ids: BTreeSet<u16>,
    ports: BTreeSet<u16>,
}

impl Upstream {
    /// Starts an upstream that sends these messages for each query.
    pub(super) async fn start(
        answers: impl Fn(&ReceivedQuery) -> Vec<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        // The port must be free for UDP and TCP.
        let (udp, tcp) = loop {
            let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            if let Ok(tcp) = TcpListener::bind(udp.local_addr().unwrap()).await {
                break (udp, tcp);
            }
        };
        let address = udp.local_addr().unwrap();
        let seen: Arc<Mutex<Seen>> = Arc::default();
        let answers: Answers = Arc::new(answers);
        let mut tasks = JoinSet::new();
        tasks.spawn(over_udp(udp, Arc::clone(&seen), Arc::clone(&answers)));
        tasks.spawn(over_tcp(tcp, Arc::clone(&seen), answers));
        Self { address, seen, _tasks: tasks }
    }

    /// An upstream that answers every query with one address.
    pub(super) async fn honest() -> Self {
        Self::start(|received| vec![received.addresses(1).to_vec().unwrap()]).await
    }

    /// An upstream that returns NXDOMAIN for every name.
    pub(super) async fn denying() -> Self {
        Self::saying(ResponseCode::NXDomain, |_| true).await
    }

    /// An upstream that returns this code for some names, and an address for the others.
    pub(super) async fn saying(code: ResponseCode, of: fn(&str) -> bool) -> Self {
        Self::start(move |received| {
            let mut answer = received.addresses(1);
            if of(&received.name()) {
                answer = received.empty();
                answer.metadata.response_code = code;
            }
            vec![answer.to_vec().unwrap()]
        })
        .await
    }

    /// An upstream that never answers.
    pub(super) async fn silent() -> Self {
        Self::start(|_| Vec::new()).await
    }

    /// The number of queries received, excluding liveness probes.
    pub(super) fn count(&self) -> usize {
        self.seen.lock().unwrap().count
    }

    /// The numbers of distinct query IDs and of distinct source ports that this upstream has seen.
    pub(super) fn variety(&self) -> (usize, usize) {
        let seen = self.seen.lock().unwrap();
        (seen.ids.len(), seen.ports.len())
    }
}

fn record_query(seen: &Mutex<Seen>, via: Via, bytes: &[u8], from: SocketAddr) -> ReceivedQuery {
    let message = Message::from_vec(bytes).unwrap();
    let mut seen = seen.lock().unwrap();
    let number = seen.count;
    seen.count += usize::from(!message.queries[0].name.is_root());
    seen.ids.insert(message.metadata.id);
    seen.ports.insert(from.port());
    ReceivedQuery { via, message, from, number }
}

async fn over_udp(socket: UdpSocket, seen: Arc<Mutex<Seen>>, answers: Answers) {
    let mut buffer = [0; 4_096];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else { continue };
        let received = record_query(&seen, Via::Udp, &buffer[..length], from);
        for answer in answers(&received) {
            let _ = socket.send_to(&answer, from).await;
        }
    }
}

async fn over_tcp(listener: TcpListener, seen: Arc<Mutex<Seen>>, answers: Answers) {
    loop {
        let Ok((mut stream, from)) = listener.accept().await else { continue };
        let Ok(length) = stream.read_u16().await else { continue };
        let mut bytes = vec![0; usize::from(length)];
        if stream.read_exact(&mut bytes).await.is_err() {
            continue;
        }
        let received = record_query(&seen, Via::Tcp, &bytes, from);
        for answer in answers(&received) {
            let length = u16::try_from(answer.len()).unwrap().to_be_bytes();
            let _ = stream.write_all(&[&length, &answer[..]].concat()).await;
        }
    }
}

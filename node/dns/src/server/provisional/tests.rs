//! Tests for containers whose networks the container engine's API has not reported yet, with a mock of Docker's
//! resolver.

use std::{
    net::UdpSocket,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use hickory_proto::op::OpCode;

use super::*;
use crate::{Forwarder, Settings};

/// A mock of netnode's name tables that resolves every name to 10.0.0.1, but `late` only once they are final. Addresses outside 10.0.0.0/8 count as the
/// container engine's own networks.
struct Tables(Mutex<Certainty>);

impl Names for Tables {
    fn addresses(&self, name: &str, family: Family, out: &mut Vec<IpAddr>) -> Verdict {
        match (name, self.certainty()) {
            ("late", Certainty::Joining) => return Verdict::NotOurs,
            ("late", Certainty::Pending) => return Verdict::Unsure,
            _ => {}
        }
        out.push(if family == Family::V4 { "10.0.0.1" } else { "fd00::1" }.parse().unwrap());
        Verdict::Found
    }

    fn pointers(&self, _: IpAddr, _: &mut Vec<String>) -> Verdict {
        Verdict::NotOurs
    }

    fn ttl(&self) -> u32 {
        5
    }

    fn may_forward(&self) -> bool {
        true
    }

    fn certainty(&self) -> Certainty {
        *self.0.lock().unwrap()
    }

    fn prefers_engine(&self, _: &str, addresses: &[IpAddr]) -> bool {
        !addresses.iter().any(|address| address.to_string().starts_with("10."))
    }
}

fn reply(query: &Message) -> Message {
    let mut reply = Message::response(query.metadata.id, OpCode::Query);
    let question = query.queries[0].clone();
    let record = match question.name.to_ascii().as_str() {
        "redis." => Some(("172.18.0.2", ENGINE_TTL_S)),
        "web." => Some(("10.0.0.7", ENGINE_TTL_S)),
        "www.example.com." => Some(("192.0.2.1", 300)),
        _ => None,
    };
    match record {
        Some((address, ttl)) if question.query_type == RecordType::A => {
            let data = RData::A(address.parse().unwrap());
            reply.answers.push(Record::from_rdata(question.name.clone(), ttl, data));
        }
        Some(_) => {}
        None => reply.metadata.response_code = ResponseCode::NXDomain,
    }
    reply.add_query(question);
    reply
}

/// Builds a sandbox's DNS client. Also returns its mock name tables, and a counter of the queries that reach the mock
/// of Docker's resolver.
fn sandbox(certainty: Certainty) -> (Client, Arc<Tables>, Arc<AtomicUsize>) {
    let (tables, count) = (Arc::new(Tables(Mutex::new(certainty))), Arc::<AtomicUsize>::default());
    let engine = UdpSocket::bind("127.0.0.1:0").unwrap();
    let (address, received) = (engine.local_addr().unwrap(), Arc::clone(&count));
    thread::spawn(move || {
        let mut buffer = [0; 512];
        while let Ok((length, from)) = engine.recv_from(&mut buffer) {
            received.fetch_add(1, Ordering::SeqCst);
            let reply = reply(&Message::from_vec(&buffer[..length]).unwrap());
            engine.send_to(&reply.to_vec().unwrap(), from).unwrap();
        }
    });
    let open = |address, _| {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        socket.connect(address)?;
        socket.set_nonblocking(true)?;
        Ok(socket.into())
    };
    let client = Client::new(Arc::clone(&tables) as _, Forwarder::new(Settings::default()));
    (client.with_sandbox(Arc::new(open), Some(address)), tables, count)
}

async fn resolve(client: &Client, name: &str, kind: &str) -> String {
    let records = client.look_up(name, kind).await.unwrap().records;
    records.iter().map(|record| record.rsplit(' ').next().unwrap()).collect()
}

#[tokio::test]
async fn dockers_answer_overrides_netnodes_only_for_containers_on_docker_managed_networks() {
    let (client, ..) = sandbox(Certainty::Unknown);
    assert_eq!(resolve(&client, "redis", "A").await, "172.18.0.2");
    assert_eq!(resolve(&client, "redis", "AAAA").await, "");
    for name in ["web", "www.example.com", "remote"] {
        assert_eq!(resolve(&client, name, "A").await, "10.0.0.1", "{name}");
    }
    assert_eq!(resolve(&client, "remote", "AAAA").await, "fd00::1");
}

#[tokio::test]
async fn query_waits_for_docker_to_report_the_containers_networks_without_asking_its_resolver() {
    let (client, tables, count) = sandbox(Certainty::Pending);
    let describe = async {
        tokio::task::yield_now().await;
        *tables.0.lock().unwrap() = Certainty::Final;
    };
    let (answer, ()) = tokio::join!(resolve(&client, "redis", "A"), describe);
    assert_eq!((answer.as_str(), count.load(Ordering::SeqCst)), ("10.0.0.1", 0));
}

#[tokio::test(start_paused = true)]
async fn a_query_that_would_fail_waits_for_all_networks_and_for_a_slow_engine() {
    let (client, tables, count) = sandbox(Certainty::Joining);
    let start = async {
        for next in [Certainty::Pending, Certainty::Final] {
            sleep(DESCRIPTION_TIMEOUT * 2).await;
            *tables.0.lock().unwrap() = next;
        }
    };
    let (answer, ()) = tokio::join!(resolve(&client, "late", "A"), start);
    assert_eq!((answer.as_str(), count.load(Ordering::SeqCst)), ("10.0.0.1", 0));
}

#[tokio::test]
async fn query_goes_to_dockers_resolver_if_the_containers_networks_are_not_reported_in_time() {
    let (client, ..) = sandbox(Certainty::Pending);
    assert_eq!(resolve(&client, "redis", "A").await, "172.18.0.2");
}

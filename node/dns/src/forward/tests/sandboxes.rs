//! Sandboxes whose queries go to the container engine's resolver, or to resolvers of their own.

use std::{
    net::{IpAddr, TcpStream},
    os::fd::OwnedFd,
    sync::atomic::{AtomicUsize, Ordering},
};

use super::*;
use crate::{Certainty, Family, Names, Server, Upstreams, Verdict};

/// A name source that serves the test names of [`Fake`] with the given upstreams. It models a container whose networks
/// the container engine's API has not reported.
struct Container(Upstreams);

impl Names for Container {
    fn addresses(&self, name: &str, family: Family, out: &mut Vec<IpAddr>) -> Verdict {
        Fake::forwarding().addresses(name, family, out)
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

    fn upstreams(&self, _: bool) -> Upstreams {
        self.0.clone()
    }

    fn certainty(&self) -> Certainty {
        Certainty::Unknown
    }
}

fn connect(address: SocketAddr, via: Via) -> std::io::Result<OwnedFd> {
    if via == Via::Tcp {
        let stream = TcpStream::connect(address)?;
        stream.set_nonblocking(true)?;
        return Ok(stream.into());
    }
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect(address)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

fn with_engine(client: Client, address: SocketAddr) -> Client {
    client.with_sandbox(Arc::new(connect), Some(address))
}

/// An address at which nothing listens. Tests bind only 127.0.0.1, so no other test can take it.
fn closed() -> SocketAddr {
    ([127, 0, 0, 2], 9).into()
}

#[tokio::test]
async fn container_engine_resolver_is_used_only_for_its_own_sandbox() {
    let (world, engine) = (Upstream::denying().await, Upstream::honest().await);
    let forwarder = forwarder(&[&world]);
    let [beside, without] =
        [engine.address, closed()].map(|at| with_engine(client(&forwarder), at));
    for _ in 0..2 {
        for via in [Via::Udp, Via::Tcp] {
            let (answer, _) = send_query(&beside, &question("printer."), via).await;
            assert_eq!(addresses(&answer), ["192.0.2.1"]);
        }
        assert_eq!(code(&ask(&without, "printer.").await), ResponseCode::NXDomain);
        assert_eq!(code(&ask(&client(&forwarder), "printer.").await), ResponseCode::NXDomain);
    }
    assert_eq!(engine.count(), 4);
    let before = world.count();
    // Even if all of the container's netnode networks are internal, queries still go to the container engine's
    // resolver, which knows the names on the engine's own networks.
    let internal = || Client::new(Arc::new(Fake { may_forward: false }), forwarder.clone());
    let reply = ask(&with_engine(internal(), engine.address), "printer.").await;
    assert_eq!(addresses(&reply), ["192.0.2.1"]);
    let reply = ask(&with_engine(internal(), closed()), "printer.").await;
    assert_eq!((code(&reply), world.count()), (ResponseCode::NXDomain, before));
}

#[tokio::test]
async fn engine_resolver_errors_are_returned_without_falling_back_to_upstreams() {
    let world = Upstream::honest().await;
    let forwarder = forwarder(&[&world]);
    for failure in [ResponseCode::ServFail, ResponseCode::Refused] {
        let engine = Upstream::saying(failure, |_| true).await;
        let client = with_engine(client(&forwarder), engine.address);
        assert_eq!(code(&ask(&client, "a.example.").await), failure);
    }
    assert_eq!(world.count(), 0);
}

#[tokio::test]
async fn queries_are_relayed_to_the_engine_resolver_unchanged_over_the_same_udp_or_tcp() {
    let engine = Upstream::start(|received| {
        let is_same = received.name() == "MiXed.example." && received.message.edns.is_none();
        let count = u8::from(is_same) + u8::from(received.via == Via::Tcp);
        vec![received.addresses(count).to_vec().unwrap()]
    })
    .await;
    let client = with_engine(client(&forwarder(&[])), engine.address);
    for (via, count) in [(Via::Udp, 1), (Via::Tcp, 2)] {
        let (answer, _) = send_query(&client, &question("MiXed.example."), via).await;
        assert_eq!(answer.answers.len(), count);
    }
}

#[tokio::test]
async fn without_an_engine_resolver_a_containers_custom_dns_servers_are_queried_uncached() {
    let (world, own) = (Upstream::honest().await, Upstream::denying().await);
    let forwarder = forwarder(&[&world]);
    assert_eq!(addresses(&ask(&client(&forwarder), "a.example.").await), ["192.0.2.1"]);
    let server = |address, is_in_sandbox| Server { address, is_in_sandbox };
    for (upstreams, result, sockets) in [
        (
            Upstreams::Own(vec![server(closed(), true), server(own.address, true)]),
            ResponseCode::NXDomain,
            2,
        ),
        (Upstreams::Own(vec![server(own.address, false)]), ResponseCode::NXDomain, 0),
        (Upstreams::Own(vec![server(closed(), true)]), ResponseCode::ServFail, 1),
        (Upstreams::EngineOnly, ResponseCode::ServFail, 0),
    ] {
        let opened = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&opened);
        let open = move |to, via| {
            counter.fetch_add(1, Ordering::SeqCst);
            connect(to, via)
        };
        let client = Client::new(Arc::new(Container(upstreams)), forwarder.clone());
        let client = client.with_sandbox(Arc::new(open), None);
        assert_eq!(code(&ask(&client, "a.example.").await), result);
        assert_eq!(opened.load(Ordering::SeqCst), sockets);
    }
    assert_eq!(world.count(), 1);
}

#[tokio::test]
async fn cluster_names_still_resolve_while_external_queries_hang_in_the_engine_resolver() {
    let engine = Upstream::silent().await;
    let client = Client::new(Arc::new(Container(Upstreams::EngineOnly)), forwarder(&[]));
    let client = with_engine(client, engine.address);
    // Test with no pending queries, with all active slots taken, and with a full queue.
    for pending in [0, Limits::SMALL.asking, Limits::SMALL.waiting] {
        let names: Vec<_> = (0..pending).map(|n| format!("n{n}.example.")).collect();
        let external = join_all(names.iter().map(|name| ask(&client, name)));
        tokio::select! {
            biased;
            _ = external, if pending > 0 => panic!("the external queries ended first"),
            answer = ask(&client, "four.") => assert_eq!(addresses(&answer), ["10.0.0.4"]),
        }
    }
}

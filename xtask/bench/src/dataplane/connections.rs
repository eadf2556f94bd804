//! Measures new TCP connections per second to a container, to its virtual IP, and to its port of the routing mesh.
//!
//! One client opens one connection after the other. The backend is on another host than the client or the port.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use netdb_tests::{
    endpoints::addresses,
    namespaces::inside,
    wait::{WAIT_TIMEOUT, until},
};
use netnode_api::{
    endpoints::AttachEndpoint,
    services::{CreateService, PublishedPort},
};
use rustix::net::sockopt::{Timeout, set_socket_linger, set_socket_timeout};

use super::{
    super::lines::{Line, Unit},
    NETWORK, Testbed,
};

const SERVICE: &str = "balanced";
pub(super) const TARGET_PORT: u16 = 80;
const PUBLISHED_PORT: u16 = 8080;
const SAMPLES: usize = 40;
const CONNECTIONS_PER_SAMPLE: u32 = 100;
/// How long one attempt waits for a service that may not be ready.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Measures connections to the container, to its virtual IP and to its published port, alternating between the three.
/// `outside` is the network namespace of the client that uses the published port.
pub(super) async fn measure(testbed: &Testbed, outside: &Path) -> Result<Vec<Line>> {
    let backend = testbed.hosts.namespaces.make(SERVICE)?;
    let (address, vip) = create_service(testbed, &backend).await?;
    let server = inside(&backend, || TcpListener::bind(("0.0.0.0", TARGET_PORT)))??;
    // Time out `accept`: until netnode has installed its rules, the host itself may accept a connection to the
    // published port, so the backend never sees it.
    set_socket_timeout(&server, Timeout::Recv, Some(PROBE_TIMEOUT))?;
    let (client, host) =
        (&*testbed.sandbox(0)?.0, testbed.hosts.hosts.first().context("there is no host")?);
    let mut paths = [
        ("connections per second, direct", client, (address, TARGET_PORT)),
        ("connections per second, virtual IP", client, (vip, TARGET_PORT)),
        ("connections per second, published port", outside, (host.address.into(), PUBLISHED_PORT)),
    ]
    .map(|(name, from, to)| (name, from, SocketAddr::from(to), Vec::new()));
    for (_, from, to, _) in &paths {
        let probe = async || inside(from, || connect(*to, &server, PROBE_TIMEOUT))?;
        until(&format!("{to} accepts connections"), probe).await?;
    }
    for _ in 0..SAMPLES {
        for (_, from, to, rates) in &mut paths {
            rates.push(1e6 / time_connection(from, *to, &server)?);
        }
    }
    let client = testbed.node(1)?.client();
    client.detach_endpoint(NETWORK, "backend").await?;
    client.remove_service(SERVICE).await?;
    Ok(paths.map(|(name, .., rates)| Line::new(name, Unit::PerSecond, &rates)).into())
}

/// Creates a service whose backend is on the second host. Returns the backend's address and the virtual IP.
async fn create_service(testbed: &Testbed, backend: &Path) -> Result<(IpAddr, IpAddr)> {
    let port = PublishedPort {
        protocol: "tcp".into(),
        published: PUBLISHED_PORT,
        target: TARGET_PORT,
        mode: "ingress".into(),
        bind: None,
        count: None,
    };
    let (name, network) = (SERVICE.to_owned(), NETWORK.to_owned());
    // The client connects to a public address of a host without a backend.
    let publish_on = Some("edge".to_owned());
    let wanted =
        CreateService { name, network, ports: vec![port], publish_on, ..CreateService::default() };
    let client = testbed.node(1)?.client();
    let vip =
        client.create_service(&wanted).await?.vips.first().context("it has no address")?.parse()?;
    let endpoint = AttachEndpoint {
        network: wanted.network,
        name: "backend".into(),
        netns: backend.display().to_string(),
        service: Some(wanted.name),
        ..AttachEndpoint::default()
    };
    let endpoint = client.attach_endpoint(&endpoint).await?;
    Ok((*addresses(&endpoint)?.first().context("the backend has no address")?, vip))
}

/// The mean time to open and close a connection, in microseconds. The kernel processes the packets of both
/// hosts within this thread's system calls, so on an idle machine this is their CPU time.
pub(in super::super) fn time_connection(
    client: &Path,
    to: SocketAddr,
    server: &TcpListener,
) -> Result<f64> {
    inside(client, || {
        let began = Instant::now();
        (0..CONNECTIONS_PER_SAMPLE).try_for_each(|_| connect(to, server, WAIT_TIMEOUT))?;
        Ok(began.elapsed().as_secs_f64() * 1e6 / f64::from(CONNECTIONS_PER_SAMPLE))
    })?
}

/// Opens a connection and resets it, which frees its port immediately.
pub(in super::super) fn connect(
    to: SocketAddr,
    server: &TcpListener,
    timeout: Duration,
) -> Result<()> {
    let stream = TcpStream::connect_timeout(&to, timeout)?;
    let _accepted = server.accept()?;
    set_socket_linger(&stream, Some(Duration::ZERO))?;
    drop(stream);
    Ok(())
}

//! Five hosts with server and client containers, and the invariants that hold while a host changes release.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use anyhow::ensure;
use netdb_tests::{
    agreement::wait_agreed,
    binaries::Binaries,
    cluster::Cluster,
    endpoints::{addresses, create_overlay_with, plug},
    hosts::Hosts,
    node::Node,
    rows::{EventLog, Table},
    wait::until,
    web::serve,
};

use netnode_api::{
    endpoints::{AttachEndpoint, EndpointState},
    networks::CreateNetwork,
    rows::RowQuery,
    services::{CreateService, PublishedPort},
};

use crate::streams;

pub(crate) const HOSTS: usize = 5;
/// The overlay network of the containers, and the service on it.
pub(crate) const NETWORK: &str = "shop";
pub(crate) const SERVICE: &str = "api";
/// The network's IPv4 subnet, and the part of it from which hosts allocate.
const SUBNET: &str = "172.28.0.0/20";
const IP_RANGE: &str = "172.28.0.0/21";
/// The prefix of fixed addresses. It is outside [`IP_RANGE`], where any address may already be allocated.
pub(crate) const FIXED_PREFIX: &str = "172.28.15";
/// Published and target ports: one pair for short requests, one for long-lived connections.
const PORTS: [(u16, u16); 2] = [(8080, 80), (8081, 81)];
/// A port on each host that forwards to its local server container.
const OWN_PORT: u16 = 9090;
/// Where netnode listens.
const NODE_PORT: u16 = 7117;
/// The name of the gossip scope (a group of nodes that replicate tables) that holds the test's own tables.
pub(crate) const SCOPE: &str = "app";
/// The table whose rows never change during the test.
const STATIC_TABLE: &str = "still";
const STATIC_ROWS: usize = 10;
/// Lets key rotations finish quickly.
const FLAGS: &[&str] = &["--key-retire-after", "1s"];

/// The binaries of both releases.
pub(crate) struct Releases {
    pub(crate) released: Binaries,
    pub(crate) current: Binaries,
}

/// The cluster with its hosts and containers.
pub(crate) struct Site {
    pub(crate) cluster: Cluster,
    /// The members, one external host, and two hosts that join briefly.
    pub(crate) hosts: Hosts,
    pub(crate) releases: Releases,
    /// Which of its hosts have the current release.
    pub(crate) is_new: [bool; HOSTS],
    /// One client container per host.
    pub(crate) clients: Vec<PathBuf>,
    /// The addresses of the server containers that back the service, in order.
    pub(crate) backends: Vec<Ipv4Addr>,
    pub(crate) vip: Ipv4Addr,
    /// The names of the gossip scopes that replicate the state of the container networks.
    networks: Vec<String>,
}

impl Site {
    pub(crate) async fn new(releases: Releases) -> Self {
        let hosts = Hosts::new(u8::try_from(HOSTS).unwrap() + 3).unwrap();
        let members = &hosts.hosts[..HOSTS];
        let cluster = Cluster::on_hosts(releases.released.clone(), members, FLAGS).await.unwrap();
        cluster.attach(SCOPE, &(0..HOSTS).collect::<Vec<_>>()).await.unwrap();
        create_network(&cluster).await;
        let port = |(published, target)| PublishedPort {
            protocol: "tcp".into(),
            published,
            target,
            mode: "ingress".into(),
            bind: None,
            count: None,
        };
        let service = CreateService {
            name: SERVICE.into(),
            network: NETWORK.into(),
            ports: PORTS.map(port).into(),
            ..CreateService::default()
        };
        let service = cluster.nodes[0].client().create_service(&service).await.unwrap();
        let vip = v4(service.vips.iter().map(|vip| vip.parse().unwrap()));
        let [(_, requests), (_, lasting)] = PORTS;
        streams::serve(&hosts.hosts[HOSTS].namespace, lasting);
        let (mut clients, mut backends) = (Vec::new(), Vec::new());
        for node in &cluster.nodes {
            let name = format!("{SERVICE}-{}", node.name());
            let sandbox = hosts.namespaces.make(&name).unwrap();
            serve(&sandbox, requests, &name).unwrap();
            streams::serve(&sandbox, lasting);
            let wanted = AttachEndpoint {
                network: NETWORK.into(),
                name,
                netns: sandbox.display().to_string(),
                service: Some(SERVICE.into()),
                published: vec![format!("{OWN_PORT}:{lasting}")],
                ..AttachEndpoint::default()
            };
            let backend = node.client().attach_endpoint(&wanted).await.unwrap();
            backends.push(v4(addresses(&backend).unwrap()));
            let name = format!("client-{}", node.name());
            let sandbox = hosts.namespaces.make(&name).unwrap();
            plug(node, NETWORK, &name, &sandbox).await.unwrap();
            clients.push(sandbox);
        }
        backends.sort_unstable();
        let known = cluster.nodes[0].client().networks().await.unwrap();
        let networks = known.into_iter().filter(|n| n.driver == "overlay").map(|n| n.id).collect();
        let is_new = [false; HOSTS];
        let site = Self { cluster, hosts, releases, is_new, clients, backends, vip, networks };
        for table in still() {
            for node in &site.cluster.nodes {
                table.load(node.client(), rows_of(node)).await.unwrap();
            }
        }
        site.check().await;
        site
    }

    /// The service's virtual address, with the ports for short requests and long-lived connections.
    pub(crate) fn by_vip(&self) -> [SocketAddr; 2] {
        PORTS.map(|(_, target)| (self.vip, target).into())
    }

    /// Returns the address of host `place` with each of the two published ports: for short requests, and for long-lived
    /// connections.
    pub(crate) fn by_host(&self, place: usize) -> [SocketAddr; 2] {
        PORTS.map(|(published, _)| (self.hosts.hosts[place].address, published).into())
    }

    /// The source namespace and destination of each long-lived connection.
    pub(crate) fn lasting(&self) -> Vec<(PathBuf, SocketAddr)> {
        let outside = &self.hosts.hosts[HOSTS];
        let [_, by_vip] = self.by_vip();
        let ways = self.clients.iter().enumerate().flat_map(|(place, client)| {
            let ([_, by_mesh], host) = (self.by_host(place), self.hosts.hosts[place].address);
            [
                (client.clone(), by_vip),
                (client.clone(), (outside.address, by_vip.port()).into()),
                (outside.namespace.clone(), by_mesh),
                (outside.namespace.clone(), (host, OWN_PORT).into()),
            ]
        });
        ways.collect()
    }

    /// Creates a node of the chosen release on a spare host. The node has not joined the cluster yet.
    pub(crate) fn newcomer(&self, is_new: bool) -> Node {
        let host = &self.hosts.hosts[HOSTS + 1 + usize::from(is_new)];
        let (binaries, address) = (self.binaries(is_new), (host.address, NODE_PORT).into());
        let name = if is_new { "new" } else { "old" };
        let node = Node::new(binaries, self.cluster.directory(), name, address, FLAGS);
        node.on(host.clone())
    }

    pub(crate) fn binaries(&self, is_new: bool) -> Binaries {
        let Releases { released, current } = &self.releases;
        if is_new { current } else { released }.clone()
    }

    /// Restarts a host's netnode with the chosen release. Its containers keep running, and no other host may
    /// see their rows change.
    pub(crate) async fn replace(&mut self, place: usize, is_new: bool) {
        let mut logs = Vec::new();
        for node in self.others(place) {
            for query in self.unchanged() {
                let log = EventLog::start(node.client(), &query).await.unwrap();
                logs.push((node.name().to_owned(), query, log));
            }
        }
        let binaries = self.binaries(is_new);
        let node = &mut self.cluster.nodes[place];
        node.set_binaries(binaries);
        // A package upgrade replaces both programs before it restarts the daemon, so the replaced netdbctl must work
        // with the daemon that is still running.
        for words in ["status", "members", "network ls", "service ls", "endpoint ls", "keys list"] {
            let words: Vec<&str> = words.split(' ').collect();
            node.netdbctl(&words).await.unwrap().succeeded().unwrap();
        }
        node.terminate().await.unwrap();
        check_log(node);
        self.is_new[place] = is_new;
        let status = node.start().await.unwrap();
        let node = &self.cluster.nodes[place];
        // `Owner` rows must be republished by their owner after a restart.
        let [owned, _] = still();
        owned.load(node.client(), rows_of(node)).await.unwrap();
        node.client().mark_complete(SCOPE).await.unwrap();
        until_ready(node).await;
        self.cluster.wait_whole().await.unwrap();
        for other in self.others(place) {
            for query in self.unchanged() {
                let query = RowQuery { owner: Some(status.node.clone()), ..query };
                let what = format!("{} has the rows of the new generation", other.name());
                until(&what, async || {
                    let rows = other.client().rows(&query).await?.collect().await?;
                    let old = rows.iter().find(|row| row.dot.generation != status.generation);
                    ensure!(old.is_none(), "{old:?}");
                    Ok(())
                })
                .await
                .unwrap();
            }
        }
        for (name, query, log) in logs {
            let told = log.events().unwrap();
            assert!(told.is_empty(), "{name} saw {told:?} of {query:?}");
        }
    }

    /// Checks that all hosts hold the same rows, all endpoints are ready, and no host has logged a fault.
    pub(crate) async fn check(&self) {
        self.cluster.wait_whole().await.unwrap();
        let nodes: Vec<&Node> = self.cluster.nodes.iter().collect();
        for scope in self.networks.iter().map(String::as_str).chain([SCOPE]) {
            wait_agreed(&nodes, scope).await.unwrap();
        }
        for node in nodes {
            until_ready(node).await;
            check_log(node);
        }
    }

    fn others(&self, place: usize) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().enumerate().filter(move |(at, _)| *at != place).map(|(_, n)| n)
    }

    /// Queries for the rows that a restart must not change.
    fn unchanged(&self) -> Vec<RowQuery> {
        let of =
            |network: &String| RowQuery { network: Some(network.clone()), ..RowQuery::default() };
        still().map(Table::query).into_iter().chain(self.networks.iter().map(of)).collect()
    }
}

async fn create_network(cluster: &Cluster) {
    let (subnets, ip_ranges) = (vec![SUBNET.into()], vec![IP_RANGE.into()]);
    let options = CreateNetwork { subnets, ip_ranges, ..CreateNetwork::default() };
    create_overlay_with(&cluster.nodes, NETWORK, options).await.unwrap();
}

/// Checks that a host has logged no fault. Neither restarts nor mixed releases may cause faults between healthy hosts.
fn check_log(node: &Node) {
    let log = node.log();
    let faults: Vec<_> = log.lines().filter(|line| line.contains("cause=")).collect();
    assert!(faults.is_empty(), "{} logged faults:\n{}", node.name(), faults.join("\n"));
}

fn still() -> [Table<'static>; 2] {
    [Table::owner(SCOPE, STATIC_TABLE), Table::cluster(SCOPE, STATIC_TABLE)]
}

fn rows_of(node: &Node) -> impl Iterator<Item = (String, String)> {
    (0..STATIC_ROWS).map(|n| (format!("{}-{n}", node.name()), "the same".to_owned()))
}

/// Waits until all containers of a host are plugged in.
async fn until_ready(node: &Node) {
    until(&format!("all containers of {} are ready", node.name()), async || {
        let endpoints = node.client().endpoints().await?;
        let other = endpoints.iter().find(|endpoint| endpoint.state != EndpointState::Ready);
        ensure!(other.is_none() && !endpoints.is_empty(), "{other:?}");
        Ok(())
    })
    .await
    .unwrap();
}

pub(crate) fn v4(all: impl IntoIterator<Item = IpAddr>) -> Ipv4Addr {
    let v4 = |address| if let IpAddr::V4(address) = address { Some(address) } else { None };
    all.into_iter().find_map(v4).unwrap()
}

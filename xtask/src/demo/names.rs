//! A demo stage that shows a container's DNS answers for a service with backends on three hosts, while backends are
//! added, drained and removed, and a host dies.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    cluster::Cluster,
    dns::Asker,
    endpoints::{addresses, plug},
    hosts::Hosts,
    namespaces::by_hand,
    node::Node,
};
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeBackend},
    services::CreateService,
};

use super::report::Report;

pub(super) const SERVICE: &str = "web";
/// The name that resolves to all backends.
const BACKENDS: &str = "tasks.web";
/// The container that sends the queries, on the first host.
const CLIENT: &str = "client";
/// The index of each backend's host. The demo detaches and drains the first two backends, and kills the host of the
/// last one.
pub(super) const BACKEND_HOSTS: [usize; 4] = [1, 1, 0, 2];
const DETACHED: usize = 0;
const DRAINED: usize = 1;
const KILLED: usize = 3;
/// The number of rounds in which the demo detaches one backend and drains another.
const ROUNDS: usize = 5;

/// The client and backend containers that this stage has created, which the load-balancing stage reuses.
pub(super) struct Served {
    /// The container that sends requests.
    pub(super) client: PathBuf,
    /// The containers of the backends.
    pub(super) sandboxes: Vec<PathBuf>,
}

/// The service and its client.
struct Names<'a> {
    network: &'a str,
    cluster: &'a mut Cluster,
    client: PathBuf,
    asker: Asker,
    sandboxes: Vec<PathBuf>,
    backends: Vec<Ipv4Addr>,
}

pub(super) async fn show(
    hosts: &Hosts,
    cluster: &mut Cluster,
    network: &str,
    report: &mut Report,
) -> Result<Served> {
    report.begin("Container names");
    let client = hosts.namespaces.make(CLIENT)?;
    plug(cluster.nodes.first().context("there is a node")?, network, CLIENT, &client).await?;
    let asker = Asker::within(&client)?;
    let mut sandboxes = Vec::new();
    for nth in 0..BACKEND_HOSTS.len() {
        sandboxes.push(hosts.namespaces.make(&backend(nth))?);
    }
    let backends = Vec::new();
    let mut names = Names { network, cluster, client, asker, sandboxes, backends };
    println!("   queried with `dig` in a container on {}", names.node(0)?.name());
    names.begin(report).await?;
    names = names.detached(report).await?;
    names = names.drained(report).await?;
    names = names.host_killed(hosts, report).await?;
    let Names { client, sandboxes, .. } = names;
    Ok(Served { client, sandboxes })
}

pub(super) fn backend(nth: usize) -> String {
    format!("{SERVICE}.{}", nth + 1)
}

impl Names<'_> {
    fn node(&self, place: usize) -> Result<&Node> {
        self.cluster.nodes.get(place).context("the cluster has this node")
    }

    /// The node on a backend's host.
    fn host(&self, nth: usize) -> Result<&Node> {
        self.node(BACKEND_HOSTS.get(nth).copied().context("there is this backend")?)
    }

    async fn begin(&mut self, report: &mut Report) -> Result<()> {
        let began = Instant::now();
        let wanted = CreateService {
            name: SERVICE.to_owned(),
            network: self.network.to_owned(),
            ..CreateService::default()
        };
        let service = self.node(0)?.client().create_service(&wanted).await?;
        for nth in 0..BACKEND_HOSTS.len() {
            let address = self.serve(nth).await?;
            self.backends.push(address);
        }
        let all = self.but(None);
        self.asker.wait(BACKENDS, move |found| found == all)?;
        let what =
            format!("the service {SERVICE} and {} backends on three hosts", BACKEND_HOSTS.len());
        report.took(&what, began.elapsed());
        let vips: Vec<IpAddr> = service.vips.iter().filter_map(|vip| vip.parse().ok()).collect();
        let vip = vips.into_iter().find(IpAddr::is_ipv4).context("it has an IPv4 address")?;
        let found = self.look_up(SERVICE)?;
        let what = format!("{SERVICE} resolves to its virtual IP {vip}");
        report.check(&what, found == [vip], &words(&found));
        self.all_but(None, "all backends", report)
    }

    /// Attaches a backend; returns its address.
    async fn serve(&self, nth: usize) -> Result<Ipv4Addr> {
        let sandbox = self.sandboxes.get(nth).context("it has a sandbox")?;
        let wanted = AttachEndpoint {
            network: self.network.to_owned(),
            name: backend(nth),
            netns: sandbox.display().to_string(),
            service: Some(SERVICE.to_owned()),
            ..AttachEndpoint::default()
        };
        let endpoint = self.host(nth)?.client().attach_endpoint(&wanted).await?;
        let v4 = addresses(&endpoint)?.into_iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        });
        v4.context("it has an IPv4 address")
    }

    /// The addresses of all backends, except `gone`, sorted.
    fn but(&self, gone: Option<usize>) -> Vec<Ipv4Addr> {
        let left = self.backends.iter().enumerate().filter(|(nth, _)| Some(*nth) != gone);
        let mut left: Vec<_> = left.map(|(_, address)| *address).collect();
        left.sort_unstable();
        left
    }

    /// Looks a name up with `dig` in the client's container; returns the sorted addresses.
    fn look_up(&self, name: &str) -> Result<Vec<IpAddr>> {
        let said = dig(&self.client, name)?;
        // The address is the last word of a record.
        let last = said.lines().filter_map(|line| line.split_whitespace().last()?.parse().ok());
        let mut found: Vec<IpAddr> = last.collect();
        found.sort_unstable();
        Ok(found)
    }

    /// Checks that the service's name resolves to the addresses of all backends except `gone`.
    fn all_but(&self, gone: Option<usize>, who: &str, report: &mut Report) -> Result<()> {
        let found = self.look_up(BACKENDS)?;
        let expected: Vec<IpAddr> = self.but(gone).into_iter().map(IpAddr::V4).collect();
        report.check(&format!("{BACKENDS} resolves to {who}"), found == expected, &words(&found));
        Ok(())
    }

    async fn detached(mut self, report: &mut Report) -> Result<Self> {
        let mut times = Vec::new();
        for round in 1..=ROUNDS {
            let left = self.but(Some(DETACHED));
            let client = self.host(DETACHED)?.client().clone();
            let (network, name) = (self.network.to_owned(), backend(DETACHED));
            let work = async move {
                let began = Instant::now();
                client.detach_endpoint(&network, &name).await.map(|()| began)
            };
            times.push(self.until(left, work).await?);
            if round == ROUNDS {
                self.all_but(Some(DETACHED), "the remaining backends", report)?;
            }
            let address = self.serve(DETACHED).await?;
            self.backends.insert(DETACHED, address);
            self.backends.remove(DETACHED + 1);
            let all = self.but(None);
            self.asker.wait(BACKENDS, move |found| found == all)?;
        }
        report.took(&lost("a backend is detached", self.host(DETACHED)?), median(times));
        Ok(self)
    }

    async fn drained(mut self, report: &mut Report) -> Result<Self> {
        let mut times = Vec::new();
        for round in 1..=ROUNDS {
            let left = self.but(Some(DRAINED));
            times.push(self.turn(DRAINED, "draining", left).await?);
            if round == ROUNDS {
                self.all_but(Some(DRAINED), "the backends that are not draining", report)?;
            }
            let all = self.but(None);
            self.turn(DRAINED, "ready", all).await?;
        }
        report.took(&lost("a backend drains", self.host(DRAINED)?), median(times));
        Ok(self)
    }

    /// Changes the state of a backend, and waits until the service resolves to exactly these addresses.
    async fn turn(&mut self, nth: usize, state: &str, named: Vec<Ipv4Addr>) -> Result<Duration> {
        let wanted = ChangeBackend { state: Some(state.to_owned()), ..ChangeBackend::default() };
        let (client, name) = (self.host(nth)?.client().clone(), backend(nth));
        let work = async move {
            let began = Instant::now();
            client.change_backend(&name, &wanted).await.map(|_| began)
        };
        self.until(named, work).await
    }

    /// The time from the start of `work` until the service resolves to exactly these addresses.
    async fn until<E: Into<anyhow::Error>>(
        &mut self,
        named: Vec<Ipv4Addr>,
        work: impl Future<Output = Result<Instant, E>>,
    ) -> Result<Duration> {
        let asker = Asker::within(&self.client)?;
        let (_, seen, began) =
            asker.wait_during(BACKENDS, move |found| found == named, work).await?;
        Ok(seen.saturating_duration_since(began.map_err(Into::into)?))
    }

    async fn host_killed(mut self, hosts: &Hosts, report: &mut Report) -> Result<Self> {
        let place = BACKEND_HOSTS.get(KILLED).copied().context("there is this backend")?;
        let host = hosts.hosts.get(place).context("there is this host")?;
        let (left, all) = (self.but(Some(KILLED)), self.but(None));
        let node = self.cluster.nodes.get_mut(place).context("there is this node")?;
        let name = node.name().to_owned();
        let began = Instant::now();
        // Take the host's link down as well as killing netnode, because a backend container that stayed reachable would
        // remain in DNS.
        by_hand(&host.namespace, "ip link set eth0 down")?;
        node.kill()?;
        let gone = self.asker.wait(BACKENDS, move |found| found == left)?;
        report.took(&format!("{name} dies: its backend leaves DNS"), gone - began);
        self.all_but(Some(KILLED), "the backends on running hosts", report)?;
        let asker = self.asker;
        let node = self.cluster.nodes.get_mut(place).context("there is this node")?;
        let began = Instant::now();
        by_hand(&host.namespace, "ip link set eth0 up")?;
        let start = node.start();
        let (asker, back, started) =
            asker.wait_during(BACKENDS, move |found| found == all, start).await?;
        started?;
        report.took(&format!("{name} restarted: its backend is back in DNS"), back - began);
        self.asker = asker;
        self.all_but(None, "all backends again", report)?;
        Ok(self)
    }
}

fn dig(sandbox: &Path, name: &str) -> Result<String> {
    let said = by_hand(sandbox, &format!("dig @127.0.0.11 +short +time=2 +tries=1 {name} A"))?;
    ensure!(!said.contains(";;"), "dig: {said}");
    Ok(said)
}

fn lost(what: &str, host: &Node) -> String {
    format!("{what} on {}: gone from DNS elsewhere, median of {ROUNDS}", host.name())
}

fn words(found: &[IpAddr]) -> String {
    found.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

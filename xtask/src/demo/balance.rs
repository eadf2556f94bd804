//! A demo stage that shows load balancing like that of Docker Swarm, but without a manager. It sends requests to web
//! servers through a virtual IP and through a port published on every host, while a backend drains and a host dies.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    cluster::Cluster,
    hosts::Hosts,
    namespaces::by_hand,
    wait,
    web::{Asked, Load, curl, serve},
};
use netnode_api::{
    endpoints::ChangeBackend,
    services::{PublishedPort, UpdateService},
};
use tokio::time::sleep;

use super::{
    names::{BACKEND_HOSTS, SERVICE, Served, backend},
    report::Report,
};

/// The published port of every host.
const PORT: u16 = 8080;
/// The port of the web servers.
const TARGET: u16 = 80;
/// The number of requests to the virtual address.
const INSIDE: usize = 1000;
/// The number of requests from outside to each host.
const OUTSIDE: usize = 250;
/// The index of the backend that the demo drains. `KILLED` is the index of the backend whose host dies.
const DRAINED: usize = 1;
const KILLED: usize = 3;
/// How long the demo sends requests before and after it drains a backend or kills a host.
const LOAD_DURATION: Duration = Duration::from_secs(1);
/// The time within which all nodes detect a dead host. Suspicion takes up to 2.5 s
/// (docs/internals/convergence.md).
const CONVERGED: Duration = Duration::from_secs(3);

pub(super) async fn show(
    hosts: &Hosts,
    cluster: &mut Cluster,
    served: &Served,
    report: &mut Report,
) -> Result<()> {
    report.begin("Load balancing and the routing mesh");
    for (nth, sandbox) in served.sandboxes.iter().enumerate() {
        serve(sandbox, TARGET, &backend(nth))?;
    }
    let outside = hosts.hosts.last().context("there is a host outside")?;
    inside(cluster, served, report).await?;
    published(hosts, cluster, &outside.namespace, outside.address.into(), report).await?;
    drained(hosts, cluster, &outside.namespace, report).await?;
    killed(hosts, cluster, &outside.namespace, report).await
}

/// Requests from a container to the virtual address.
async fn inside(cluster: &Cluster, served: &Served, report: &mut Report) -> Result<()> {
    let node = cluster.nodes.first().context("there is a node")?;
    let service = node.client().service(SERVICE).await?.service;
    let mut vips = service.vips.iter().filter_map(|vip| vip.parse::<IpAddr>().ok());
    let vip = vips.find(IpAddr::is_ipv4).context("it has an IPv4 address")?;
    let answers = curl(&served.client, SERVICE, SocketAddr::new(vip, TARGET), INSIDE)?;
    let what = format!("`curl http://{SERVICE}` {INSIDE} times in a container, by {vip}");
    report.check(
        &what,
        answers.count() == INSIDE && answers.by.len() == BACKEND_HOSTS.len(),
        &answers.spread(),
    );
    Ok(())
}

/// Requests from outside to the published port of each host.
async fn published(
    hosts: &Hosts,
    cluster: &Cluster,
    outside: &Path,
    client: IpAddr,
    report: &mut Report,
) -> Result<()> {
    let node = cluster.nodes.first().context("there is a node")?;
    let (protocol, mode) = ("tcp".to_owned(), "ingress".to_owned());
    let port =
        PublishedPort { protocol, published: PORT, target: TARGET, mode, bind: None, count: None };
    let change = UpdateService { publish: vec![port], ..UpdateService::default() };
    let began = Instant::now();
    node.client().update_service(SERVICE, &change).await?;
    for host in hosts.hosts.iter().take(cluster.nodes.len()) {
        // The first published port creates the mesh network between hosts, which takes a moment.
        let at = SocketAddr::new(host.address.into(), PORT);
        wait::until("it leads to each backend", async || {
            let answers = curl(outside, SERVICE, at, BACKEND_HOSTS.len() * 8)?;
            ensure!(answers.by.len() == BACKEND_HOSTS.len(), "{}", answers.spread());
            Ok(())
        })
        .await?;
    }
    report.took(
        &format!("port {PORT} is published: every host forwards to every backend"),
        began.elapsed(),
    );
    for (node, host) in cluster.nodes.iter().zip(&hosts.hosts) {
        let at = SocketAddr::new(host.address.into(), PORT);
        let answers = curl(outside, SERVICE, at, OUTSIDE)?;
        let what =
            format!("{OUTSIDE} outside requests via {}: all backends see {client}", node.name());
        let held =
            answers.seen == [(client, OUTSIDE)].into() && answers.by.len() == BACKEND_HOSTS.len();
        report.check(&what, held, &answers.spread());
    }
    Ok(())
}

/// Requests to the first host while a backend drains.
async fn drained(
    hosts: &Hosts,
    cluster: &Cluster,
    outside: &Path,
    report: &mut Report,
) -> Result<()> {
    let place = BACKEND_HOSTS.get(DRAINED).context("there is this backend")?;
    let node = cluster.nodes.get(*place).context("there is this node")?;
    let load = load(hosts, outside)?;
    sleep(LOAD_DURATION).await;
    let began = Instant::now();
    let state =
        |state: &str| ChangeBackend { state: Some(state.into()), ..ChangeBackend::default() };
    node.client().change_backend(&backend(DRAINED), &state("draining")).await?;
    sleep(LOAD_DURATION).await;
    let asked = load.end()?;
    node.client().change_backend(&backend(DRAINED), &state("ready")).await?;
    let name = backend(DRAINED);
    let by_it = |asked: &&Asked| asked.answer.as_ref() == Ok(&name);
    let last = asked.iter().filter(by_it).map(|asked| asked.at).max();
    let last = last.map_or_default(|at| at.saturating_duration_since(began));
    report.took(&format!("{name} is drained: time until its last request"), last);
    let failed = asked.iter().filter(|asked| asked.answer.is_err()).count();
    let found = format!("{failed} of {}", asked.len());
    report.check("requests that failed meanwhile", failed == 0, &found);
    Ok(())
}

/// Sends requests to the first host while another host dies and loses its link.
async fn killed(
    hosts: &Hosts,
    cluster: &mut Cluster,
    outside: &Path,
    report: &mut Report,
) -> Result<()> {
    let place = BACKEND_HOSTS.get(KILLED).copied().context("there is this backend")?;
    let host = hosts.hosts.get(place).context("there is this host")?;
    let node = cluster.nodes.get_mut(place).context("there is this node")?;
    let load = load(hosts, outside)?;
    sleep(LOAD_DURATION).await;
    let began = Instant::now();
    by_hand(&host.namespace, "ip link set eth0 down")?;
    node.kill()?;
    sleep(CONVERGED + LOAD_DURATION).await;
    let asked = load.end()?;
    let failed: Vec<&Asked> = asked.iter().filter(|asked| asked.answer.is_err()).collect();
    let last = failed.iter().map(|asked| asked.at.saturating_duration_since(began)).max();
    let what =
        format!("{} dies: time until the last of {} failed requests", node.name(), failed.len());
    report.took(&what, last.unwrap_or_default());
    let later: Vec<&Asked> = asked.iter().filter(|asked| asked.at > began + CONVERGED).collect();
    let late = later.iter().filter(|asked| asked.answer.is_err()).count();
    let found = format!("{late} of {}", later.len());
    report.check("requests that failed after convergence", late == 0 && !later.is_empty(), &found);
    by_hand(&host.namespace, "ip link set eth0 up")?;
    node.start().await?;
    Ok(())
}

fn load(hosts: &Hosts, outside: &Path) -> Result<Load> {
    let first = hosts.hosts.first().context("there is a host")?;
    Ok(Load::start(outside, SocketAddr::new(first.address.into(), PORT)))
}

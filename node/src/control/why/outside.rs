//! The checks for a connection from outside to a published port.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use futures_util::future::join_all;
use netdb::{NodeId, Stopped, may_name};
use netnode_api::why::{OUTSIDE, Step, WhyRequest};
use netnode_plan::{
    host::{
        firewall::{
            Bind,
            testing::{Outcome, Peer},
        },
        links::HOST,
        publish::Published,
    },
    records::{Protocol, PublishMode, PublishedPort},
};
use tokio::task::spawn_blocking;

use super::{
    Progress, backends,
    cluster::{Cluster, Container, is_service_called, service_names},
    destination::Destination,
    firewall, missing,
    probe::{Probed, probe},
    remote::{self, Question},
};
use crate::{
    control::Control,
    doctor::listeners,
    kernel::{Namespace, outside_peers},
    members::in_short,
};

/// A published port, and where it leads.
struct Publication<'a> {
    /// As in "service web".
    owner: String,
    port: Published,
    /// Set for a port of the routing mesh, which every host has. Other ports are on the host of their container.
    mesh: Option<PublishedPort>,
    backends: Vec<&'a Container>,
}

pub(super) async fn check(
    control: &Control,
    cluster: &Cluster,
    to: &Destination,
    is_forwarded: bool,
) -> Result<Progress, Stopped> {
    let is_named = cluster.services.iter().any(|it| is_service_called(it, &to.host))
        || cluster.containers.iter().any(|it| it.is_called(&to.host));
    let host = cluster.find_host(&to.host).filter(|_| !is_named);
    let forward = |node, to: Destination| {
        if cluster.is_down(node) {
            return Progress::Done(vec![
                remote::Silence::Unreachable.step("port", &cluster.host(node)),
            ]);
        }
        Progress::Forward(node, WhyRequest::new(OUTSIDE, to.to_string()))
    };
    if let Some(node) = host.filter(|node| *node != cluster.own && !is_forwarded) {
        return Ok(forward(node, to.clone()));
    }
    // Any other address is taken for one of this host, such as that of its router.
    let is_here = host.is_some() || to.host.is_empty() || to.address().is_some();
    if !is_named && !is_here {
        return Ok(Progress::Done(vec![unknown(control, cluster, &to.host).await]));
    }
    let mut all = publications(cluster, is_named.then_some(&to.host));
    all.retain(|it| is_named || it.host().is_none_or(|node| node == cluster.own));
    all.sort_by_key(|it| it.host().map(|node| (cluster.is_down(node), node != cluster.own)));
    let has = |it: &&Publication<'_>| {
        to.port.is_none_or(|port| {
            it.port.front.protocol == to.protocol && it.port.front.offset(port).is_some()
        })
    };
    let Some(found) = all.iter().find(has) else {
        return Ok(Progress::Done(vec![unpublished(cluster, to, is_named, &all)]));
    };
    if let Some(node) = found.host().filter(|node| *node != cluster.own) {
        return Ok(forward(node, to.clone()));
    }
    let number = to.port.unwrap_or(found.port.front.port);
    let port = found.port.single(number).unwrap_or_else(|| found.port.clone());
    Ok(Progress::Done(examine(control, cluster, found, &port).await?))
}

impl Publication<'_> {
    fn host(&self) -> Option<NodeId> {
        self.backends.first().filter(|_| self.mesh.is_none()).map(|it| it.node)
    }
}

/// The ports of the services and containers with a name, or of all.
fn publications<'a>(cluster: &'a Cluster, name: Option<&String>) -> Vec<Publication<'a>> {
    let named =
        || cluster.containers.iter().filter(|it| name.is_none_or(|name| it.is_called(name)));
    let mut all = Vec::new();
    for service in &cluster.services {
        let is_meant = name.is_none_or(|name| is_service_called(service, name))
            || named().any(|it| it.service() == Some(service.name.as_str()));
        for port in service.ports.iter().filter(|it| is_meant && it.mode == PublishMode::Ingress) {
            let (owner, backends) =
                (format!("service {}", service.name), cluster.backends(service));
            all.push(Publication { owner, port: (*port).into(), mesh: Some(*port), backends });
        }
    }
    for container in named() {
        for port in container.endpoint.published.iter().filter_map(|text| text.parse().ok()) {
            let owner = format!("container {}", container.endpoint.name);
            all.push(Publication { owner, port, mesh: None, backends: vec![container] });
        }
    }
    all.retain(|it| it.port.front.protocol != Protocol::Sctp);
    all
}

async fn unknown(control: &Control, cluster: &Cluster, name: &str) -> Step {
    if let Some(step) = missing::in_docker(control, cluster, "name", name).await {
        return step;
    }
    let known = cluster
        .containers
        .iter()
        .flat_map(Container::names)
        .chain(cluster.services.iter().flat_map(service_names));
    let advice = missing::most_similar(name, known)
        .map_or("`netdbctl service ls` lists the services.".to_owned(), |it| {
            format!("Did you mean {it}?")
        });
    Step::fail("name", "unknown-name", format!("no service, container or host is called {name}"))
        .with_advice(advice)
}

fn unpublished(
    cluster: &Cluster,
    to: &Destination,
    is_named: bool,
    all: &[Publication<'_>],
) -> Step {
    let subject = if is_named {
        to.host.clone()
    } else {
        format!("netnode on {}", cluster.host(cluster.own))
    };
    let port = to.port.map_or("any port".to_owned(), |port| format!("port {port}/{}", to.protocol));
    let others: BTreeSet<String> = all.iter().map(|it| it.port.to_string()).collect();
    let advice = if others.is_empty() {
        "Publish it with `ports:` in Compose, or with `--publish`.".to_owned()
    } else {
        format!(
            "It publishes {}. Clients outside use the first number of a pair.",
            in_short(others.into_iter())
        )
    };
    Step::fail("port", "not-published", format!("{subject} doesn't publish {port}"))
        .with_advice(advice)
}

async fn examine(
    control: &Control,
    cluster: &Cluster,
    found: &Publication<'_>,
    port: &Published,
) -> Result<Vec<Step>, Stopped> {
    let mut steps = vec![port_step(control, cluster, found, port)];
    if steps.iter().any(Step::is_failure) {
        return Ok(steps);
    }
    let ready = match found.mesh {
        Some(_) => backends::ready(control, cluster, &found.backends, &mut steps).await,
        None => found.backends.clone(),
    };
    if ready.is_empty() {
        return Ok(steps);
    }
    steps.extend(backends::broken(cluster, &ready));
    let protocol = port.front.protocol;
    let listeners = join_all(
        ready.iter().map(|it| backends::listeners(control, it, protocol)).collect::<Vec<_>>(),
    );
    let mut peers = spawn_blocking(outside_peers).await.map_err(|_| Stopped)?;
    if let Bind::Address(at) = port.front.bind {
        peers.retain(|peer| peer.own.is_ipv4() == at.is_ipv4());
        peers.iter_mut().filter(|_| !at.is_unspecified()).for_each(|peer| peer.own = at);
    }
    let (paths, listeners, firewalls, (client, probed)) = tokio::join!(
        backends::paths(control, cluster, &ready, false),
        listeners,
        firewalls(control, cluster, &ready, (port, &peers)),
        connect(control, cluster, port, peers.first()),
    );
    steps.extend(firewalls.into_iter().chain(paths?));
    let mut listening = Vec::new();
    for (container, found) in ready.iter().zip(listeners) {
        // The port leads to the container's address on its host's bridge, which only that host knows.
        let checked =
            found.map(|all| listeners::check(&all, (Ipv4Addr::UNSPECIFIED, port.to).into()));
        let is_confirmed = ready.len() == 1 && matches!(probed, Probed::Answered(_));
        match checked {
            Some(Err(why)) if !is_confirmed => {
                steps.push(backends::no_listener(&container.endpoint.name, why));
            }
            None if !is_confirmed => steps.push(backends::unknown_listeners(cluster, container)),
            _ => listening.push(container.endpoint.name.clone()),
        }
    }
    steps.extend(backends::listening(listening, port.to, protocol));
    let kind = if protocol == Protocol::Udp { "a datagram" } else { "a connection" };
    let detail = format!("{kind} from {client} to port {} {}", port.front.port, probed.describe());
    let advice = "Check the firewalls between the hosts, such as the cloud's, and the rules inside the container.";
    steps.push(match (probed.is_failure(), steps.iter().any(Step::is_failure)) {
        (false, _) => Step::ok("connect", detail),
        (true, true) => Step::fail("connect", "connection", detail),
        (true, false) => Step::fail("connect", "connection", detail).with_advice(advice),
    });
    Ok(steps)
}

/// Whether this host has opened the port.
fn port_step(
    control: &Control,
    cluster: &Cluster,
    found: &Publication<'_>,
    port: &Published,
) -> Step {
    let (shown, host) = (control.endpoints.watch().borrow().clone(), cluster.host(cluster.own));
    let subject = format!("port {}/{} of {host}", port.front.port, port.front.protocol);
    let closed = |why: &str| {
        Step::fail(
            "port",
            "port-closed",
            format!("{subject} doesn't lead to {}: {why}", found.owner),
        )
    };
    match (&port.front.bind, &found.mesh) {
        (Bind::Address(at), _) if at.is_loopback() => {
            closed(&format!("it is published on {at} only"))
                .with_advice("Publish it without that address.")
        }
        _ if shown.program_ports.contains(&found.port) => {
            closed("a program of this host had the port first")
                .with_advice("Move one of them to another port.")
        }
        (_, Some(mesh)) if let Some(why) = shown.mesh.closed.get(mesh) => closed(why),
        (_, Some(mesh))
            if shown.mesh.elsewhere.contains(mesh) || shown.mesh.absent.contains(mesh) =>
        {
            closed("it is published on hosts with another label or address")
                .with_advice("Name one of those hosts: `netdbctl why outside HOST:PORT`.")
        }
        _ => Step::ok("port", format!("{subject} leads to port {} of {}", port.to, found.owner)),
    }
}

/// Tests the firewall of this host with a packet from outside, and asks the hosts of the backends about theirs.
async fn firewalls(
    control: &Control,
    cluster: &Cluster,
    ready: &[&Container],
    (port, peers): (&Published, &[Peer]),
) -> Vec<Step> {
    let (host, (number, protocol)) =
        (cluster.host(cluster.own), (port.front.port, port.front.protocol));
    let (mut steps, mut outcomes) = (Vec::new(), Vec::new());
    for Peer { address, link, own } in peers.iter().filter(|it| {
        peers
            .first()
            .is_some_and(|first| first.link == it.link && first.own.is_ipv4() == it.own.is_ipv4())
    }) {
        outcomes
            .push(firewall::trace(link.clone(), *address, (*own, number).into(), protocol).await);
    }
    let dropper = outcomes.iter().find_map(Outcome::foreign_dropper);
    match (dropper, outcomes.contains(&Outcome::Forwarded)) {
        (Some(dropper), false) => steps.push(firewall::blocked(
            dropper,
            &host,
            &format!("clients of port {number}"),
            (number, protocol),
        )),
        (Some(dropper), true) => steps.push(Step::warn(
            "firewall",
            format!("{} on {host} blocks some clients", dropper.name()),
        )),
        (None, true) => {
            steps.push(Step::ok("firewall", format!("{host} forwards port {number} from outside")));
        }
        (None, false) => {}
    }
    let others: BTreeSet<NodeId> =
        ready.iter().map(|it| it.node).filter(|it| *it != cluster.own).collect();
    let ask = async |node| {
        (
            cluster.host(node),
            remote::ask::<Option<String>>(&control.db, node, Question::Forwarding).await,
        )
    };
    for (host, answer) in join_all(others.into_iter().map(ask).collect::<Vec<_>>()).await {
        if let Ok(Some(firewall)) = answer {
            let step = Step::fail(
                "firewall",
                "firewall",
                format!("{firewall} on {host} blocks published ports"),
            );
            steps.push(step.with_advice(format!("Run `netdbctl doctor` on {host}.")));
        }
    }
    steps
}

/// Has another host connect to the port, or else connects from this one. Returns the client's name as well.
async fn connect(
    control: &Control,
    cluster: &Cluster,
    port: &Published,
    peer: Option<&Peer>,
) -> (String, Probed) {
    let (number, protocol) = (port.front.port, port.front.protocol);
    if let Some(node) = cluster.others().next().filter(|_| port.front.bind == Bind::Any)
        && let Ok(Some(probed)) =
            remote::ask(&control.db, node, Question::ConnectBack { port: number, protocol }).await
    {
        return (cluster.host(node), probed);
    }
    let own = peer.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |peer| peer.own);
    (
        format!("{} itself", cluster.host(cluster.own)),
        from_host((own, number).into(), protocol).await,
    )
}

/// Connects to a member at the address that it sends from. Otherwise a member could have this host try any port anywhere.
pub(super) async fn connect_back(
    control: &Control,
    member: NodeId,
    port: u16,
    protocol: Protocol,
) -> Option<Probed> {
    let address = control.db.source_of(member).await.ok()??.ip().to_canonical();
    let own = control.db.info().await.ok()?.node.member.addr.ip();
    if may_name(own, address) {
        Some(from_host((address, port).into(), protocol).await)
    } else {
        None
    }
}

async fn from_host(to: SocketAddr, protocol: Protocol) -> Probed {
    match Namespace::open(HOST) {
        Ok(host) => probe(&Arc::new(host), to.ip(), Some(to.port()), protocol).await,
        Err(error) => Probed::Failed(error.to_string()),
    }
}

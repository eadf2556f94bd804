//! The checks for a connection from outside to a published port.

use std::net::{IpAddr, Ipv4Addr};

use futures_util::future::join_all;
use netdb::Stopped;
use netnode_api::why::{OUTSIDE, Step, WhyRequest};
use netnode_kernel::{outside_peers, trace_packet};
use netnode_plan::{
    host::{
        firewall::{
            Bind,
            probes::{Outcome, Peer},
        },
        publish::Published,
    },
    records::Protocol,
};
use netnode_runtime::tasks::spawn_blocking;

use super::{
    Progress, backends,
    cluster::{Cluster, Container, service_has_name},
    destination::Destination,
    firewall, missing, policy,
    publications::{self, Publication},
    remote::{RemoteCheck, RemoteError},
};
use crate::{
    cluster::rpc,
    diagnose::{
        Reason, port_limits,
        ports::{self, Inbound},
        probe::{self, ProbeResult, from_host},
    },
};

/// The advice for a connection that fails although all other checks pass.
const FIREWALL_ADVICE: &str = "The cause is unknown. Check any firewalls between the hosts, such as your cloud provider's, and the \
    firewall rules inside the container.";

pub(super) async fn check(
    cluster: &Cluster,
    to: &Destination,
    is_forwarded: bool,
) -> Result<Progress, Stopped> {
    let is_named = cluster.services.iter().any(|it| service_has_name(it, &to.host))
        || cluster.containers.iter().any(|it| it.has_name(&to.host));
    let host = cluster.find_host(&to.host).filter(|_| !is_named);
    let forward = |node| {
        if cluster.is_down(node) {
            return RemoteError::Unreachable.step("port", &cluster.host(node)).into();
        }
        Progress::Forward(node, WhyRequest::new(OUTSIDE, to.to_string()))
    };
    if let Some(node) = host.filter(|node| *node != cluster.own && !is_forwarded) {
        return Ok(forward(node));
    }
    // Check this host's published ports if the destination is a host, a bare port or any IP address. An unknown IP
    // address is assumed to be that of a router that forwards the port to this host.
    let is_here = host.is_some() || to.host.is_empty() || to.address().is_some();
    let name = (is_named || !is_here).then_some(&to.host);
    let mut all = publications::from_netnode(cluster, name);
    all.retain(|it| name.is_some() || it.node.is_none_or(|node| node == cluster.own));
    all.sort_by_key(|it| it.node.map(|node| (cluster.is_down(node), node != cluster.own)));
    if !all.iter().any(|it| it.matches_port(to)) {
        match docker_publications(cluster, name).await {
            Err(step) if !is_named => return Ok(step.into()),
            of_docker => all.extend(of_docker.unwrap_or_default()),
        }
    }
    let Some(found) = all.iter().find(|it| it.matches_port(to)) else {
        return Ok(publications::unpublished_step(cluster, to, name.is_some(), &all).into());
    };
    if let Some(node) = found.node.filter(|node| *node != cluster.own) {
        return Ok(forward(node));
    }
    let mut steps = Vec::new();
    if host.is_none() && to.address().is_some() {
        let assumption = format!("assuming that this address is forwarded to {}", cluster.here());
        steps.push(Step::warn("name", format!("no host advertises {}; {assumption}", to.host)));
    }
    let number = to.port.unwrap_or(found.port.front.port);
    let mut port = found.port.single(number).unwrap_or_else(|| found.port.clone());
    if let Bind::Address(at) = port.front.bind
        && !(at.is_unspecified() || at.is_loopback() || to.address() == Some(at))
    {
        let detail = format!("port {number} is published only on the address {at}");
        let step = if host.is_some() && to.address().is_some() {
            Reason::PortClosed.fail("port", detail)
        } else {
            Step::warn("port", detail)
        };
        let advice =
            "Clients must use that address. Otherwise, publish the port without an address.";
        steps.push(step.with_advice(advice));
    }
    let limited = limit_step(cluster, found, to.address()).await?;
    let (limit_step, open_at) = limited.unzip();
    steps.extend(limit_step);
    match open_at {
        Some(None) => return Ok(Progress::Done(steps)),
        Some(Some(bind)) => port.front.bind = bind,
        None => {}
    }
    steps.extend(examine(cluster, found, &port).await?);
    Ok(Progress::Done(steps))
}

/// Reports a port that is closed on some addresses of this host. Also returns the addresses to test, unless the port is
/// closed on the `wanted` address, or on all addresses that external clients use.
async fn limit_step(
    cluster: &Cluster,
    found: &Publication<'_>,
    wanted: Option<IpAddr>,
) -> Result<Option<(Step, Option<Bind>)>, Stopped> {
    let shown = cluster.context.endpoints.watch().borrow().clone();
    let mut limits = shown.mesh.limits.iter().filter(|it| !it.is_inherited);
    let Some(limit) = limits.find(|it| Published::from(it.port) == found.port) else {
        return Ok(None);
    };
    let is_own =
        |at: &IpAddr| at.is_loopback() || shown.setup.addresses.iter().any(|it| it.addr() == *at);
    let entries = match wanted.filter(is_own) {
        Some(address) => vec![address],
        None => test_clients(&found.port).await?.iter().map(|it| it.own).collect(),
    };
    let (closed, open): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|at| port_limits::excludes(limit, *at));
    let detail =
        format!("on {}, port {} {}", cluster.here(), limit.port, port_limits::describe(limit));
    let advice = format!("{}.", port_limits::remedy(limit));
    let is_limited = !closed.is_empty() || port_limits::is_in_effect(limit, &shown);
    Ok(match open.first() {
        _ if !is_limited => None,
        Some(at) => {
            Some((Step::warn("port", detail).with_advice(advice), Some(Bind::Address(*at))))
        }
        None => Some((Reason::PortClosed.fail("port", detail).with_advice(advice), None)),
    })
}

/// Returns the ports that Docker publishes for the named container, or for all local containers. Fails with
/// an explanatory step if no running container has that name.
async fn docker_publications<'a>(
    cluster: &'a Cluster,
    name: Option<&String>,
) -> Result<Vec<Publication<'a>>, Step> {
    let Some(name) = name else {
        let all = cluster.context.running_containers().await;
        let ports = all.iter().flat_map(|it| publications::from_docker(cluster, cluster.own, it));
        return Ok(ports.collect());
    };
    match missing::find_in_docker(cluster, name).await {
        Some((node, found)) if found.is_running => {
            Ok(publications::from_docker(cluster, node, &found))
        }
        Some(found) => Err(missing::explain_docker_container(cluster, "name", &found)),
        None => Err(publications::unknown_name_step(cluster, name)),
    }
}

async fn examine(
    cluster: &Cluster,
    found: &Publication<'_>,
    port: &Published,
) -> Result<Vec<Step>, Stopped> {
    let mut steps = vec![port_step(cluster, found, port)];
    if steps.iter().any(Step::is_failure) {
        return Ok(steps);
    }
    let ready = match found.mesh {
        Some((service, _)) => backends::check_readiness(cluster, service, &mut steps).await,
        None => Vec::from_iter(found.container),
    };
    if ready.is_empty() && found.mesh.is_some() {
        return Ok(steps);
    }
    steps.extend(backends::fault_steps(cluster, &ready));
    let protocol = port.front.protocol;
    let listeners = join_all(
        ready.iter().map(|it| backends::listeners(cluster, it, protocol)).collect::<Vec<_>>(),
    );
    let peers = test_clients(port).await?;
    let own = peers.first().map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |peer| peer.own);
    let (paths, listeners, (firewalls, is_partly_blocked), (client, probed)) = tokio::join!(
        backends::check_paths(cluster, &ready, false),
        listeners,
        check_firewalls(cluster, &ready, (port, &peers)),
        connect(cluster, port, own),
    );
    let limits = ready.iter().filter_map(|it| policy::published(cluster, it, (protocol, port.to)));
    let limits: Vec<Step> = limits.collect();
    let blocks_some = !limits.is_empty() || is_partly_blocked;
    steps.extend(firewalls.into_iter().chain(limits).chain(paths?));
    let mut listening = Vec::new();
    let is_confirmed = ready.len() == 1 && probed.is_answered();
    // Match listeners by port only. The port forwards to the container's address on its host's bridge, and only that
    // host knows the address.
    let to = (Ipv4Addr::UNSPECIFIED, port.to).into();
    let is_dockers =
        found.container.is_some_and(|it| it.endpoint.published().all(|it| it != found.port));
    for found in listeners {
        let redirect = cluster.context.endpoints.redirector.ports(&found.server.endpoint.netns);
        let redirect = redirect.filter(|_| is_dockers).zip(found.sockets.as_ref());
        let is_redirected = redirect.is_some_and(|(it, all)| it.reaches(all, protocol, port.to));
        match found.check(to) {
            Some(step) if !is_confirmed && !is_redirected => steps.push(step),
            _ => listening.push(found.server),
        }
    }
    let names: Vec<_> = listening.iter().map(|it| cluster.label(it)).collect();
    steps.extend(backends::listening_step(&names, port.to, protocol));
    if protocol == Protocol::Tcp {
        steps.extend(unreachable_backends(cluster, &listening, port.to, &probed).await);
    }
    let kind = probe::kind(Some(port.front.port), protocol);
    let detail = format!("{kind} from {client} to port {} {}", port.front.port, probed.describe());
    let failure = Reason::Connection.fail("connect", &detail);
    steps.push(match (probed.is_failure(), steps.iter().any(Step::is_failure)) {
        (false, _) => Step::ok("connect", detail),
        (true, true) => failure,
        (true, false) if blocks_some => Step::warn("connect", detail).with_advice(
            "The host that ran the test may be one of the blocked clients. Try from a client that \
             the rule allows.",
        ),
        (true, false) => failure.with_advice(FIREWALL_ADVICE),
    });
    Ok(steps)
}

/// The external clients whose packets to `port` the firewall test imitates.
async fn test_clients(port: &Published) -> Result<Vec<Peer>, Stopped> {
    let mut peers = spawn_blocking(outside_peers).await.map_err(|_| Stopped)?;
    if let Bind::Address(at) = port.front.bind {
        peers.retain(|peer| peer.own.is_ipv4() == at.is_ipv4());
        peers.iter_mut().filter(|_| !at.is_unspecified()).for_each(|peer| peer.own = at);
    }
    Ok(peers)
}

/// Returns a step for each backend that listens but is unreachable from its own host. Each backend is probed, because
/// the connection from outside has reached at most one of them.
async fn unreachable_backends(
    cluster: &Cluster,
    all: &[&Container],
    port: u16,
    from_outside: &ProbeResult,
) -> Vec<Step> {
    let attempts = all.iter().map(|it| {
        cluster.probe_on(it.node, RemoteCheck::Backend { endpoint: it.endpoint.id.clone(), port })
    });
    let results = join_all(attempts.collect::<Vec<_>>()).await;
    let step = |(container, probed): (&&Container, Option<ProbeResult>)| {
        let (name, probed) = (cluster.describe(container), probed.filter(ProbeResult::is_failure)?);
        let detail =
            format!("a connection to port {port} of {name} from that host {}", probed.describe());
        let advice = format!("Check the firewall rules inside {}.", container.endpoint.name);
        Some(Reason::InsideContainer.fail("connect", detail).with_advice(advice))
    };
    let steps: Vec<Step> = all.iter().zip(results).filter_map(step).collect();
    // If every backend is unreachable from its own host although the connection from outside works, report nothing. The
    // firewalls then only restrict connections that the hosts themselves open.
    if steps.len() == all.len() && !from_outside.is_failure() { Vec::new() } else { steps }
}

/// Builds the diagnostic step that reports whether this host forwards the published port.
fn port_step(cluster: &Cluster, found: &Publication<'_>, port: &Published) -> Step {
    let (shown, host) = (cluster.context.endpoints.watch().borrow().clone(), cluster.here());
    let subject = format!("port {}/{} on {host}", port.front.port, port.front.protocol);
    let closed = |why: &str| {
        let detail = format!("{subject} is not forwarded to {}: {why}", found.owner);
        Reason::PortClosed.fail("port", detail)
    };
    let why_closed = found.mesh.as_ref().and_then(|(_, mesh)| shown.mesh.closed.get(mesh));
    match (&port.front.bind, &found.mesh, why_closed) {
        (Bind::Address(at), ..) if at.is_loopback() => {
            closed(&format!("the port is published only on {at}"))
                .with_advice("Publish the port without the loopback address.")
        }
        _ if shown.process_ports.iter().any(|it| it.clashes(port)) => {
            closed("another process on the host was already using the port").with_advice(
                "Publish a different port, or move that process to another port and run `netdbctl service claim`.",
            )
        }
        (.., Some(why)) => closed(why),
        (_, Some((_, mesh)), _)
            if shown.mesh.elsewhere.contains(mesh) || shown.mesh.absent.contains(mesh) =>
        {
            closed("the port is published only on hosts with a specific label or address")
                .with_advice("Test one of those hosts with `netdbctl why outside HOST:PORT`.")
        }
        _ => Step::ok("port", format!("{subject} forwards to port {} of {}", port.to, found.owner)),
    }
}

/// Tests this host's firewall with an external packet, and queries the backends' hosts about their firewalls.
/// Also returns whether this host's firewall blocks some clients but allows others.
async fn check_firewalls(
    cluster: &Cluster,
    ready: &[&Container],
    (port, peers): (&Published, &[Peer]),
) -> (Vec<Step>, bool) {
    let (host, number, protocol) = (cluster.here(), port.front.port, port.front.protocol);
    let way = |it: &Peer| (it.link.clone(), it.own.is_ipv4());
    let clients: Vec<_> =
        peers.iter().filter(|it| peers.first().map(way) == Some(way(it))).collect();
    let packets: Vec<_> =
        clients.iter().map(|it| ports::client_packet(it, number, protocol)).collect();
    let trace = |packet| trace_packet(packet).unwrap_or(Outcome::Unknown);
    let outcomes = spawn_blocking(move || packets.into_iter().map(trace).collect::<Vec<_>>());
    let outcomes = outcomes.await.unwrap_or_default();
    let only = ready.first().filter(|it| ready.len() == 1 && it.node == cluster.own);
    let server =
        only.and_then(|it| cluster.context.endpoints.sandboxes().find(&it.endpoint.netns).ok());
    let inbound = ports::check_inbound(server, number, &outcomes).await;
    let mut steps = Vec::from_iter(match &inbound {
        Inbound::Redirected(fault) => Some(fault.step("port", &format!("on {host}"))),
        Inbound::Blocked(dropper) => peers.first().map(|peer| {
            let subject = format!("connections to port {number}");
            firewall::blocked_step(dropper, (&host, &peer.link), &subject, (number, protocol))
        }),
        Inbound::Limited(dropper, index) => {
            let which = match clients.get(*index) {
                Some(peer) if *index > 0 => format!("such as {}", peer.address),
                _ => "including those on the internet".to_owned(),
            };
            let detail = format!("{} on {host} blocks some clients, {which}", dropper.name());
            let advice = "If your client is one of them, change that rule.";
            Some(Step::warn("firewall", detail).with_advice(advice))
        }
        Inbound::Forwarded => {
            Some(Step::ok("firewall", format!("{host} allows external traffic to port {number}")))
        }
        Inbound::Unknown => None,
    });
    let ask = |node| cluster.probe_on::<String>(node, RemoteCheck::Forwarding);
    for (node, answer) in
        rpc::ask_all(backends::other_hosts(cluster, ready), rpc::UNLIMITED, ask).await
    {
        if let Some(firewall) = answer {
            let host = cluster.host(node);
            let step = firewall::failure("firewall", &firewall, &host, "published ports");
            steps.push(step.with_advice(format!("Run `netdbctl doctor` on {host}.")));
        }
    }
    (steps, matches!(inbound, Inbound::Limited(..)))
}

/// Connects to the port from another host if possible, or else from this host to its address `own`. Also returns
/// the client's name.
async fn connect(cluster: &Cluster, port: &Published, own: IpAddr) -> (String, ProbeResult) {
    let (number, protocol) = (port.front.port, port.front.protocol);
    if let Some(node) = cluster.others().next().filter(|_| port.front.bind == Bind::Any)
        && let Some(probed) =
            cluster.probe_on(node, RemoteCheck::ConnectBack { port: number, protocol }).await
    {
        return (cluster.host(node), probed);
    }
    (format!("{} itself", cluster.here()), from_host((own, number).into(), protocol).await)
}

//! Detects published ports on which the target container is not listening.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Sandboxes, host_nets, next_hop};
use netnode_plan::{
    host::{links::HOST, planner::Local, publish::Published},
    records::Protocol,
};
use netnode_runtime::tasks::spawn_blocking;

use super::{Inputs, fault};
use crate::diagnose::{Reason, ports, probe::is_port_open};

/// Maximum number of ports reported.
const MAX_FINDINGS: usize = 16;
/// The timeout of a connection to a container of this host.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// The published ports of a container, by the protocol and port that they forward to.
type Targets = BTreeMap<(Protocol, u16), Front>;

/// The host's side of a published port.
struct Front {
    port: u16,
    is_dockers: bool,
}

/// A finding about a port without a listener and, if possible, an address for confirming it over TCP.
type Suspect = (Option<SocketAddr>, Finding);

/// Whether netnode publishes ports for the endpoint, in which case the host has a route to it.
fn is_routed(local: &Local) -> bool {
    local.egress_link.is_some() || !local.published.is_empty()
}

/// Returns a finding for each published port whose local container is not listening. Port ranges are skipped
/// because they are rarely used in full.
pub(super) async fn examine(inputs: &Inputs<'_>) -> Vec<Finding> {
    let (context, of_docker) = (inputs.context, inputs.running_containers().await);
    let targets = |local: &Local| -> Targets {
        let key = local.key.as_ref();
        let own = of_docker.iter().filter(|it| it.endpoints.values().any(|it| Some(it) == key));
        // Docker lists each port of a range. Two adjacent ports are usually separate entries, such as 80 and 81.
        let mut ranges = context.docker_ports(key.map(String::as_str));
        ranges.retain(|it| it.0.front.count > 2);
        let is_single = |port: &&Published| !ranges.iter().any(|it| it.0.clashes(port));
        let dockers = own.flat_map(|it| &it.ports).filter(is_single).cloned();
        let ours = ports::of_endpoint(context, local, |_| true).into_iter().map(|it| (it, false));
        let all = dockers.map(|it: Published| (it, true)).chain(ours);
        let all = all.filter(|(it, _)| !it.front.is_range() && it.front.protocol != Protocol::Sctp);
        all.map(|(it, is_dockers)| {
            ((it.front.protocol, it.to), Front { port: it.front.port, is_dockers })
        })
        .collect()
    };
    let (mut ready, sandboxes) = (context.ready_endpoints(), context.endpoints.sandboxes());
    // A container has one endpoint for each of its networks. Check all of its ports at the routed endpoint, except for
    // the ports that another endpoint publishes at its own address.
    ready.sort_by_key(|it| !is_routed(it));
    let mut all = Vec::<(Targets, Local)>::new();
    for local in ready.into_iter().filter(|it| it.netns != HOST) {
        let ports = targets(&local);
        match all.iter_mut().find(|(_, it)| it.netns == local.netns) {
            Some((known, _)) if !is_routed(&local) => known.extend(ports),
            _ if ports.is_empty() => {}
            _ => all.push((ports, local)),
        }
    }
    let look = move || {
        let all = all.iter().flat_map(|(ports, local)| suspects(&sandboxes, local, ports));
        all.take(MAX_FINDINGS).collect::<Vec<_>>()
    };
    let suspects = spawn_blocking(look).await.unwrap_or_default();
    join_all(suspects.into_iter().map(confirm)).await.into_iter().flatten().collect()
}

/// Confirms a finding with a real connection, because a port can work without a visible listener: netnode or the
/// container may redirect the port, or the container may be a virtual machine.
async fn confirm((by_tcp, finding): Suspect) -> Option<Finding> {
    match by_tcp {
        Some(at) => (!is_port_open(at, CONNECT_TIMEOUT).await).then_some(finding),
        None => Some(Finding { is_fault: false, ..finding }),
    }
}

/// Finds a container's published ports that have no listener. Blocks the thread.
fn suspects(sandboxes: &Sandboxes, local: &Local, ports: &Targets) -> Vec<Suspect> {
    let (Ok(container), name) = (sandboxes.find(&local.netns), &local.name) else {
        return Vec::new();
    };
    // Docker's ports forward to the container's address on Docker's gateway bridge.
    let of_docker = host_nets().ok().and_then(ports::docker_gateway).and_then(|(_, subnet)| {
        next_hop(Some(&container), subnet.addr())?.source.filter(|it| subnet.contains(it))
    });
    let missing = ports.iter().filter_map(|(&(protocol, target), &Front { port, is_dockers })| {
        let listeners = ports::listeners(&container, protocol)?;
        let address = of_docker.filter(|_| is_dockers);
        let to = (address.or(ports::targets(local).min())?, target).into();
        let why = ports::check_listener(&listeners, to, protocol).err()?;
        let is_fault = why.cause == Reason::ListenAddress;
        // A container without any server may be starting, or idle on purpose, as a development container is.
        let has_server = is_fault || listeners.iter().any(|it| !it.ip().is_loopback());
        let can_confirm =
            if is_dockers { address.is_some() && has_server } else { is_routed(local) };
        let what =
            format!("published port {port}/{protocol} forwards to container {name}, which {why}");
        let finding =
            Finding { is_fault, container: Some(name.to_string()), ..fault(Cause::Port, what) };
        Some(((protocol == Protocol::Tcp && can_confirm).then_some(to), finding))
    });
    let mut missing: Vec<Suspect> = missing.collect();
    // One closed port among several is often harmless, because Compose files also publish optional ports, such as 443
    // when no certificate is configured.
    let serves_nothing = missing.len() == ports.len();
    for (_, finding) in &mut missing {
        finding.is_fault |= serves_nothing;
    }
    missing
}

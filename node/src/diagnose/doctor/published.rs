//! Connects to this host's published TCP ports at the host's own addresses.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::outside_peers;
use netnode_plan::{
    access::Source,
    host::{firewall::Bind, lb::Idle, planner::State, publish::Published},
    records::Protocol,
};
use tokio::task::spawn_blocking;

use super::fault;
use crate::diagnose::{Context, probe::is_port_open};

const MAX_PORTS: usize = 64;
/// Allows for one retransmission.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Returns the ports that fail although their containers accept a direct connection, and the number of ports tested.
pub(super) async fn test(context: &Context) -> (Vec<Finding>, usize) {
    let (catalog, services) = (context.networks.catalog(), context.services.all());
    let open = context.endpoints.planning.snapshot().mesh.open.clone();
    let own: BTreeMap<bool, IpAddr> = spawn_blocking(outside_peers)
        .await
        .unwrap_or_default()
        .into_iter()
        .map(|it| (it.own.is_ipv4(), it.own))
        .collect();
    let mut ports = BTreeMap::<SocketAddr, (String, SocketAddr)>::new();
    for endpoint in context.endpoints.list().into_iter().filter(|it| it.state == State::Ready) {
        let (local, rules) = (&endpoint.local, endpoint.local.workload(&catalog).ingress);
        let is_limited = rules.is_some_and(|it| {
            !it.invalid.is_empty() || it.valid.iter().any(|it| matches!(it.peer, Source::Block(_)))
        });
        let backend = local.backend.as_ref().filter(|it| Idle::of(it, false).is_none());
        let service = backend.and_then(|it| services.named(&it.service));
        let of_service =
            service.iter().flat_map(|(_, it)| &it.record.ports).filter(|it| open.contains(it));
        let all = of_service.map(|it| Published::from(*it)).chain(local.published.clone());
        for Published { front, to } in
            all.filter(|it| !is_limited && it.front.protocol == Protocol::Tcp)
        {
            for address in local.egress_link.as_ref().map_or(&local.addresses, |it| &it.addresses) {
                let host = match &front.bind {
                    Bind::Any => own.get(&address.addr().is_ipv4()).copied(),
                    Bind::Address(at)
                        if at.is_ipv4() == address.addr().is_ipv4() && !at.is_unspecified() =>
                    {
                        Some(*at)
                    }
                    _ => None,
                };
                ports.extend(host.map(|at| {
                    ((at, front.port).into(), (local.name.to_string(), (address.addr(), to).into()))
                }));
            }
        }
    }
    let test = async |(front, (name, direct)): (SocketAddr, (String, SocketAddr))| {
        if is_port_open(front, CONNECT_TIMEOUT).await {
            return Some(None);
        }
        // Another check reports a container that doesn't listen. A service's other backends may be at fault too.
        let is_broken = is_port_open(direct, CONNECT_TIMEOUT / 3).await
            && !is_port_open(front, CONNECT_TIMEOUT / 3).await;
        let port = front.port();
        let what = format!(
            "{name} accepts connections, but its published port fails at {front}. Run `netdbctl why outside {port}`"
        );
        is_broken.then(|| Some(fault(Cause::Port, what)))
    };
    let results: Vec<_> = join_all(ports.into_iter().take(MAX_PORTS).map(test).collect::<Vec<_>>())
        .await
        .into_iter()
        .flatten()
        .collect();
    let count = results.len();
    (results.into_iter().flatten().collect(), count)
}

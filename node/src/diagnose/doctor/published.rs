//! Tests this host's published TCP ports. The host connects to its own addresses, and also traces a packet from an
//! external client, because different firewall rules apply to such packets.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Freshness, Namespace, next_hop, outside_peers, test_firewalls};
use netnode_plan::{
    access::Workload,
    host::{
        firewall::{
            Bind, Hook,
            probes::{Outcome, Peer, TestPacket, Tool},
        },
        lb::Idle,
        publish::Published,
    },
    records::Protocol,
};
use netnode_runtime::tasks::spawn_blocking;

use super::fault;
use crate::diagnose::{Context, Fault, advice::DOCKER_RESTART_WARNING, ports, probe::is_port_open};

const MAX_PORTS: usize = 64;
/// The TCP connect timeout, which allows for one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// The container behind a published port.
struct Server {
    name: String,
    namespace: Arc<Namespace>,
    /// The container's own address and port.
    direct: SocketAddr,
    is_dockers: bool,
}

/// Returns the ports that fail although their containers accept a direct connection, and the number of ports tested.
pub(super) async fn test(context: &Context) -> (Vec<Finding>, usize) {
    let context = context.clone();
    let prepare = move || {
        let peers = outside_peers();
        let ports = list(&context, &peers);
        let traced: Vec<_> = ports.keys().map(|front| clients_packets(*front, &peers)).collect();
        let mut outcomes =
            test_firewalls(&traced.concat(), Freshness::Now).unwrap_or_default().into_iter();
        let outcomes = traced.iter().map(|it| outcomes.by_ref().take(it.len()).collect::<Vec<_>>());
        ports.into_iter().zip(outcomes).collect::<Vec<_>>()
    };
    let ports = spawn_blocking(prepare).await.unwrap_or_default();
    let results = join_all(ports.into_iter().map(test_port)).await;
    let results: Vec<_> = results.into_iter().flatten().collect();
    let count = results.len();
    (results.into_iter().flatten().collect(), count)
}

/// Returns `None` if the port can't be tested, and otherwise its fault, if any.
async fn test_port(
    ((front, server), outcomes): ((SocketAddr, Server), Vec<Outcome>),
) -> Option<Option<Finding>> {
    let (name, port) = (&server.name, front.port());
    if is_port_open(front, CONNECT_TIMEOUT).await {
        return Some(explain_trace(&server, port, &outcomes).await);
    }
    // Report the published port only if the container accepts a direct connection, and the published port then
    // fails a second time. A container that isn't listening is reported by another check, and a single failure may
    // have been caused by a different backend of the service.
    let is_broken = is_port_open(server.direct, CONNECT_TIMEOUT / 3).await
        && !is_port_open(front, CONNECT_TIMEOUT / 3).await;
    let what = format!(
        "{name} accepts connections, but its published port fails at {front}. Run `netdbctl why outside {port}`"
    );
    is_broken.then(|| Some(fault(Cause::Port, what)))
}

/// Lists the ports that all clients may use, by their addresses on the host. Blocks the thread.
fn list(context: &Context, peers: &[Peer]) -> BTreeMap<SocketAddr, Server> {
    let (catalog, all) = (context.networks.catalog(), context.endpoints.list());
    let mesh = context.endpoints.planning.snapshot().mesh.clone();
    let is_limited = |port| mesh.limits.iter().any(|it| it.port == port && !it.is_inherited);
    let own: BTreeMap<bool, IpAddr> = peers.iter().map(|it| (it.own.is_ipv4(), it.own)).collect();
    let mut workloads = BTreeMap::<&str, Workload>::new();
    for local in all.iter().map(|it| &it.local) {
        workloads.entry(&local.netns).or_default().add_rules_of(&local.workload(&catalog));
    }
    let mut ports = BTreeMap::new();
    for local in &context.ready_endpoints() {
        let is_public = |(it, _): &(Published, bool)| {
            workloads.get(&*local.netns).is_none_or(|own| own.is_public((it.front.protocol, it.to)))
        };
        let is_ready = local.backend.as_ref().is_some_and(|it| Idle::of(it, false).is_none());
        let ours = ports::of_endpoint(context, local, |it| {
            is_ready && mesh.open.contains(it) && !is_limited(*it)
        });
        let ours = ours.into_iter().map(|it| (it, false));
        let dockers = context.docker_ports(local.key.as_deref());
        let dockers = dockers.into_iter().map(|it| (it.0, true));
        for (Published { front, to }, is_dockers) in dockers.chain(ours).filter(is_public) {
            let Ok(namespace) = context.endpoints.sandboxes().find(&local.netns) else { break };
            let addresses: Vec<_> = if is_dockers {
                // Test only IPv4. Docker's gateway has no IPv6, so `docker-proxy` answers the host's own IPv6
                // connections.
                let hop = own.get(&true).and_then(|at| next_hop(Some(&namespace), *at));
                Vec::from_iter(hop.and_then(|it| it.source))
            } else {
                ports::targets(local).collect()
            };
            for address in addresses.into_iter().filter(|_| front.protocol == Protocol::Tcp) {
                let host = match front.bind {
                    Bind::Any => own.get(&address.is_ipv4()).copied(),
                    Bind::Address(at) if at.is_ipv4() == address.is_ipv4() => Some(at),
                    _ => None,
                };
                if let Some(at) = host.filter(|at| !at.is_unspecified() && ports.len() < MAX_PORTS)
                {
                    let (name, namespace) = (local.name.to_string(), Arc::clone(&namespace));
                    let server =
                        Server { name, namespace, direct: (address, to).into(), is_dockers };
                    ports.insert((at, front.port).into(), server);
                }
            }
        }
    }
    ports
}

/// Builds test packets that imitate new connections to `front` from clients on the internet and on the LAN.
fn clients_packets(front: SocketAddr, peers: &[Peer]) -> Vec<TestPacket> {
    let peers = peers.iter().filter(|it| it.own == front.ip());
    peers.map(|it| ports::client_packet(it, front.port(), Protocol::Tcp)).collect()
}

/// Reports a port that works for the host itself, but for no other client.
async fn explain_trace(server: &Server, port: u16, outcomes: &[Outcome]) -> Option<Finding> {
    let name = &server.name;
    let dropper =
        match ports::check_inbound(Some(Arc::clone(&server.namespace)), port, outcomes).await {
            ports::Inbound::Redirected(Fault { what, advice, .. }) => {
                return Some(fault(Cause::Port, format!("{what} instead of {name}. {advice}")));
            }
            // The firewall check covers the ports that netnode publishes.
            ports::Inbound::Blocked(dropper) if server.is_dockers => dropper,
            _ => return None,
        };
    // Docker's forwarding rules accept its ports before ufw sees them, so if ufw drops the packet, the administrator
    // has set that up on purpose.
    let is_intended = matches!(
        (&dropper.tool, &dropper.hook),
        (Tool::User { .. }, _) | (Tool::Ufw, Hook::Forward)
    );
    let restart =
        format!("If Docker's rules were flushed, restart Docker. {DOCKER_RESTART_WARNING}");
    let advice = dropper.deliberate_block().unwrap_or(&restart);
    let what = format!(
        "{} blocks connections to port {port} of {name}, except from any clients that you have explicitly allowed. \
         {advice}",
        dropper.name()
    );
    Some(Finding { is_fault: !is_intended, ..fault(Cause::Port, what) })
}

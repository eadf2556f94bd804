//! Checks both ends of a connection between two containers, each on its own host.

use netnode_api::why::Step;
use netnode_kernel::Namespace;
use netnode_plan::{host::planner::Local, records::Protocol};

use super::{
    cluster::Container,
    container::Checks,
    remote::{Probed, RemoteCheck},
};
use crate::diagnose::{
    Fault,
    connection::{Checked, address_for},
    inside::{self, Role},
};

/// Returns the reason for a failure, if it is inside one of the containers. After a successful probe, reports a server
/// whose kernel has established the connection, but whose process doesn't call `accept`.
pub(super) async fn check(checks: &Checks<'_>, server: &Container, of: &Checked) -> Option<Step> {
    let Checks { cluster, source, .. } = checks;
    let (local, has_failed) = (source.local_for(server)?, of.result.is_failure());
    let share_link = cluster.network(local.network).is_some_and(|it| !it.is_routed());
    let mac = server.endpoint.mac.parse().ok().filter(|_| share_link);
    if has_failed && let Some(fault) = of.client_fault(local, mac).await {
        return Some(fault.step("connect", &format!("inside {}", source.name)));
    }
    let connection = of.connection(address_for(local, of.to)?);
    let probed = Probed { connection, client_mac: share_link.then_some(local.mac), has_failed };
    let endpoint = server.endpoint.id.clone();
    let query = RemoteCheck::Listeners { endpoint, protocol: Protocol::Tcp, probed: Some(probed) };
    let fault: Fault = cluster.probe_on(server.node, query).await?;
    Some(fault.step("connect", &format!("inside {}", cluster.label(server))))
}

/// Checks the server's end of a probed connection, inside a container on this host. Blocks the thread.
pub(super) fn check_server(namespace: &Namespace, local: &Local, probed: Probed) -> Option<Fault> {
    let Probed { connection, client_mac, has_failed } = probed;
    let (client, server) = (connection.client, connection.server);
    if client.is_ipv4() != server.is_ipv4() || !local.has_address(server.ip()) {
        return None;
    }
    let end = || inside::check_endpoint(namespace, (local, Role::Server), connection, client_mac);
    let queue = || inside::check_accepts(namespace, server.port()).filter(|_| !connection.is_udp);
    has_failed.then(end).flatten().or_else(queue)
}

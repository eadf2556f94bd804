//! Detects Docker containers whose own routes divert the replies from published ports, usually into a VPN.
//!
//! A test connection from the host can miss this problem, because the container has a direct route to the host. The
//! findings are notes, because a container may deliberately answer only some clients.

use std::net::IpAddr;

use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::{Hop, outside_peers, reply_hop};
use netnode_plan::host::{
    firewall::Bind,
    links::REPLY_TABLE,
    planner::{EgressLink, Local},
    publish::Published,
};
use netnode_runtime::tasks::spawn_blocking;

use super::warning;
use crate::diagnose::{Context, ports};

/// The priority of the suggested routing rule. `wg-quick` takes 75 and 76, just before netnode's own rule. If
/// the suggested rule is still there when `wg-quick` starts again, `wg-quick` takes 68 and 69 instead.
const RULE_PRIORITY: u32 = 70;

/// Returns a note for each container and IP version whose replies don't use the gateway link.
pub(super) async fn examine(context: &Context) -> Vec<Finding> {
    let context = context.clone();
    spawn_blocking(move || find_diverted(&context)).await.unwrap_or_default()
}

fn find_diverted(context: &Context) -> Vec<Finding> {
    let ready = context.ready_endpoints();
    let (clients, sandboxes) = (outside_peers(), context.endpoints.sandboxes());
    let check = |local: &Local, link: &EgressLink, address: IpAddr| {
        // The endpoints of a container share one gateway link.
        let siblings = ready.iter().filter(|it| it.netns == local.netns);
        let mut ports = siblings.flat_map(|it| ports::of_endpoint(context, it, |_| true));
        let port = ports.find(|it| forwards_to(it, address))?;
        let sandbox = sandboxes.find(&local.netns).ok()?;
        let clients = clients.iter().filter(|it| it.address.is_ipv4() == address.is_ipv4());
        let diverted = clients
            .map(|client| {
                reply_hop(&sandbox, port.front.protocol, (address, port.to).into(), client.address)
            })
            .find(|hop| hop.as_ref().is_none_or(|hop| hop.link.name != link.interface))?;
        Some(describe(local, link, address, diverted))
    };
    let mut findings = Vec::new();
    for local in &ready {
        if let Some(link) = local.egress_link.as_ref().filter(|link| !link.exit.is_all()) {
            findings
                .extend(link.usable_addresses().filter_map(|net| check(local, link, net.addr())));
        }
    }
    findings
}

/// Whether the port accepts external clients with the IP version of the container's `address`.
fn forwards_to(port: &Published, address: IpAddr) -> bool {
    match port.front.bind {
        Bind::Address(at) => at.is_ipv4() == address.is_ipv4() && !at.is_loopback(),
        Bind::Link(_) | Bind::Any => true,
    }
}

fn describe(local: &Local, link: &EgressLink, address: IpAddr, hop: Option<Hop>) -> Finding {
    let (name, gateway) = (&local.name, &link.interface);
    let version = if address.is_ipv4() { 4 } else { 6 };
    let problem = hop.map_or_else(
        || "has no route for its replies".to_owned(),
        |hop| format!("routes its replies through {} instead of {gateway}", hop.link.name),
    );
    // A link that carries outbound IPv6 has no IPv6 routes for replies, because new connections could use those routes
    // to bypass the VPN.
    let advice = if link.exit.allows_connections(address) {
        "Recreate its netnode networks without `enable_ipv6`, and then run `netdbctl doctor` again"
            .to_owned()
    } else {
        format!(
            "In the container, run `ip -{version} rule add pref {RULE_PRIORITY} from {address} lookup {REPLY_TABLE}` \
             after its VPN starts, and delete that rule when the VPN stops (`PostUp` and `PreDown` in wg-quick)"
        )
    };
    let what = format!(
        "external IPv{version} clients may not reach the published ports of container {name}, which {problem}. {advice}"
    );
    Finding { container: Some(name.to_string()), ..warning(Cause::Port, what) }
}

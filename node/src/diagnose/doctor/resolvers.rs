//! Detects upstream resolvers that do not respond to containers' DNS queries.

use netnode_api::doctor::{Cause, Finding};

use super::fault;
use crate::dns::Dns;

/// The advice shown for unresponsive resolvers.
pub(crate) const ADVICE: &str = "Check the host's /etc/resolv.conf or the `dns_resolvers` setting, and make sure \
     that firewalls allow port 53";

/// Returns a fault if all upstream resolvers are unresponsive, or a warning if some are. Only resolvers that
/// containers have used are tested.
pub(crate) async fn examine(dns: &Dns) -> Option<Finding> {
    let (all, dead) = dns.dead_upstreams().await;
    let list = dead.iter().map(|at| at.ip().to_string()).collect::<Vec<_>>().join(", ");
    let is_fault = dead.len() >= all.len();
    let effect = if is_fault {
        "external DNS names cannot be resolved because no upstream resolver is responding"
    } else {
        "DNS lookups from containers are slow because some upstream resolvers are not responding"
    };
    let what = format!("{effect} ({list}). {ADVICE}");
    (!dead.is_empty()).then(|| Finding { is_fault, ..fault(Cause::Container, what) })
}

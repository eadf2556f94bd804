//! Upstream resolvers that don't answer the questions of containers.

use netnode_api::doctor::{Cause, Finding};

use super::{fault, warning};
use crate::dns::Dns;

/// What to do about resolvers that don't answer.
pub(crate) const ADVICE: &str = "Check /etc/resolv.conf on the host, or the setting `dns_resolvers`, and that firewalls allow port 53";

/// A fault if no resolver answers, and a note if some don't. Only resolvers that containers have needed are tested.
pub(crate) async fn examine(dns: &Dns) -> Option<Finding> {
    let (all, dead) = dns.dead_upstreams().await;
    let list = dead.iter().map(|at| at.ip().to_string()).collect::<Vec<_>>().join(", ");
    match dead.len() {
        0 => None,
        count if count < all.len() => {
            let what = format!(
                "the upstream resolver {list} doesn't answer, which delays lookups of containers. {ADVICE}"
            );
            Some(warning(Cause::Container, what))
        }
        _ => {
            let what = format!(
                "containers can't resolve outside names, because no upstream resolver answers ({list}). {ADVICE}"
            );
            Some(fault(Cause::Container, what))
        }
    }
}

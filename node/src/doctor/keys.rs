//! Hosts that lack the cluster's key or forge rows, and what keeps an eviction from working.

use netdb::{EvictionsInfo, MemberInfo, NetDb, NodeId, Stopped};
use netnode_api::doctor::{Cause, Finding};

use super::{fault, warning};
use crate::members::{called, in_short, unnamed};

/// Why there is no join token while evictions are split.
pub(crate) const SPLIT: &str = "two sides of a partition evicted different hosts, and nobody can join until both \
    evictions are signed anew: start a host that holds the key, or run `netdbctl authority import` on any";

pub(super) async fn examine(db: &NetDb, members: &[MemberInfo]) -> Result<Vec<Finding>, Stopped> {
    let hosts = |nodes: Vec<NodeId>| {
        let info = |node| members.iter().find(|info| info.member.id == node);
        let name = |node: &NodeId| info(*node).map_or_else(|| unnamed(*node), called);
        (!nodes.is_empty()).then(|| in_short(nodes.iter().map(name)))
    };
    let mut faults = Vec::new();
    if let Some(hosts) = hosts(db.stragglers().await?) {
        faults.push(format!(
            "the cluster's new key was not taken by {hosts}, and the rotation goes on without: run `netdbctl doctor` \
             there, or evict what you don't trust"
        ));
    }
    if let Some(hosts) = hosts(db.forgers().await?) {
        faults.push(format!(
            "forged rows have come from {hosts}, and were refused: somebody else may control it. Evict it by `netdbctl node \
             evict`"
        ));
    }
    if db.are_evictions_split().await? {
        faults.push(SPLIT.to_owned());
    }
    let EvictionsInfo { unconfirmed, authority, other_authority, .. } = db.evictions().await?;
    if let (Some(one), Some(other)) = (authority, other_authority) {
        faults.push(format!(
            "two keys were made to evict nodes with: this node obeys {one}, others {other}. Keep one of them, and \
             run `netdbctl authority trust` with it on the hosts that obey the other; after an eviction they have to join \
             anew"
        ));
    }
    let mut warnings = Vec::new();
    if let Some(hosts) = hosts(unconfirmed) {
        warnings.push(format!(
            "evictions not confirmed yet by {hosts}: evicted nodes may still talk to them"
        ));
    }
    if authority.is_none() && !db.cluster().names_authority() {
        let help = match hosts(db.obeying_any().await?) {
            Some(hosts) => format!(
                "{hosts} obey one. If you made it, `netdbctl authority show` on that host prints the command to run here"
            ),
            None => "run `netdbctl authority create` on one host of the cluster, and the command that it prints on all \
                     others"
                .to_owned(),
        };
        warnings.push(format!("this host obeys no key that evicts hosts: {help}"));
    }
    if let Some(hosts) = hosts(db.not_obeying().await?).filter(|_| other_authority.is_none()) {
        warnings.push(format!("evictions would be ignored by {hosts}: `netdbctl authority show` says what to run there"));
    }
    let faults = faults.into_iter().map(|what| fault(Cause::Keys, what));
    Ok(faults.chain(warnings.into_iter().map(|what| warning(Cause::Keys, what))).collect())
}

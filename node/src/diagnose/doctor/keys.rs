//! Reports hosts that lack the cluster key or forge rows, and conditions that make evictions ineffective.

use netdb::{EvictionsInfo, NodeId, Stopped};
use netnode_api::doctor::{Cause, Finding};

use super::{Inputs, fault, warning};
use crate::cluster::members::{host_list, host_name_in};

/// The message for evictions that were made independently on both sides of a partition. No join token is available
/// until that conflict is resolved.
pub(crate) const SPLIT_EVICTIONS_MESSAGE: &str = "different hosts were evicted on the two sides of a network \
     partition, and no host can join until both evictions are signed again. Start a host that has the \
     authority key, or run `netdbctl authority import` on any host";

pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let (db, members) = (&inputs.context.db, &inputs.members);
    let hosts = |nodes: Vec<NodeId>| {
        (!nodes.is_empty()).then(|| host_list(nodes.iter().map(|it| host_name_in(members, *it))))
    };
    let mut faults = Vec::new();
    if let Some(hosts) = hosts(db.stragglers().await?) {
        faults.push(format!(
            "{hosts} did not accept the new cluster key, and key rotation is continuing anyway. Run `netdbctl \
             doctor` on each affected host. If you no longer trust a host, evict it"
        ));
    }
    if let Some(hosts) = hosts(db.forgers().await?) {
        faults.push(format!(
            "rejected data with forged signatures from {hosts}, which may be compromised. To remove a compromised \
             host, run `netdbctl host evict`"
        ));
    }
    if db.are_evictions_split().await? {
        faults.push(SPLIT_EVICTIONS_MESSAGE.to_owned());
    }
    let EvictionsInfo { unconfirmed, authority, other_authority, .. } = db.evictions().await?;
    if let (Some(one), Some(other)) = (authority, other_authority) {
        faults.push(format!(
            "the cluster has two authority keys: this host trusts {one}, but other hosts trust {other}. Choose one \
             key, and run `netdbctl authority trust` with it on the hosts that trust the other key. If an eviction \
             has already taken place, those hosts must join again"
        ));
    }
    let mut warnings = Vec::new();
    if let Some(hosts) = hosts(unconfirmed) {
        warnings.push(format!(
            "an eviction has not been confirmed yet by {hosts}, which may still accept traffic from the evicted host"
        ));
    }
    if authority.is_none() && !db.cluster().names_authority() {
        let help = match hosts(db.obeying_any().await?) {
            Some(hosts) => format!(
                "An authority key is already trusted by {hosts}. If you created that key, run `netdbctl authority \
                 show` on the host where you created it, then run the printed command on this host"
            ),
            None => "Run `netdbctl authority create` on one host, then run the printed command on all other hosts"
                .to_owned(),
        };
        warnings.push(format!(
            "this host does not trust an authority key, so it ignores evictions. {help}"
        ));
    }
    if let Some(hosts) = hosts(db.not_obeying().await?).filter(|_| other_authority.is_none()) {
        warnings.push(format!(
            "{hosts} would ignore evictions; run `netdbctl authority show`, then run the printed \
             command on each affected host"
        ));
    }
    let faults = faults.into_iter().map(|what| fault(Cause::Keys, what));
    Ok(faults.chain(warnings.into_iter().map(|what| warning(Cause::Keys, what))).collect())
}

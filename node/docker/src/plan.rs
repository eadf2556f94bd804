//! Which networks an engine lacks, and which it has for nothing. Decides only.
//!
//! An engine whose user created a network, or whose containers used it, has a claim: a row with how the engine made it, from
//! which the other engines make theirs. A network that was made for engines goes with the last claim.

use netnode_api::networks::Network;

use crate::{
    engine::{EngineNetwork, Spec},
    networks::{
        LABEL, PROVISIONAL, cluster_name, differences, for_older_engine, is_for_all, repeatable,
        spec_of, with_subnets,
    },
    state::{Stored, StoredNetwork},
};

/// How long a network may be without a claim: the engine that made it has not told its name yet.
const UNCLAIMED_US: u64 = 60_000_000;
/// Networks of netnode's own.
const INGRESS: &str = "ingress";

/// An engine has a network for its user.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Claim {
    /// The cluster's id of the network.
    pub(crate) network: String,
    /// The node beside the engine.
    pub(crate) node: String,
    pub(crate) spec: Spec,
}

/// All that is known.
#[derive(Debug)]
pub(crate) struct Seen<'a> {
    pub(crate) cluster: &'a [Network],
    pub(crate) claims: &'a [Claim],
    pub(crate) engine: &'a [EngineNetwork],
    pub(crate) stored: &'a Stored,
    /// What the engine calls this plugin.
    pub(crate) driver: &'a str,
    /// This node's id.
    pub(crate) own: &'a str,
    pub(crate) now_us: u64,
}

/// Something to do.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Step {
    /// The engine has told the name of its network `id`: the cluster can have it.
    Settle { id: String },
    /// The engine's network was removed while netnode was away.
    Forget { id: String },
    /// This engine's user has the network.
    Claim { network: String, spec: Spec },
    /// The engine lacks it.
    Create { network: String, spec: Spec },
    /// The cluster has it no more, or the engine has it twice.
    Remove { id: String },
    /// No engine has it any more.
    Drop { network: String },
}

/// The next steps. There may be more after them.
pub(crate) fn steps(seen: &Seen<'_>) -> Vec<Step> {
    let mut steps = Vec::new();
    let in_cluster = |id: &str| seen.cluster.iter().any(|network| network.id == id);
    for (id, known) in &seen.stored.networks {
        let Some(there) = seen.engine.iter().find(|there| there.id == *id) else {
            if known.listed {
                steps.push(Step::Forget { id: id.clone() });
            }
            continue;
        };
        match &known.network {
            None => steps.push(Step::Settle { id: id.clone() }),
            Some(network) if !in_cluster(network) => steps.push(Step::Remove { id: id.clone() }),
            Some(_) if is_surplus(seen, known, there) => {
                steps.push(Step::Remove { id: id.clone() });
            }
            Some(network) => {
                let is_own = |claim: &Claim| claim.network == *network && claim.node == seen.own;
                if !known.followed && !seen.claims.iter().any(is_own) {
                    let spec = repeatable(there.spec.clone());
                    steps.push(Step::Claim { network: network.clone(), spec });
                }
            }
        }
    }
    steps.extend(seen.cluster.iter().filter_map(|network| create_or_drop(seen, network)));
    steps
}

/// Whether netnode created this network on the engine just when the user did. Older engines don't lock the name, and then
/// refuse to start containers because it is ambiguous.
fn is_surplus(seen: &Seen<'_>, known: &StoredNetwork, there: &EngineNetwork) -> bool {
    let is_users = |other: &EngineNetwork| {
        let stored = seen.stored.networks.get(&other.id);
        other.spec.name == there.spec.name
            && stored.is_some_and(|stored| !stored.followed && stored.network == known.network)
    };
    known.followed && seen.engine.iter().any(is_users)
}

fn create_or_drop(seen: &Seen<'_>, network: &Network) -> Option<Step> {
    let mut claims = seen.claims.iter().filter(|claim| claim.network == network.id).peekable();
    let for_engines = network.labels.contains_key(LABEL);
    let id = network.id.clone();
    if claims.peek().is_none() && for_engines {
        // Its name and labels are on their way.
        let is_old = network.created_us.saturating_add(UNCLAIMED_US) < seen.now_us;
        return is_old.then_some(Step::Drop { network: id });
    }
    let can_be = is_for_all(network)
        && network.name != INGRESS
        && !network.name.starts_with(PROVISIONAL)
        && !network.conflicts.iter().any(|conflict| conflict.claim.starts_with("the name"));
    if !can_be || seen.stored.removed.contains(&id) {
        return None;
    }
    // An engine may say of a network what the cluster's is not. That is not repeated on others.
    let claim = claims.find(|claim| differences(&claim.spec, network, seen.driver).is_empty());
    let spec = claim.map(|claim| with_subnets(claim.spec.clone(), network, seen.driver));
    let spec = spec.unwrap_or_else(|| spec_of(network, seen.driver));
    let is_older = seen.engine.iter().all(|there| there.spec.enable_v4.is_none());
    let spec = if is_older { for_older_engine(spec) } else { spec };
    let mut known = seen.stored.networks.iter();
    let is_known = known.any(|(id_there, known)| {
        let there = seen.engine.iter().find(|there| there.id == *id_there);
        let is_it = match (&known.network, there) {
            (Some(other), _) => *other == id,
            (None, Some(there)) => cluster_name(&there.spec.name) == network.name,
            // The engine's user is creating one just now, whose name is not known yet.
            (None, None) => true,
        };
        is_it || known.wish.name == network.name
    });
    let is_taken = seen.engine.iter().any(|there| there.spec.name == spec.name);
    (!is_known && !is_taken).then_some(Step::Create { network: id, spec })
}

#[cfg(test)]
mod tests;

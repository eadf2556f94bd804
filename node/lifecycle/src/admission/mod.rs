//! Decides which cluster network a Docker network may join, so that unrelated projects stay apart.

mod recovery;
mod refusal;
mod replacement;
#[cfg(test)]
mod tests;

use alloc::{borrow::ToOwned, collections::BTreeSet, string::String};

use netnode_api::{
    compose::PROJECT_LABEL,
    networks::{CreateNetwork, Network},
};

pub use self::{
    recovery::{belongs_to_others, recover},
    refusal::Refusal,
    replacement::blocking_leftovers,
};
use crate::{
    cluster::Cluster,
    docker::{EngineNetwork, Spec, find_by_subnet, selected_network, wanted_name},
    ids::ClusterId,
    stored::StoredNetwork,
};

/// A Docker network that is not registered yet.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    /// The plugin's record.
    pub known: &'a StoredNetwork,
    /// The configuration, once [`Admission::NeedsSpec`] has asked for it.
    pub spec: Option<&'a Spec>,
    /// The names of the cluster networks that WireGuard devices use.
    pub with_devices: &'a BTreeSet<String>,
    /// The cluster networks that this host's Docker has had and no longer has.
    pub removed: &'a BTreeSet<ClusterId>,
}

/// How to register a Docker network.
#[derive(Clone, Debug, PartialEq)]
pub enum Admission<'a> {
    /// Inspect the network in Docker, and decide again. This is avoided where possible, because Docker's API doesn't
    /// answer while Docker creates the network or starts its containers at boot.
    NeedsSpec,
    /// Link the Docker network to this network.
    Join(&'a Network),
    /// Remove the reservation, and link the Docker network to the network that the request creates or finds.
    Request {
        /// The provisional network that has the subnets.
        reservation: Option<&'a ClusterId>,
        /// The request.
        definition: CreateNetwork,
    },
    /// Remove `old`, which no Docker uses, create `new` for its WireGuard devices, and decide again.
    Replace {
        /// The network with the same name and other settings.
        old: ClusterId,
        /// The request.
        new: CreateNetwork,
    },
}

/// Decides how to register a Docker network.
///
/// # Errors
/// The network must not be used.
pub fn decide<'a>(cluster: &'a Cluster, new: Applicant<'a>) -> Result<Admission<'a>, Refusal> {
    let Applicant { known, spec, with_devices, removed } = new;
    let wanted = spec.map(wanted_name);
    let own_name = known.name().or(wanted.as_deref());
    // A leftover doesn't reserve its subnet. It stays beside the new network, in case an unreachable host uses it.
    let reserving = cluster.networks.iter().filter(|it| {
        own_name == Some(&it.name) || !replacement::is_leftover(cluster, removed, with_devices, it)
    });
    let holder = find_by_subnet(reserving, &known.settings.subnets, own_name);
    let name = match (known.name(), wanted, holder) {
        (Some(name), ..) => name.to_owned(),
        (None, None, _) => return Ok(Admission::NeedsSpec),
        (None, Some(name), Some(holder)) if holder.name != name => {
            return Err(Refusal::SubnetTaken(holder.name.clone()));
        }
        (None, Some(name), _) => name,
    };
    // A network that has a name before Docker lists it is a mirror, was selected by an option, or was recovered.
    if (known.name().is_none() || known.is_listed)
        && let Some(project) = foreign_project(cluster, known, &name)
    {
        let Some(spec) = spec else { return Ok(Admission::NeedsSpec) };
        if !is_meant_for_project(spec) {
            return Err(Refusal::ForeignProject { network: name, project: project.clone() });
        }
    }
    if let Some((old, new)) = replacement::plan(cluster, known, &name)
        && (with_devices.contains(&name) || removed.contains(&old))
    {
        return Ok(Admission::Replace { old, new });
    }
    // Another host may have created the network from the same Compose file. If so, the settings must match.
    let definition = CreateNetwork { name, compare: true, ..known.settings.clone() };
    if let Some(found) = holder.filter(|it| it.name == definition.name) {
        definition.check(found).map_err(Refusal::Differs)?;
        return Ok(Admission::Join(found));
    }
    if known.has_chosen_subnets && cluster.networks.iter().any(|it| it.name == definition.name) {
        return Err(Refusal::OtherSubnet(definition.name));
    }
    Ok(Admission::Request { reservation: known.reservation(), definition })
}

/// Refuses a new network with the subnet of the `holders` if it can't have any of their names, because Docker has them
/// already. This lets the error reach the user before Docker has revealed the name.
///
/// # Errors
/// The subnet is taken.
pub fn check_unnamed(holders: &[&Network], in_docker: &[EngineNetwork]) -> Result<(), Refusal> {
    let is_in_docker = |holder: &&Network| in_docker.iter().any(|it| it.spec.name == holder.name);
    if let Some(holder) = holders.first().filter(|_| holders.iter().all(is_in_docker)) {
        return Err(Refusal::SubnetTaken(holder.name.clone()));
    }
    Ok(())
}

/// The `netdbctl compose` project that owns the network `name`, if this host takes no part in it.
fn foreign_project<'a>(
    cluster: &'a Cluster,
    known: &StoredNetwork,
    name: &str,
) -> Option<&'a String> {
    let named = cluster.networks.iter().filter(|it| it.name == name && !known.has_project());
    let mut foreign = named.filter(|it| !cluster.projects.takes_part(&it.id));
    foreign.find_map(|it| it.labels.get(PROJECT_LABEL))
}

/// Whether the user or the plugin has chosen the project's network, instead of using its name by chance.
fn is_meant_for_project(spec: &Spec) -> bool {
    selected_network(spec).is_some() || spec.labels.contains_key(PROJECT_LABEL)
}

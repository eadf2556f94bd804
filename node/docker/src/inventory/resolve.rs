//! Resolves a name for a container in the order that Docker uses, across Docker's networks and netnode's.
//!
//! 1. An alias from `links:` stands for the service of its target, or else for the target container.
//! 2. The container's own names resolve to the container itself.
//! 3. The first network that has the name answers.

use std::{borrow::Cow, collections::BTreeSet, net::IpAddr};

use super::{Described, Index, described::Attachment};

/// The names that one container sees.
#[derive(Clone, Copy, Debug)]
pub struct Resolver<'a> {
    pub(super) index: &'a Index,
    pub(super) container: &'a Described,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution<'a> {
    /// The addresses of the container itself, or of containers on a network of Docker's own.
    Addresses(Vec<IpAddr>),
    /// The cluster's tables answer for this name.
    Cluster(Cow<'a, str>),
}

impl Resolver<'_> {
    /// Whether all containers that this one can see are described.
    pub fn is_complete(&self) -> bool {
        self.index.missing.as_ref().is_some_and(BTreeSet::is_empty)
            || self.container.networks.iter().all(|on| on.names.is_empty())
    }

    /// The position of an endpoint's network in the lookup order. An unknown endpoint comes last.
    pub fn rank(&self, key: &str) -> usize {
        let is_it = |on: &Attachment| on.endpoint_key.as_deref() == Some(key);
        self.container.networks.iter().position(is_it).unwrap_or(usize::MAX)
    }

    /// Resolves a name in lower case. `has_name` tells whether the network of an endpoint key has a name.
    pub fn resolve<'n>(
        &self,
        name: &'n str,
        has_name: impl Fn(&str, &str) -> bool,
    ) -> Resolution<'n> {
        let link = self.container.links.get(name);
        if link.is_none()
            && let Some(own) = self.own(name)
        {
            return Resolution::Addresses(own.addresses.clone());
        }
        let in_docker = link.map_or(name, String::as_str);
        let in_cluster = link.map_or(Cow::Borrowed(name), |target| self.service_of(target).into());
        let holders = self.index.by_name.get(in_docker).into_iter().flatten();
        let holders: Vec<_> = holders.filter_map(|id| self.index.containers.get(id)).collect();
        for on in self.container.networks.iter().filter(|_| !holders.is_empty()) {
            if on.endpoint_key.as_ref().is_some_and(|key| has_name(key, &in_cluster)) {
                break;
            }
            let found = holders.iter().flat_map(|holder| &holder.networks);
            let found =
                found.filter(|it| it.network_id == on.network_id && it.names.contains(in_docker));
            let addresses: Vec<IpAddr> = found.flat_map(|it| &it.addresses).copied().collect();
            if !addresses.is_empty() {
                return Resolution::Addresses(addresses);
            }
        }
        Resolution::Cluster(in_cluster)
    }

    /// The network on which one of the container's own names resolves: the first one, or the one in `NAME.NETWORK`.
    fn own(&self, name: &str) -> Option<&Attachment> {
        let Described { own_names, networks, .. } = self.container;
        let mut named =
            networks.iter().filter(|on| on.endpoint_key.is_some() || !on.names.is_empty());
        if own_names.contains(name) {
            return named.next();
        }
        named.find(|on| {
            let short = name.strip_suffix(&on.network_name).and_then(|rest| rest.strip_suffix('.'));
            short.is_some_and(|short| own_names.contains(short))
        })
    }

    /// The cluster's name for the target of a link.
    fn service_of(&self, target: &str) -> String {
        let found = self.index.containers.values().find(|container| container.name == target);
        found.and_then(|found| found.service.as_deref()).unwrap_or(target).to_ascii_lowercase()
    }
}

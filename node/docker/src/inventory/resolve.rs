//! Resolves a name for a container in the order that Docker uses, across Docker's networks and netnode's.
//!
//! 1. An alias from `links:` stands for the service of its target, or else for the target container.
//! 2. The container's own names resolve to the container itself.
//! 3. The first network that has the name answers.

use std::{borrow::Cow, net::IpAddr};

use netnode_api::values::names::strip_domain;

use super::{Index, LocalContainer};
use crate::{DnsSettings, discovery::Attachment};

/// Resolves names from the perspective of one container.
#[derive(Clone, Copy, Debug)]
pub struct Resolver<'a> {
    pub(super) index: &'a Index,
    pub(super) container: &'a LocalContainer,
    /// Whether other projects' containers on Docker's networks are ignored.
    pub(super) is_project_only: bool,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Resolution<'a> {
    /// The addresses of the container itself, or of containers on a network that Docker manages.
    Addresses(Vec<IpAddr>),
    /// The caller must look this name up in the cluster's tables.
    Cluster(Cow<'a, str>),
}

impl<'a> Resolver<'a> {
    /// The container's name.
    pub fn name(&self) -> &'a str {
        &self.container.name
    }

    /// Whether the container was created under release 0.4.0 or earlier. It keeps the DNS answers of those releases until
    /// it is recreated.
    pub fn predates_upgrade(&self) -> bool {
        !self.container.prefers_project
    }

    /// Returns a resolver that ignores the containers of other projects on Docker's networks.
    #[must_use]
    pub fn within_project(self) -> Self {
        Self { is_project_only: true, ..self }
    }

    /// The service that a lower-case name stands for in this container's project: the service of a running or stopped
    /// container that has the name on one of this container's networks, or else a service of a placed project. The name
    /// may end with one of those networks.
    pub fn project_service(&self, name: &str) -> Option<&'a str> {
        let LocalContainer { project, networks, links, .. } = self.container;
        let (index, project) = (self.index, project.as_deref()?);
        let plain = networks.iter().map(|Attachment { network_name: network, .. }| {
            (strip_domain(name, network).unwrap_or(name), network)
        });
        let mut plain = plain.filter(|(name, _)| !links.contains_key(*name));
        let local = plain.clone().find_map(|(name, network)| {
            let ids = index.by_project.named(project, name);
            let mut named = ids.filter_map(|id| index.containers.get(id));
            named.find(|it| it.project_names.get(name).is_some_and(|on| on.contains(network)))
        });
        match local {
            Some(container) => container.service.as_deref(),
            None => plain.find_map(|(name, _)| index.placed.get(project, name)),
        }
    }

    /// The names of the project's containers on this host, and of its services if it is placed.
    pub fn project_names(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let Index { by_project, placed, .. } = self.index;
        let project = self.container.project.as_deref();
        project.into_iter().flat_map(move |it| by_project.names(it).chain(placed.names(it)))
    }

    /// Whether the inventory includes every container that is visible to this container.
    pub fn is_complete(&self) -> bool {
        self.index.is_complete() || !self.sees_dockers_names()
    }

    /// Whether the container is on a Docker-managed network that has DNS names.
    pub fn sees_dockers_names(&self) -> bool {
        self.container.networks.iter().any(|on| !on.names.is_empty())
    }

    /// The container's upstream resolvers, or `None` if an earlier release saved its inventory entry.
    pub fn dns_settings(&self) -> Option<&DnsSettings> {
        self.container.dns.as_ref()
    }

    /// The name of the container's Compose project in the cluster.
    pub fn project(&self) -> Option<&'a str> {
        self.container.host_project.as_deref().or(self.container.project.as_deref())
    }

    /// The position of an endpoint's network in the lookup order. An unknown endpoint comes last.
    pub fn rank(&self, key: &str) -> usize {
        let is_it = |on: &Attachment| on.endpoint_key.as_deref() == Some(key);
        self.container.networks.iter().position(is_it).unwrap_or(usize::MAX)
    }

    /// Resolves a lower-case name. `has_name(key, name)` returns whether `name` exists on the network of
    /// endpoint `key`.
    pub fn resolve<'n>(
        &self,
        name: &'n str,
        has_name: impl Fn(&str, &str) -> bool,
    ) -> Resolution<'n> {
        let (short, network) = self.split(name);
        let link = self.container.links.get(short);
        if link.is_none() && self.container.own_names.contains(short) {
            let has_names = |on: &&Attachment| on.endpoint_key.is_some() || !on.names.is_empty();
            if let Some(own) = network.or_else(|| self.container.networks.iter().find(has_names)) {
                return Resolution::Addresses(own.addresses.clone());
            }
        }
        if let Some(network) = network {
            // The query has the form `NAME.NETWORK`. If `NAME` is a `links:` alias, replace it with its target only if
            // netnode manages that network. Docker's resolver handles the aliases on Docker's own networks.
            let target = link.filter(|_| network.endpoint_key.is_some());
            let target = target
                .map(|it| format!("{}.{}", self.link_target_name(short, it), network.network_name));
            return Resolution::Cluster(target.map_or(name.into(), Cow::Owned));
        }
        let in_docker = link.map_or(name, String::as_str);
        let in_cluster =
            link.map_or(Cow::Borrowed(name), |target| self.link_target_name(name, target).into());
        let holders = self.index.by_name.get(in_docker).into_iter().flatten();
        let mut holders: Vec<_> = holders.filter_map(|id| self.index.containers.get(id)).collect();
        if self.is_project_only && link.is_none() {
            holders.retain(|it| it.project == self.container.project);
        }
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

    /// Whether Docker's resolver would answer a lower-case name with a copy of a service on one of netnode's networks.
    /// Such a query must not be forwarded, even if no host has the name at present.
    pub fn is_withheld(&self, name: &str) -> bool {
        self.copies().any(|(copy, on)| {
            copy.withheld_names.contains(strip_domain(name, &on.network_name).unwrap_or(name))
        })
    }

    /// Whether Docker's resolver would answer any name with another container that is a copy.
    pub fn sees_copy(&self) -> bool {
        self.copies().any(|(copy, _)| copy.name != self.container.name)
    }

    /// The local copies, each once for every netnode network that it shares with this container.
    fn copies(&self) -> impl Iterator<Item = (&'a LocalContainer, &'a Attachment)> + use<'a> {
        let Self { index, container, .. } = *self;
        let copies = index.copies.iter().filter_map(|id| index.containers.get(id));
        copies.flat_map(|copy| {
            let own = container.networks.iter().filter(|it| it.endpoint_key.is_some());
            let shared =
                own.filter(|on| copy.networks.iter().any(|it| it.network_id == on.network_id));
            shared.map(|on| (&**copy, on))
        })
    }

    /// Finds a container that has this lower-case name, and shares only Docker-managed networks with this container.
    /// Returns the names of that container and of the network.
    pub fn find_on_docker_networks(&self, name: &str) -> Option<(String, String)> {
        let own = &self.container.networks;
        self.index.containers.values().find_map(|other| {
            let is_shared = |on: &&Attachment| own.iter().any(|it| it.network_id == on.network_id);
            let mut shared = other.networks.iter().filter(is_shared);
            let on = shared.clone().find(|on| on.names.contains(name))?;
            let found = (other.name.clone(), on.network_name.clone());
            shared.all(|on| on.endpoint_key.is_none()).then_some(found)
        })
    }

    /// Splits a query for `NAME.NETWORK` into `NAME` and the container's attachment to `NETWORK`, if `NAME` is one of
    /// the container's own names or `links:` aliases. Returns any other name unchanged.
    fn split<'n>(&self, name: &'n str) -> (&'n str, Option<&Attachment>) {
        let LocalContainer { own_names, links, networks, .. } = self.container;
        let split = networks.iter().find_map(|on| {
            let short = strip_domain(name, &on.network_name)?;
            (own_names.contains(short) || links.contains_key(short)).then_some((short, Some(on)))
        });
        split.unwrap_or((name, None))
    }

    /// The name to look up in the cluster for the target of a `links:` alias.
    fn link_target_name(&self, alias: &str, target: &str) -> String {
        // Compose adds aliases for each replica, such as `web-1` and `shop-web-1`. These must resolve to that replica,
        // not to its service.
        if target.ends_with(alias) && alias.ends_with(|last: char| last.is_ascii_digit()) {
            return target.to_owned();
        }
        let found = self.index.containers.values().find(|container| container.name == target);
        found.and_then(|found| found.service.as_deref()).unwrap_or(target).to_ascii_lowercase()
    }
}

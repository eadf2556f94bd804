//! A model of the daemon's endpoints, and of the rows from which other hosts learn of them: the endpoints' own rows, the
//! attachments to gossip scopes, the address ranges, and the persistent lists.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netdb_gossip_core::time::Time;
use netnode_lifecycle::docker::{MANAGED_LABEL, PROVISIONAL_PREFIX};
use netnode_plan::records::{ENDPOINTS, NetworkId};

use super::{
    daemon::parse,
    docker::Project,
    lab::{Done, Lab, SCOPE, refused},
};
use crate::{broken::Outcome, world::Table};

/// The table of address ranges. The key is `NETWORK/HOST`.
pub(super) const RANGES: &str = "ranges";
/// The tables in which each host has one row, which lists networks.
pub(super) const HOST_ONLY: &str = "host-only";
pub(super) const OUTSIDE_DOCKER: &str = "outside-docker";
/// How long a host stays in the scope of a network after its last endpoint. It is shortened like the store's timers.
pub(super) const LEAVE_DELAY: Duration = Duration::from_secs(5);
const GRANT_TIME: Duration = Duration::from_millis(20);

/// The state that a daemon loses when it stops.
#[derive(Default)]
pub(super) struct Published {
    /// The networks for which the daemon has written an endpoint's row.
    rows: BTreeSet<NetworkId>,
    /// The scopes that the daemon has joined, each with the last time at which it had an endpoint there.
    scopes: BTreeMap<NetworkId, Time>,
}

impl Lab<'_> {
    /// The networks on which a host has endpoints, apart from the host's own.
    pub(super) fn used_networks(&self, host: usize) -> BTreeSet<NetworkId> {
        let machine = &self.hosts[host];
        let of_docker = machine.docker.containers.values().filter_map(|it| it.endpoint);
        of_docker.chain(machine.files.outside_docker).collect()
    }

    /// `netdbctl endpoint attach`, for a namespace that lasts until the next reboot.
    pub(super) fn attach_outside_docker(&mut self, host: usize) -> Done {
        let Some(network) = self.replica(host).find(&Project::Blog.network()).cloned() else {
            return refused("there is no such network");
        };
        if self.hosts[host].files.outside_docker.is_some() {
            return refused("the endpoint exists");
        }
        let id = parse(&network.id)?;
        self.allocate_address(host, id)?;
        self.hosts[host].files.outside_docker = Some(id);
        self.history.removals.attached(host, id, self.world.now());
        Ok(())
    }

    /// Fails unless the host has an address range, or gets one.
    pub(super) fn allocate_address(&mut self, host: usize, network: NetworkId) -> Done {
        if !self.has_range(host, network) {
            self.request_range(host, network)?;
            self.world.run_for(GRANT_TIME)?;
        }
        if !self.has_range(host, network) {
            return refused("the host has no address range");
        }
        if self.replica(host).tables.catalog().get(network).is_none() {
            return refused("the network was removed");
        }
        Ok(())
    }

    /// A host asks for a range as soon as it learns of a network.
    pub(super) fn request_ranges(&mut self, host: usize) -> Done {
        for network in &self.replica(host).cluster.networks {
            let id = parse(&network.id)?;
            if !network.name.starts_with(PROVISIONAL_PREFIX) && !self.has_range(host, id) {
                self.request_range(host, id)?;
            }
        }
        Ok(())
    }

    /// The creator owns the whole subnet at first. Any other host needs a holder, which writes the row.
    fn request_range(&mut self, host: usize, network: NetworkId) -> Outcome {
        let is_creator = self.replica(host).created_here.contains(&*network.to_string());
        let mut holders = self.world.running();
        holders.retain(|it| self.is_in_reach(host, *it) && self.has_range(*it, network));
        let Some(writer) = is_creator.then_some(host).or(holders.first().copied()) else {
            return Ok(());
        };
        if self.replica(writer).ranges.contains(&(network, host)) {
            return Ok(());
        }
        self.write_at_once(
            writer,
            &Table::cluster(SCOPE, RANGES),
            &format!("{network}/{host}"),
            Some(""),
        )
    }

    fn has_range(&mut self, host: usize, network: NetworkId) -> bool {
        self.replica(host).ranges.contains(&(network, host))
    }

    /// Takes over the scopes of the previous run, and leaves those without endpoints at once.
    pub(super) fn restore_endpoints(&mut self, host: usize) -> Outcome {
        let scopes = self.world.node(host).map_or_default(netdb_core::node::Node::networks);
        let scopes = scopes.iter().filter_map(|it| Some((it.name.as_str().parse().ok()?, Time(0))));
        self.hosts[host].published = Published { scopes: scopes.collect(), ..Published::default() };
        self.publish_endpoints(host)?;
        let scopes: Vec<_> =
            self.hosts[host].published.scopes.keys().map(ToString::to_string).collect();
        scopes.iter().try_for_each(|it| self.world.mark_complete(host, it))?;
        self.advertise_uses(host)
    }

    /// Makes the host's scopes and endpoint rows follow its endpoints.
    pub(super) fn publish_endpoints(&mut self, host: usize) -> Outcome {
        let (used, now) = (self.used_networks(host), self.world.now());
        for network in used.iter().copied().chain(self.accessed_network(host)) {
            if self.hosts[host].published.scopes.insert(network, now).is_none() {
                self.world.attach(host, &network.to_string())?;
            }
        }
        let before = std::mem::replace(&mut self.hosts[host].published.rows, used.clone());
        for network in before.symmetric_difference(&used) {
            let value = used.contains(network).then_some("");
            self.write_at_once(host, &Table::owner(SCOPE, ENDPOINTS), &network.to_string(), value)?;
        }
        for (network, used_at) in self.hosts[host].published.scopes.clone() {
            if used_at == Time(0) || now.since(used_at) >= LEAVE_DELAY {
                self.hosts[host].published.scopes.remove(&network);
                self.world.detach(host, &network.to_string())?;
            }
        }
        Ok(())
    }

    /// Rewrites the host's persistent lists if they differ from its endpoints.
    pub(super) fn advertise_uses(&mut self, host: usize) -> Outcome {
        let (replica, used) = (self.replica(host), self.used_networks(host));
        let is_of_docker = |id: &NetworkId| {
            let listed = replica.tables.catalog().get(*id);
            listed.is_some_and(|it| it.record.options.labels.contains_key(MANAGED_LABEL))
        };
        for (table, wanted) in [
            (HOST_ONLY, self.accessed_network(host).filter(|it| !used.contains(it))),
            (OUTSIDE_DOCKER, self.hosts[host].files.outside_docker.filter(is_of_docker)),
        ] {
            if replica.lists.get(&(table, host)).copied() != wanted {
                let value = wanted.map(|it| it.to_string());
                self.write_at_once(
                    host,
                    &Table::cluster(SCOPE, table),
                    &host.to_string(),
                    value.as_deref(),
                )?;
            }
        }
        Ok(())
    }

    /// The network to which the setting `host_access` attaches the host itself.
    fn accessed_network(&mut self, host: usize) -> Option<NetworkId> {
        let id = self.replica(host).find(&Project::Blog.network())?.id.parse().ok()?;
        (self.hosts[host].has_host_access && self.has_range(host, id)).then_some(id)
    }
}

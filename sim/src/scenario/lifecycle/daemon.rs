//! A model of the control API's operations on networks.

use netnode_api::{
    compose::HostRow,
    networks::{CreateNetwork, Network},
};
use netnode_lifecycle::docker::PROVISIONAL_PREFIX;
use netnode_plan::records::{Driver, NETWORKS, NetworkId, NetworkOptions, NetworkRecord, Subnet};

use super::lab::{Done, Halt, Lab, refused};
use crate::records::written;

/// The program that asks the daemon to remove a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remover {
    Docker,
    User,
}

pub(super) fn parse<T: std::str::FromStr>(text: &str) -> Done<T> {
    text.parse().or_else(|_| refused(&format!("{text} is invalid")))
}

impl Lab<'_> {
    pub(super) fn create_network(&mut self, host: usize, wanted: &CreateNetwork) -> Done<Network> {
        if let Some(found) = self.replica(host).find(&wanted.name) {
            wanted.check(found).map_err(|problem| Halt::Refused(problem.message))?;
            return Ok(found.clone());
        }
        let [high, low] = self.next_number().to_be_bytes();
        let mut id = NetworkId([0xaa; 16]);
        id.0[..2].copy_from_slice(&[high, low]);
        let subnet =
            wanted.subnets.first().cloned().unwrap_or_else(|| format!("10.{high}.{low}.0/24"));
        let labels = wanted.labels.clone();
        let record = NetworkRecord {
            name: self.world.name(&wanted.name)?,
            driver: Driver::Overlay,
            subnets: vec![Subnet::of(parse(&subnet)?)],
            options: NetworkOptions {
                labels,
                vni: Some(u32::from_be_bytes([0, 16, high, low])),
                ..NetworkOptions::default()
            },
            created_us: self.now_us(host),
        };
        self.history.creating(host, id, &wanted.name);
        self.write(host, NETWORKS, &id.to_string(), Some(&written(&record)))?;
        let created = self.replica(host).cluster.network(&id.to_string().as_str().into()).cloned();
        created.map_or_else(|| refused("the network was removed at once"), Ok)
    }

    /// Does nothing if the network is gone.
    pub(super) fn remove_network(&mut self, host: usize, network: &str, remover: Remover) -> Done {
        let (id, replica) = (parse(network)?, self.replica(host));
        let Some(name) = replica.tables.catalog().get(id).map(|it| it.record.name.clone()) else {
            return Ok(());
        };
        let is_provisional = name.as_str().starts_with(PROVISIONAL_PREFIX);
        self.check_unused(host, id, remover == Remover::Docker && !is_provisional)?;
        self.history.removing(id);
        self.write(host, NETWORKS, network, None)?;
        if remover == Remover::User {
            self.remove_rules_of(host, &replica, (id, &name))?;
        }
        Ok(())
    }

    /// The daemon refuses to remove a network that has endpoints. It also refuses Docker if a host doesn't respond, unless
    /// that host has failed and has no address ranges in the network. A host gets its ranges as soon as it learns of the
    /// network.
    fn check_unused(&mut self, host: usize, id: NetworkId, is_automatic: bool) -> Done {
        for other in 0..self.hosts.len() {
            let is_reachable =
                self.world.is_running(other) && self.world.fabric.cuts.passes(host, other);
            let has_endpoint = self.hosts[other].docker.has_endpoint_on(id);
            if has_endpoint && is_reachable {
                return refused("the network has endpoints");
            }
            let is_doubtful = if self.seems_alive(host, other) {
                !is_reachable
            } else {
                self.history.has_known(other, id)
            };
            if is_automatic && is_doubtful {
                return refused("the network may have endpoints on an unreachable host");
            }
            if has_endpoint {
                self.history.removed_unknowingly(id);
            }
        }
        Ok(())
    }

    /// Stores or erases a row about the host `of`.
    pub(super) fn set_row<T: HostRow>(
        &mut self,
        host: usize,
        of: &str,
        row: &T,
        exists: bool,
    ) -> Done {
        let value = serde_json::to_string(row).ok().filter(|_| exists);
        self.world.note(format_args!("row       n{host} of n{of} {value:?}"));
        self.write(host, T::TABLE, &format!("{}/{of}", row.subject()), value.as_deref())
    }
}

//! A model of the control API's operations on networks.

use netnode_api::{
    compose::HostRow,
    networks::{CreateNetwork, Network, RemovalIntent, RemoveNetwork},
};
use netnode_lifecycle::cluster::KEPT_TABLE;
use netnode_plan::records::{Driver, NETWORKS, NetworkId, NetworkOptions, NetworkRecord, Subnet};

use super::lab::{Done, Halt, Lab, refused};
use crate::records::written;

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
    pub(super) fn remove_network(
        &mut self,
        host: usize,
        network: &str,
        intent: RemovalIntent,
    ) -> Done {
        let Some(found) = self.replica(host).cluster.network(&network.into()).cloned() else {
            return Ok(());
        };
        self.approve_removal(host, &found, RemoveNetwork { intent, ..RemoveNetwork::default() })?;
        let (id, name, replica) =
            (parse(network)?, self.world.name(&found.name)?, self.replica(host));
        self.write(host, NETWORKS, network, None)?;
        if replica.cluster.kept.contains(network) {
            self.write(host, KEPT_TABLE, network, None)?;
        }
        if intent == RemovalIntent::Requested {
            self.remove_rules_of(host, &replica, (id, &name))?;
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

//! Leaves a port of a service to Docker on this host while Docker publishes it for a container of that service.
//!
//! This happens when a Compose file has a port in both `ports:` and `netnode.publish`, and while the hosts change from one
//! to the other. If netnode held the port, the container could not start. Containers of other services still can't take it.

use std::{collections::BTreeSet, sync::Arc};

use netnode_docker::{DockerPort, Inventory, PortOwner, listed_as};
use netnode_plan::{host::publish::Published, records::ServiceRecord, tables::services::Services};
use tokio::sync::{mpsc, oneshot, watch};

use super::Endpoints;
use crate::planning::Command;

impl Endpoints {
    /// Follows Docker's ports in the background, until the node stops.
    pub(crate) fn leave_ports_to_docker(&self, inventory: Inventory) {
        let services = self.networks.tables().services.clone();
        tokio::spawn(follow(inventory, services, self.commands.downgrade()));
    }
}

async fn follow(
    inventory: Inventory,
    mut services: watch::Receiver<Arc<Services>>,
    planning: mpsc::WeakSender<Command>,
) -> Option<()> {
    let (mut versions, mut left) = (inventory.ports_version(), BTreeSet::new());
    loop {
        let version = *versions.borrow_and_update();
        let (of_docker, all) = (inventory.read().ports(), services.borrow_and_update().clone());
        let ports = shared_ports(&of_docker, &all);
        if ports != left {
            left.clone_from(&ports);
            let (released, done) = oneshot::channel();
            planning.upgrade()?.send(Command::DockerPorts { ports, released }).await.ok()?;
            done.await.ok()?;
        }
        inventory.set_released(version);
        tokio::select! {
            changed = versions.changed() => changed.ok()?,
            changed = services.changed(), if !of_docker.is_empty() => changed.ok()?,
        }
    }
}

/// The ports of services that Docker publishes for their own containers.
fn shared_ports(of_docker: &[DockerPort], services: &Services) -> BTreeSet<Published> {
    let records = || services.iter().map(|(_, listed)| &listed.record);
    let mut shared = BTreeSet::new();
    for record in records().filter(|record| !of_docker.is_empty() && !record.ports.is_empty()) {
        for DockerPort { port, owner } in of_docker {
            let same = record.ports.iter().map(|own| Published::from(*own));
            let same = same.filter(|own| own.front.protocol.to_string() == port.protocol);
            shared.extend(same.filter_map(|own| own.single(port.published)).filter(
                |own| match owner {
                    PortOwner::Service(service) => service == name_of(record),
                    // The container is unknown. It has the mapping of the service, and is on one of its networks.
                    PortOwner::Network(network) => {
                        let is_there = |other: &ServiceRecord| {
                            name_of(other) == name_of(record)
                                && other.network.to_string() == *network
                        };
                        own.to == port.target && records().any(is_there)
                    }
                },
            ));
        }
    }
    shared
}

fn name_of(record: &ServiceRecord) -> &str {
    listed_as(record.name.as_str(), &record.labels)
}

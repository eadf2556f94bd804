//! Releases a service's port on this host while Docker publishes the same port for one of the service's
//! containers. Otherwise, that container could not start. Containers of other services still cannot take the
//! port.
//!
//! This happens when a Compose file lists a port in both `ports:` and `netnode.publish`, or while hosts
//! migrate between the two.

use std::sync::Arc;

use netnode_docker::{DockerPort, Inventory, listed_as};
use netnode_plan::{host::publish::Published, tables::services::Services};
use tokio::sync::{mpsc, oneshot, watch};

use crate::dataplane::planning::{Command, ports::DockerPorts};

pub(super) async fn follow(
    inventory: Inventory,
    mut services: watch::Receiver<Arc<Services>>,
    planning: mpsc::WeakSender<Command>,
    last_sent: &mut DockerPorts,
) -> Option<()> {
    let mut versions = inventory.ports_version();
    loop {
        let version = *versions.borrow_and_update();
        let (docker_ports, all) = (inventory.read().ports(), services.borrow_and_update().clone());
        let ports = shared_ports(&docker_ports, &all);
        if ports != *last_sent {
            last_sent.clone_from(&ports);
            let (released, done) = oneshot::channel();
            planning.upgrade()?.send(Command::DockerPorts { ports, released }).await.ok()?;
            done.await.ok()?;
        }
        inventory.set_released(version);
        tokio::select! {
            changed = versions.changed() => changed.ok()?,
            changed = services.changed(), if !docker_ports.is_empty() => changed.ok()?,
        }
    }
}

/// Returns the service ports that Docker also publishes, or may publish, for a container of the same service.
fn shared_ports(docker_ports: &[DockerPort], services: &Services) -> DockerPorts {
    let mut shared = DockerPorts::default();
    let records = services.iter().map(|(_, listed)| &listed.record);
    for record in records.filter(|record| !docker_ports.is_empty() && !record.ports.is_empty()) {
        let name = listed_as(record.name.as_str(), &record.labels);
        for DockerPort { port, .. } in docker_ports.iter().filter(|it| it.service == name) {
            let own = record.ports.iter().map(|own| Published::from(*own));
            let Some(port) = port else {
                shared.possible.extend(own);
                continue;
            };
            let own = own.filter(|own| own.front.protocol.to_string() == port.protocol);
            shared.published.extend(own.filter_map(|own| own.single(port.published)));
        }
    }
    shared
}

//! Records which pinned addresses this host's containers are configured with. While this host is away, other hosts
//! answer for a service's names only with such addresses.

use std::slice;

use netnode_api::compose::{HostRow, Pin, PinUse};

use super::pins::{Requester, kind_of};
use crate::{engine::ContainerSummary, env::Env, error::Result, labels::names::compose_project};

/// Updates this host's rows. `containers` includes the stopped ones.
pub(crate) async fn record(env: &Env, containers: &[ContainerSummary]) -> Result<()> {
    let (projects, own) = (env.node.projects().await?, &env.local_node().await?.id);
    let stored = || projects.pin_uses.iter().filter(|it| it.is_self).map(|it| &it.record);
    for used in projects.own_pins().filter_map(|pin| use_of(pin, containers)) {
        if !stored().any(|it| *it == used) {
            env.node.store(own, &used).await?;
        }
    }
    for outdated in stored().filter(|it| projects.own_pins().all(|pin| pin.subject() != it.pin)) {
        env.node.erase(own, outdated).await?;
    }
    Ok(())
}

/// Records the pins of a container before it starts, because this host may be cut off before the next review. That review
/// repeats a write that fails.
pub(crate) async fn record_starting(env: &Env, container: &ContainerSummary) -> Result<()> {
    if compose_project(&container.labels).is_none() {
        return Ok(());
    }
    let (projects, own) = (env.node.projects().await?, &env.local_node().await?.id);
    for pin in projects.own_pins() {
        // A replica lacks the addresses, and must not replace the row of the service's first container.
        let used = use_of(pin, slice::from_ref(container));
        if let Some(used) = used.filter(|it| it.addresses == pin.addresses())
            && !projects.pin_uses.iter().any(|it| it.is_self && it.record == used)
        {
            env.node.store(own, &used).await?;
        }
    }
    Ok(())
}

/// Returns `None` if the service has no container, so that the row outlasts `docker compose down`.
fn use_of(pin: &Pin, containers: &[ContainerSummary]) -> Option<PinUse> {
    let own = || containers.iter().filter(|it| kind_of(it, pin) == Requester::Service);
    own().next()?;
    let mut addresses = pin.addresses();
    addresses.retain(|address| {
        own().flat_map(|it| it.network_settings.networks.values()).any(|it| it.asks_for(*address))
    });
    Some(PinUse { pin: pin.subject(), addresses })
}

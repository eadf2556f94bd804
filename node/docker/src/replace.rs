//! Replaces a cluster network when its Compose project is started again with other settings, if only WireGuard devices
//! have kept the network alive. The new network takes over the devices and the subnets, so that the devices'
//! configuration files keep working.

use netnode_api::networks::{CreateNetwork, Network, REPLACES_LABEL};

use crate::{
    env::Env,
    error::Result,
    follow::{claims, prepare_removal},
    networks::MANAGED_LABEL,
};

/// Before a Docker network is registered, replaces the cluster network with the same name if its settings differ
/// and only WireGuard devices still use it.
pub(crate) async fn if_only_devices_remain(
    env: &Env,
    name: &str,
    definition: &CreateNetwork,
) -> Result<()> {
    let mut kept = env.node.networks().await?;
    kept.retain(|it| it.labels.contains_key(MANAGED_LABEL) && differs(definition, it));
    let Some(old) = kept.into_iter().find(|it| it.name == name) else { return Ok(()) };
    if env.node.devices().await?.iter().all(|it| it.network != name)
        || claims(env).await?.iter().any(|claim| claim.network == old.id)
        || !prepare_removal(env, &old.id).await?
    {
        return Ok(());
    }
    let mut new = CreateNetwork { name: name.to_owned(), compare: true, ..definition.clone() };
    new.labels.insert(
        REPLACES_LABEL.to_owned(),
        old.labels.get(REPLACES_LABEL).unwrap_or(&old.id).clone(),
    );
    if new.subnets.is_empty() {
        let subnets = old.prefixes().filter(|it| new.ipv6 || it.addr().is_ipv4());
        new.subnets = subnets.map(|it| it.to_string()).collect();
    }
    env.node.remove_replaced_network(&old.id).await?;
    env.node.create_network(&new).await?;
    Ok(())
}

/// Whether `definition` adds, changes or removes a setting of the existing cluster network. Omitted settings don't
/// count as removed if the definition selects that network explicitly by name.
fn differs(definition: &CreateNetwork, network: &Network) -> bool {
    definition.check(network).is_err()
        || (definition.name.is_empty() && definition.omits_settings_of(network))
}

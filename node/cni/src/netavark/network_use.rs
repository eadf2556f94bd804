//! Keeps Docker hosts from removing a cluster network that Podman has on this host.
//!
//! Podman doesn't tell a plugin when it removes a network, so a claim lasts as long as the cluster network.

use netnode_api::{
    client::{Client, ClientError},
    networks::{DOCKER_LABEL, Network, PODMAN_CLAIMS_TABLE},
    rows::{Lifetime, RowQuery},
};

/// The gossip scope that every node replicates.
const CLUSTER_SCOPE: &str = "_cluster";

/// Records in a cluster table that this host's Podman uses a network that Docker created, so that Docker hosts don't
/// remove it. Also deletes this host's records for networks that no longer exist.
pub(super) async fn claim(client: &Client, network: &Network) -> Result<(), ClientError> {
    if !network.labels.contains_key(DOCKER_LABEL) {
        return Ok(());
    }
    let node = client.status().await?.node;
    let own = format!("/{node}");
    let query = RowQuery {
        network: Some(CLUSTER_SCOPE.to_owned()),
        table: Some(PODMAN_CLAIMS_TABLE.to_owned()),
        lifetime: Some(Lifetime::Cluster),
        ..RowQuery::default()
    };
    let rows = client.rows(&query).await?.collect().await?;
    let claimed: Vec<_> =
        rows.iter().filter_map(|row| row.key.as_text()?.strip_suffix(&own)).collect();
    if claimed.contains(&network.id.as_str()) {
        return Ok(());
    }
    let all = client.networks().await?;
    let stale = claimed.into_iter().filter(|id| all.iter().all(|other| other.id != *id));
    for (id, is_claimed) in stale.map(|id| (id, false)).chain([(network.id.as_str(), true)]) {
        client.set_host_row(PODMAN_CLAIMS_TABLE, id, &node, is_claimed.then(Vec::new)).await?;
    }
    Ok(())
}

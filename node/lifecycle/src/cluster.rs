//! One host's view of the cluster's networks and of the hosts that use them.

use alloc::{collections::BTreeSet, vec::Vec};

use netnode_api::{
    compose::Projects,
    networks::{Network, PODMAN_CLAIMS_TABLE},
};

use crate::{
    docker::Spec,
    ids::{ClusterId, HostId},
};

/// The protocol version of release 0.5.0.
pub const PROTOCOL_0_5: u8 = 6;
/// The cluster table of [`Claim`]s. The key is `NETWORK/NODE`, and the value is the network's Docker configuration on
/// that node.
pub const CLAIMS_TABLE: &str = "docker-networks";
/// The cluster table of the networks that `netdbctl network keep` has marked. The key is the network's ID in hexadecimal,
/// and the value is empty.
pub const KEPT_TABLE: &str = "docker-kept-networks";
/// The cluster tables that record who needs a network. Each key begins with the network's ID.
pub const USE_TABLES: [&str; 3] = [CLAIMS_TABLE, PODMAN_CLAIMS_TABLE, KEPT_TABLE];

/// A record that a host's Docker uses a cluster network, because its user created the network or a container joined it.
#[derive(Clone, Debug, PartialEq)]
pub struct Claim {
    /// The network.
    pub network: ClusterId,
    /// The host.
    pub host: HostId,
    /// The configuration that other hosts copy.
    pub spec: Spec,
}

/// The cluster's part of a snapshot.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// This host.
    pub own: HostId,
    /// Whether this host has synchronised with the hosts that it can reach since it started.
    pub is_synced: bool,
    /// All networks.
    pub networks: Vec<Network>,
    /// The claims of all hosts, including hosts that are switched off.
    pub claims: Vec<Claim>,
    /// The claims of hosts that have left the cluster or expired.
    pub departed_claims: Vec<Claim>,
    /// The networks that Podman has, each with its host.
    pub on_podman: BTreeSet<(ClusterId, HostId)>,
    /// The networks that have a row in [`KEPT_TABLE`]. Some of them may no longer exist.
    pub kept: BTreeSet<ClusterId>,
    /// The projects of `netdbctl compose`.
    pub projects: Projects,
}

impl Cluster {
    /// Looks up a network.
    pub fn network(&self, id: &ClusterId) -> Option<&Network> {
        self.networks.iter().find(|it| *id == it.id)
    }

    /// The claims for a network.
    pub fn claims_of<'a>(&'a self, network: &'a str) -> impl Iterator<Item = &'a Claim> {
        self.claims.iter().filter(move |claim| *claim.network == *network)
    }

    /// Whether this host claims a network.
    pub fn has_own_claim(&self, network: &str) -> bool {
        self.claims_of(network).any(|claim| claim.host == self.own)
    }

    /// Adds a row of one of the [`USE_TABLES`], unless it can't be decoded. `members` are the hosts that have not left or
    /// expired. They must be listed after the rows were read, or a host that joins in between would count as departed.
    pub fn add_row(&mut self, table: &str, key: &[u8], value: &[u8], members: &BTreeSet<HostId>) {
        let Ok(key) = str::from_utf8(key) else { return };
        let (network, host) = key.split_once('/').unwrap_or((key, ""));
        let has_departed = self.is_synced && !members.contains(host);
        match table {
            KEPT_TABLE => self.kept.extend([network.into()]),
            PODMAN_CLAIMS_TABLE if !has_departed => {
                self.on_podman.extend([(network.into(), host.into())]);
            }
            CLAIMS_TABLE => {
                let Ok(spec) = serde_json::from_slice(value) else { return };
                let list = if has_departed { &mut self.departed_claims } else { &mut self.claims };
                list.push(Claim { network: network.into(), host: host.into(), spec });
            }
            _ => {}
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An overlay with one label, which may be empty.
    pub(crate) fn network(id: &str, name: &str, label: &str) -> Network {
        serde_json::from_value(serde_json::json!({
            "id": id, "name": name, "driver": "overlay", "scope": "cluster", "options": {},
            "subnets": [{ "subnet": "10.0.0.0/20", "gateway": "10.0.0.1", "ip_range": null, "aux_addresses": {} }],
            "internal": false, "attachable": true, "labels": { label: "yes" }, "created_us": 0, "conflicts": [],
        }))
        .unwrap()
    }
}

//! Reserves the VNI and subnets of a new network with a coordinator node, so that networks that are created
//! concurrently don't get the same values. Network names are reserved in the same way.

use netdb::Stopped;
use netnode_plan::{
    records::{NetworkId, NetworkRecord},
    tables::{
        catalog::{Catalog, Claim, Displaced, Scope, claimed_numbers},
        conflicts::Claim as _,
    },
};

use super::{NetworkError, Networks};
use crate::cluster::locks::name_claims::Unique;

/// The request topic for VNI and subnet claims.
pub(super) const TOPIC: &str = "network-numbers";

impl Networks {
    /// Claims the VNI and subnets of a new network, and appends each granted claim to `held`.
    pub(super) async fn claim_numbers(
        &self,
        id: NetworkId,
        record: &NetworkRecord,
        held: &mut Vec<Claim>,
    ) -> Result<(), NetworkError> {
        // Claim the VNI and subnets in a fixed order, so that if two new networks compete for them, one network gets
        // them all.
        for claim in claimed_numbers(record) {
            let shown = || holder(&self.tables.catalog.borrow(), &claim);
            let by = NetworkId(self.numbers.claim(&claim, id.0, shown).await?);
            if by != id {
                let catalog = self.catalog();
                catalog.check_overlaps(record)?;
                return Err(match (claim, catalog.get(by)) {
                    (Claim::Vni(vni), Some(by)) => {
                        NetworkError::Vni { vni, name: by.record.name.clone() }
                    }
                    (claim, _) => NetworkError::Claimed { claim, by },
                });
            }
            held.push(claim);
        }
        // Check locally too, because the coordinator doesn't know this host's host-local networks.
        Ok(self.catalog().check_overlaps(record)?)
    }

    /// Releases the VNI and subnet claims of a network whose creation failed, or that was removed.
    pub(super) async fn forget_numbers(
        &self,
        id: NetworkId,
        claims: impl IntoIterator<Item = Claim>,
    ) -> Result<(), Stopped> {
        for claim in claims {
            self.numbers.forget(&claim, id.0).await?;
        }
        Ok(())
    }

    /// Rejects new endpoints on a cluster network that has lost its VNI or subnet to another network.
    /// Host-local networks are exempt: other hosts cannot see them, and must not disable them by creating a
    /// network.
    pub(crate) fn check_claims(&self, id: NetworkId) -> Result<(), Box<Displaced>> {
        let catalog = self.catalog();
        let displaced = catalog.displaced(id).filter(|_| is_shared(&catalog, id));
        displaced.map_or(Ok(()), |displaced| Err(Box::new(displaced)))
    }
}

/// Returns the ID of the cluster-wide network that uses the claimed VNI or subnet.
pub(super) fn holder(catalog: &Catalog, claim: &Claim) -> Option<[u8; 16]> {
    catalog.holder(claim).filter(|id| is_shared(catalog, *id)).map(|id| id.0)
}

fn is_shared(catalog: &Catalog, id: NetworkId) -> bool {
    catalog.get(id).is_some_and(|listed| listed.scope == Scope::Cluster)
}

impl Unique for Claim {
    fn to_text(&self) -> String {
        match self {
            Self::Name(name) => format!("name {name}"),
            Self::Vni(vni) => format!("vni {vni}"),
            Self::Subnet(subnet) => format!("subnet {subnet}"),
        }
    }

    fn from_text(text: &str) -> Option<Self> {
        match text.split_once(' ')? {
            ("name", name) => Unique::from_text(name).map(Self::Name),
            ("vni", vni) => vni.parse().ok().map(Self::Vni),
            ("subnet", subnet) => subnet.parse().ok().map(Self::Subnet),
            _ => None,
        }
    }

    fn coordinator_key(&self) -> String {
        self.place().to_text()
    }

    fn excludes(&self, other: &Self) -> bool {
        self.clashes(other)
    }
}

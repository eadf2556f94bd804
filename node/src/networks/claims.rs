//! Claims of networks to VNIs and subnets, which go through a keeper like those to names.

use netdb::Stopped;
use netnode_plan::{
    records::{NetworkId, NetworkRecord},
    tables::{
        catalog::{Catalog, Claim, Displaced, Scope, claimed_numbers},
        claims::Claim as _,
    },
};

use super::{CreateError, Networks};
use crate::name_claims::Unique;

/// The topic of these claims. Earlier releases don't serve it: the rows settle what they are keepers of.
pub(super) const TOPIC: &str = "network-numbers";

impl Networks {
    /// Claims the VNI and the subnets of a new network, and notes them in `held`.
    pub(super) async fn claim_numbers(
        &self,
        id: NetworkId,
        record: &NetworkRecord,
        held: &mut Vec<Claim>,
    ) -> Result<(), CreateError> {
        // In order, so that of two networks with the same claims one gets them all.
        for claim in claimed_numbers(record) {
            let shown = || holder(&self.tables.catalog.borrow(), &claim);
            let by = NetworkId(self.numbers.claim(&claim, id.0, shown).await?);
            if by != id {
                let catalog = self.catalog();
                catalog.check_overlaps(record)?;
                return Err(match (claim, catalog.get(by)) {
                    (Claim::Vni(vni), Some(by)) => {
                        CreateError::Vni { vni, name: by.record.name.clone() }
                    }
                    (claim, _) => CreateError::Claimed { claim, by },
                });
            }
            held.push(claim);
        }
        // Networks of this host alone are unknown to the keeper.
        Ok(self.catalog().check_overlaps(record)?)
    }

    /// Drops claims of a network that was not created, or was removed.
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

    /// Refuses new endpoints on a network of the cluster whose VNI or subnet another one has. One of this host alone
    /// goes on: other hosts can't know it, and must not stop it by creating theirs.
    pub(crate) fn check_claims(&self, id: NetworkId) -> Result<(), Box<Displaced>> {
        let catalog = self.catalog();
        let displaced = catalog.displaced(id).filter(|_| is_shared(&catalog, id));
        displaced.map_or(Ok(()), |displaced| Err(Box::new(displaced)))
    }
}

/// The network of the cluster that holds a claim.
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

    fn keeper_key(&self) -> String {
        self.place().to_text()
    }

    fn excludes(&self, other: &Self) -> bool {
        self.clashes(other)
    }
}

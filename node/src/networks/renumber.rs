//! Resolves clashes between networks that were created on different sides of a partition.

use netnode_plan::{
    host::mesh,
    numbers::{ring::Requested, spaces::SpaceId},
    records::{self, INGRESS, NetworkId},
    tables::catalog::Listed,
};

use super::{NetworkError, Networks, SpaceName};
use crate::cluster::own_writes::wait_until_visible;

/// Whether the network's VNI conflicts with an older network and may be replaced automatically.
fn has_vni_conflict(listed: &Listed) -> bool {
    listed.conflicts.iter().any(|lost| lost.claim.is_replaceable())
}

impl Networks {
    /// The networks that need a new VNI.
    pub(crate) fn with_vni_conflict(&self) -> Vec<NetworkId> {
        let catalog = self.catalog();
        catalog.iter().filter(|(_, listed)| has_vni_conflict(listed)).map(|(id, _)| id).collect()
    }

    /// The ingress networks other than the one that the routing mesh uses.
    pub(crate) fn surplus_ingress(&self) -> Vec<NetworkId> {
        let catalog = self.catalog();
        let Some((used, current)) = mesh::network(&catalog) else { return Vec::new() };
        let others = catalog.called_like(&current.record.name).filter(|(id, other)| {
            *id != used
                && other.record.name.as_str() == INGRESS
                && other.record.driver.is_tunnelled()
        });
        others.map(|(id, _)| id).collect()
    }

    /// Allocates a new VNI for a network. Returns `None` if the network no longer needs one.
    pub(crate) async fn replace_vni(&self, id: NetworkId) -> Result<Option<u32>, NetworkError> {
        let taken = self.ipam.allocate(SpaceId::Vni, Requested::Any).await;
        let number =
            taken.map_err(|why| NetworkError::Allocation { of: Box::new(SpaceName::Vni), why })?;
        let written = self.write_vni(id, u32::try_from(number).ok()).await;
        // Release the reservation. If the write succeeded, the network's row marks the VNI as in use.
        self.ipam.release(SpaceId::Vni, number).await?;
        written
    }

    async fn write_vni(
        &self,
        id: NetworkId,
        vni: Option<u32>,
    ) -> Result<Option<u32>, NetworkError> {
        let listed = self.catalog().get(id).cloned().filter(has_vni_conflict);
        let Some(Listed { mut record, .. }) = listed else { return Ok(None) };
        let lost = std::mem::replace(&mut record.options.vni, vni);
        self.table.update(id.0, records::encode(&record)).await?;
        wait_until_visible(&self.tables.catalog, |catalog| {
            catalog.get(id).is_none_or(|listed| listed.record.options.vni != lost)
        })
        .await;
        Ok(vni)
    }
}

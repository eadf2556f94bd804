//! Rejects published ports that hosts on older releases would mishandle. Those releases distinguish services
//! in the routing mesh only by port number, and open only the first port of a range.

use netdb::{NodeId, Stopped};
use netnode_plan::{
    host::mesh,
    records::{PublishedPort, ServiceId, ServiceRecord},
};

use super::{ChangeError, Services};
use crate::cluster::{
    compat::{hosts_without_ingress_ports, hosts_without_ranges, wait_for},
    members::{host_list, host_name_in},
};

impl Services {
    /// Rejects a new port range while any running host would open only its first port.
    pub(super) async fn reject_unsupported_ranges(
        &self,
        before: &[PublishedPort],
        record: &ServiceRecord,
    ) -> Result<(), ChangeError> {
        let mut ranges = record.ports.iter().filter(|port| port.is_range());
        let Some(port) = ranges.find(|port| !before.contains(port)) else { return Ok(()) };
        let check = || async { Ok(hosts_without_ranges(&self.db).await?.map_or(Ok(()), Err)) };
        wait_for(check).await?.map_err(|hosts| ChangeError::NoRanges { port: *port, hosts })
    }

    /// Rejects a new port whose number another service publishes on different addresses, while any host would
    /// forward it to that service.
    pub(super) async fn reject_misrouted_port(
        &self,
        id: ServiceId,
        before: &[PublishedPort],
        record: &ServiceRecord,
    ) -> Result<(), ChangeError> {
        let all = self.all();
        let Some((port, with)) = mesh::shares_number(&all, id, before, record) else {
            return Ok(());
        };
        let check = || async {
            let earlier = self.hosts_on_older_release().await?;
            Ok(if earlier.is_empty() { Ok(()) } else { Err(earlier) })
        };
        let Err(earlier) = wait_for(check).await? else { return Ok(()) };
        let members = self.db.members().await?;
        let hosts = host_list(earlier.into_iter().map(|node| host_name_in(&members, node)));
        let by = all.get(with).map_or_else(|| record.name.clone(), |l| l.record.name.clone());
        Err(ChangeError::Misrouted { port, by, hosts })
    }

    async fn hosts_on_older_release(&self) -> Result<Vec<NodeId>, Stopped> {
        let Some((ingress, _)) = mesh::network(&self.networks.catalog()) else {
            return Ok(Vec::new());
        };
        let tables = self.networks.tables().latest().await?;
        let find = |rows| hosts_without_ingress_ports(rows, self.db.id());
        Ok(tables.of(ingress).map(find).unwrap_or_default())
    }
}

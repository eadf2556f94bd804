//! Hosts of earlier releases in the routing mesh. They tell services apart by the number of the published port alone,
//! and open only the first port of a range.

use std::time::Duration;

use netdb::{MemberState, NodeId, Stopped};
use netnode_plan::{
    host::mesh,
    records::{PublishedPort, ServiceId, ServiceRecord},
};

use tokio::time::{Instant, sleep};

use super::{ChangeError, Services};
use crate::members::{called, in_short, unnamed};

/// How long a host may take to say that it knows better, after it has joined the mesh.
const HEARING: Duration = Duration::from_secs(2);
/// Pause between two looks.
const AGAIN: Duration = Duration::from_millis(100);
/// Releases that speak this version of the protocol know ranges of ports.
const RANGES_SINCE: u8 = 4;

impl Services {
    /// Refuses a new range of ports, as long as hosts are up that would open its first port only.
    pub(super) async fn refuse_new_ranges(
        &self,
        before: &[PublishedPort],
        record: &ServiceRecord,
    ) -> Result<(), ChangeError> {
        let mut ranges = record.ports.iter().filter(|port| port.is_range());
        let Some(port) = ranges.find(|port| !before.contains(port)) else { return Ok(()) };
        let began = Instant::now();
        while let Some(hosts) = self.hosts_without_ranges().await? {
            if began.elapsed() > HEARING {
                return Err(ChangeError::NoRanges { port: *port, hosts });
            }
            sleep(AGAIN).await;
        }
        Ok(())
    }

    /// The hosts that are up and don't know ranges of ports, in words; `None` if there are none.
    pub(crate) async fn hosts_without_ranges(&self) -> Result<Option<String>, Stopped> {
        let mut behind = self.db.versions().await?.behind;
        behind.retain(|(_, speaks)| *speaks < RANGES_SINCE);
        if behind.is_empty() {
            return Ok(None);
        }
        let mut members = self.db.members().await?;
        members.retain(|info| {
            !matches!(info.state, MemberState::Failed | MemberState::Left)
                && behind.iter().any(|(node, _)| *node == info.member.id)
        });
        Ok((!members.is_empty()).then(|| in_short(members.iter().map(called))))
    }

    /// Refuses a new port whose number another service publishes at other addresses, as long as there are hosts that
    /// would lead it to that one.
    pub(super) async fn refuse_misled(
        &self,
        id: ServiceId,
        before: &[PublishedPort],
        record: &ServiceRecord,
    ) -> Result<(), ChangeError> {
        let all = self.all();
        let Some((port, with)) = mesh::shares_number(&all, id, before, record) else {
            return Ok(());
        };
        let began = Instant::now();
        let earlier = loop {
            let earlier = self.earlier_hosts().await?;
            if earlier.is_empty() {
                return Ok(());
            }
            if began.elapsed() > HEARING {
                break earlier;
            }
            sleep(AGAIN).await;
        };
        let members = self.db.members().await?;
        let name = |node: NodeId| {
            let info = members.iter().find(|info| info.member.id == node);
            info.map_or_else(|| unnamed(node), called)
        };
        let hosts = in_short(earlier.into_iter().map(name));
        let by = all.get(with).map_or_else(|| record.name.clone(), |l| l.record.name.clone());
        Err(ChangeError::Misled { port, by, hosts })
    }

    async fn earlier_hosts(&self) -> Result<Vec<NodeId>, ChangeError> {
        let Some((ingress, _)) = mesh::network(&self.networks.catalog()) else {
            return Ok(Vec::new());
        };
        let tables = self.networks.tables().latest().await?;
        let peers =
            tables.of(ingress).map(|rows| mesh::peers(rows, self.db.id())).unwrap_or_default();
        let live = peers.iter().filter(|(_, peer)| peer.state != netdb::OwnerState::Failed);
        Ok(live.filter(|(_, peer)| peer.is_earlier()).map(|(node, _)| *node).collect())
    }
}

//! Finds this host's published rows that differ from its local state, after a rejected write or an
//! interrupted operation. The daemon rewrites those rows.

use alloc::collections::BTreeSet;
use core::net::IpAddr;

use super::{Planner, mesh_rows};
use crate::{
    host::mesh,
    records::{EndpointId, NetworkId, PeerRecord},
    tables::{Rows, catalog::Scope},
};

/// Identifies a table row, or a group of related rows, that this host publishes to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnRow {
    /// An endpoint's row, and the rows with its aliases and policy labels.
    Endpoint(NetworkId, EndpointId),
    /// The row that announces this host's membership of a network.
    Peer(NetworkId),
    /// The rows that advertise this host's routing mesh backends on this network.
    Shares(NetworkId),
}

impl Planner {
    /// Returns this host's missing, outdated and orphaned rows, given its tunnel addresses. The cost doesn't
    /// depend on the number of other hosts.
    pub fn differing_rows(&self, tunnels: &[IpAddr]) -> BTreeSet<OwnRow> {
        let (me, mtu) = (self.host.node, self.host.tunnel_mtu());
        let is_shared = |network| {
            self.catalog.get(network).is_some_and(|listed| listed.scope == Scope::Cluster)
        };
        let mut differing = BTreeSet::new();
        let mut used = BTreeSet::new();
        for (id, local) in self.locals.iter().filter(|(_, local)| is_shared(local.network)) {
            used.insert(local.network);
            let is_published = |rows: &Rows| {
                let parts = rows.alias_parts((me, *id)).map(|(part, row)| (part, row.clone()));
                let row = rows.endpoint((me, *id));
                row.is_some_and(|(row, _)| *row == local.record(tunnels, mtu))
                    && rows.labels((me, *id)) == Some(&local.policy).filter(|it| !it.is_empty())
                    && parts.eq(local.aliases.records())
            };
            if !self.tables.of(local.network).is_some_and(is_published) {
                differing.insert(OwnRow::Endpoint(local.network, *id));
            }
        }
        let wanted = PeerRecord { tunnels: tunnels.to_vec(), mtu };
        let ingress = mesh::network(&self.catalog).map(|(network, _)| network);
        let none = Rows::default();
        let known = self.tables.iter().map(|(network, _)| network);
        for network in known.chain(used.iter().copied()).collect::<BTreeSet<_>>() {
            let rows = self.tables.of(network).unwrap_or(&none);
            let is_here =
                |id: &EndpointId| self.locals.get(id).is_some_and(|local| local.network == network);
            let stale = rows.endpoints_of(me).filter(|id| !is_here(id));
            differing.extend(stale.map(|id| OwnRow::Endpoint(network, id)));
            let peer = used.contains(&network).then_some(&wanted);
            if rows.peer(me).map(|row| row.record) != peer {
                differing.insert(OwnRow::Peer(network));
            }
            if ingress == Some(network)
                && used.contains(&network)
                && mesh::published_by(rows, me) != self.desired_mesh_rows()
            {
                differing.insert(OwnRow::Shares(network));
            }
        }
        differing
    }

    fn desired_mesh_rows(&self) -> mesh::Rows {
        let entrances = &self.plan.mesh.entrances;
        let rows = mesh_rows(&self.services, &self.catalog, &self.locals, entrances);
        mesh::Rows { host: self.setup.record(), ..rows }
    }
}

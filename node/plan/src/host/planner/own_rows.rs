//! Rows of this host that differ from what it has: a write was refused, or something ended between two steps.

use alloc::collections::BTreeSet;
use core::net::IpAddr;

use super::{Planner, mesh_rows};
use crate::{
    collect::CollectSmall,
    host::mesh,
    records::{EndpointId, NetworkId, PeerRecord},
    tables::{Rows, catalog::Scope},
};

/// A row of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OwnRow {
    /// Those of an endpoint: its own, and those with its aliases.
    Endpoint(NetworkId, EndpointId),
    /// That says that it takes part in a network.
    Peer(NetworkId),
    /// Those about its backends in the routing mesh, on this network.
    Shares(NetworkId),
}

impl Planner {
    /// The rows of this host that are missing, outdated, or about something that it has no more. It takes tunnelled packets
    /// at `tunnels`. Costs what this host has, however many others there are.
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
        for network in known.chain(used.iter().copied()).collect_small::<BTreeSet<_>>() {
            let rows = self.tables.of(network).unwrap_or(&none);
            let is_here =
                |id: &EndpointId| self.locals.get(id).is_some_and(|local| local.network == network);
            let stale = rows.endpoints_of(me).filter(|id| !is_here(id));
            differing.extend(stale.map(|id| OwnRow::Endpoint(network, id)));
            let peer = used.contains(&network).then_some(&wanted);
            if rows.peer(me) != peer {
                differing.insert(OwnRow::Peer(network));
            }
            if ingress == Some(network)
                && used.contains(&network)
                && mesh::published_by(rows, me) != self.rows_of_mesh()
            {
                differing.insert(OwnRow::Shares(network));
            }
        }
        differing
    }

    fn rows_of_mesh(&self) -> mesh::Rows {
        let entrances = &self.plan.mesh.entrances;
        let rows = mesh_rows(&self.services, &self.catalog, &self.locals, entrances);
        mesh::Rows { host: self.setup.record(), ..rows }
    }
}

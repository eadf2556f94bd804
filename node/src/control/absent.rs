//! Lists the endpoints of unresponsive hosts from this host's replicated rows. Users most need to know where
//! a container was running when its host is down.

use std::collections::BTreeSet;

use netdb::{NodeId, OwnerState, Stopped};
use netnode_api::endpoints::{Endpoint, EndpointState};
use netnode_plan::tables::{Holder, Rows};

use super::{Control, endpoints};

impl Control {
    /// Returns the endpoints of `hosts`, except for the IDs in `elsewhere`, which have moved to another host.
    pub(super) async fn endpoints_of_absent(
        &self,
        hosts: &[NodeId],
        elsewhere: &BTreeSet<String>,
    ) -> Result<Vec<(NodeId, Endpoint)>, Stopped> {
        if hosts.is_empty() {
            return Ok(Vec::new());
        }
        let tables = self.networks.tables().latest().await?;
        let found = tables.iter().flat_map(|(_, rows)| {
            let places = rows.records().filter(|((host, _), _)| hosts.contains(host));
            places.filter_map(|(place, _)| Some((place.0, self.by_rows(*place, rows)?)))
        });
        Ok(found.filter(|(_, endpoint)| !elsewhere.contains(&endpoint.id)).collect())
    }

    fn by_rows(&self, place: Holder, rows: &Rows) -> Option<Endpoint> {
        let (record, state) = rows.endpoint(place)?;
        let aliases = rows.aliases(place).unwrap_or_else(|| record.aliases.clone().into());
        let is_up = state == OwnerState::Alive;
        let state = if is_up {
            EndpointState::Ready
        } else {
            EndpointState::Error("the endpoint's host is not responding".to_owned())
        };
        let network = self.networks.catalog();
        let network = network.get(record.network).map(|listed| listed.record.name.to_string());
        Some(Endpoint {
            id: place.1.to_string(),
            name: record.name.to_string(),
            aliases: aliases.iter().map(str::to_owned).collect(),
            network: record.network.to_string(),
            network_name: network,
            addresses: record.addresses.iter().map(ToString::to_string).collect(),
            mac: record.mac.to_string(),
            mtu: Some(record.mtu),
            backend: record.backend.as_ref().map(endpoints::backend),
            state,
            works: is_up,
            ..Endpoint::default()
        })
    }
}

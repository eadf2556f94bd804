//! Lists the endpoints of unresponsive hosts from this host's replicated rows. Users most need to know where
//! a container was running when its host is down.

use std::collections::BTreeSet;

use netdb::{NodeId, OwnerState, Stopped};
use netnode_api::endpoints::{Endpoint, EndpointState};
use netnode_plan::tables::{Holder, Rows};

use super::{Control, endpoints};
use crate::endpoints::policy_labels::policy_to_api;

impl Control {
    /// Returns the endpoints of `hosts`, except for the IDs in `elsewhere`, which have moved to another host.
    pub(super) async fn endpoints_from_rows(
        &self,
        hosts: &[NodeId],
        elsewhere: &BTreeSet<String>,
    ) -> Result<Vec<(NodeId, Endpoint)>, Stopped> {
        if hosts.is_empty() {
            return Ok(Vec::new());
        }
        let tables = self.networks.tables().latest().await?;
        let found = tables.iter().flat_map(|(_, rows)| {
            let records = rows.records().filter(|((host, _), _)| hosts.contains(host));
            records.filter_map(|(key, _)| Some((key.0, self.endpoint_from_row(*key, rows)?)))
        });
        Ok(found.filter(|(_, endpoint)| !elsewhere.contains(&endpoint.id)).collect())
    }

    fn endpoint_from_row(&self, key: Holder, rows: &Rows) -> Option<Endpoint> {
        let (record, state) = rows.endpoint(key)?;
        let aliases = rows.aliases(key).unwrap_or_else(|| record.aliases.clone().into());
        let is_up = state == OwnerState::Alive;
        let state = if is_up {
            EndpointState::Ready
        } else {
            EndpointState::Error("the endpoint's host is not responding".to_owned())
        };
        let network = self.networks.catalog();
        let network = network.get(record.network).map(|listed| listed.record.name.to_string());
        Some(Endpoint {
            id: key.1.to_string(),
            name: record.name.to_string(),
            aliases: aliases.iter().map(str::to_owned).collect(),
            network: record.network.to_string(),
            network_name: network,
            addresses: record.addresses.iter().map(ToString::to_string).collect(),
            mac: record.mac.to_string(),
            mtu: Some(record.mtu),
            backend: record.backend.as_ref().map(endpoints::backend_to_api),
            state,
            works: is_up,
            policy: rows.labels(key).map_or_default(policy_to_api),
            ..Endpoint::default()
        })
    }
}

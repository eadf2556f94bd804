//! Converts networks to their API type, which the Docker plugin also uses.

use netnode_api::networks::{Network, NetworkConflict, Resource, Subnet};
use netnode_plan::{
    records::{NetworkId, NetworkRecord, Subnet as SubnetRecord},
    tables::{
        catalog::{Claim, Listed},
        external,
    },
};

pub(crate) fn network(id: NetworkId, listed: &Listed) -> Network {
    let NetworkRecord { name, subnets, options, created_us, .. } = &listed.record;
    let conflicts = listed.conflicts.iter().map(|conflict| NetworkConflict {
        kind: Some(match conflict.claim {
            Claim::Name(_) => Resource::Name,
            Claim::Vni(_) => Resource::Vni,
            Claim::Subnet(_) => Resource::Subnet,
        }),
        claim: conflict.claim.to_string(),
        with: conflict.with.to_string(),
    });
    let (shown, labels) = external::options_and_labels(&listed.record);
    Network {
        id: id.to_string(),
        name: name.to_string(),
        driver: listed.record.driver_name(),
        scope: listed.scope.to_string(),
        subnets: subnets.iter().map(subnet_to_api).collect(),
        options: shown,
        internal: options.internal,
        attachable: options.attachable,
        labels,
        created_us: *created_us,
        conflicts: conflicts.collect(),
    }
}

fn subnet_to_api(record: &SubnetRecord) -> Subnet {
    let aux = record.aux.iter().map(|(name, address)| (name.to_string(), address.to_string()));
    Subnet {
        subnet: record.prefix.to_string(),
        gateway: record.gateway.map(|gateway| gateway.to_string()),
        ip_range: record.range.map(|range| range.to_string()),
        aux_addresses: aux.collect(),
    }
}

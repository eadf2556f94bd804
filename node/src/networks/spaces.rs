//! Lists the allocator's spaces with their display names, for usage reports.

use netnode_plan::{
    numbers::spaces::SpaceId,
    records::{NetworkId, Pools},
    tables::catalog::Catalog,
};

use crate::ipam::SpaceName;

/// An allocation space (a subnet or pool) with its display name.
#[derive(Clone, Debug)]
pub(crate) struct NamedSpace {
    pub(crate) id: SpaceId,
    pub(crate) what: SpaceName,
}

/// Lists the spaces of the network `only`. If that is `None`, lists the spaces of all networks by name,
/// followed by the pools.
pub(super) fn list(
    catalog: &Catalog,
    pools: Option<Pools>,
    only: Option<NetworkId>,
) -> Vec<NamedSpace> {
    let mut networks: Vec<_> =
        catalog.iter().filter(|(id, _)| only.is_none_or(|only| only == *id)).collect();
    networks.sort_by(|(a, one), (b, other)| (&one.record.name, a).cmp(&(&other.record.name, b)));
    let mut all = Vec::new();
    for (network, listed) in networks {
        for (id, subnet) in listed.record.spaces(network) {
            let (name, subnet) = (listed.record.name.clone(), subnet.prefix);
            let what = SpaceName::Subnet { network, name, subnet };
            all.push(NamedSpace { id, what });
        }
    }
    if only.is_none() {
        if let Some(Pools { v4, v6 }) = pools {
            all.push(NamedSpace { id: SpaceId::Pool4, what: SpaceName::Pool(v4) });
            all.push(NamedSpace { id: SpaceId::Pool6, what: SpaceName::Pool(v6) });
        }
        all.push(NamedSpace { id: SpaceId::Vni, what: SpaceName::Vni });
    }
    all
}

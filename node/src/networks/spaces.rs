//! Lists the allocator's spaces with their display names, for usage reports.

use netnode_plan::{
    numbers::spaces::SpaceId,
    records::{NetworkId, Pools},
    tables::catalog::Catalog,
};

use crate::ipam::What;

/// A space and its name.
#[derive(Clone, Debug)]
pub(crate) struct Named {
    pub(crate) id: SpaceId,
    pub(crate) what: What,
}

/// Lists the spaces of the network `only`. If that is `None`, lists the spaces of all networks by name,
/// followed by the pools.
pub(super) fn list(catalog: &Catalog, pools: Option<Pools>, only: Option<NetworkId>) -> Vec<Named> {
    let mut networks: Vec<_> =
        catalog.iter().filter(|(id, _)| only.is_none_or(|only| only == *id)).collect();
    networks.sort_by(|(a, one), (b, other)| (&one.record.name, a).cmp(&(&other.record.name, b)));
    let mut all = Vec::new();
    for (network, listed) in networks {
        for (index, subnet) in (0..).zip(&listed.record.subnets) {
            let (name, subnet) = (listed.record.name.clone(), subnet.prefix);
            let what = What::Subnet { network, name, subnet };
            all.push(Named { id: SpaceId::Subnet(network, index), what });
        }
    }
    if only.is_none() {
        if let Some(Pools { v4, v6 }) = pools {
            all.push(Named { id: SpaceId::Pool4, what: What::Pool(v4) });
            all.push(Named { id: SpaceId::Pool6, what: What::Pool(v6) });
        }
        all.push(Named { id: SpaceId::Vni, what: What::Vni });
    }
    all
}

//! Tests that the cache's outputs report every used number to the allocator, in any order of rows.

use alloc::{format, sync::Arc, vec};

use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::Name;
use proptest::prelude::*;

use super::*;
use crate::{
    host::planner::Local,
    records::{
        Driver, EndpointId, LinkName, Mac, NetworkOptions, ServiceMode, ServiceRecord, Subnet,
    },
    tables::OwnedRow,
};

const NODE: NodeId = NodeId([7; 16]);

/// Builds a change that adds or removes a network, a service or an endpoint.
fn change(kind: u8, on: u8, number: u8, is_there: bool) -> RowChange {
    let (network, name) = (NetworkId([on; 16]), Name::new(&format!("n{on}-{number}")).unwrap());
    let address: IpNet = format!("10.0.{on}.{number}/24").parse().unwrap();
    let key = [on * 16 + number; 16];
    match kind {
        0 => {
            let (subnets, options) = (vec![Subnet::of(address.trunc())], NetworkOptions::default());
            let record =
                NetworkRecord { name, driver: Driver::Overlay, subnets, options, created_us: 1 };
            RowChange::Network(network, is_there.then_some(record))
        }
        1 => {
            let record = ServiceRecord::new(name, network, ServiceMode::Vip);
            let record = ServiceRecord { vips: vec![address.addr()], ..record };
            RowChange::Service(ServiceId(key), is_there.then_some(record))
        }
        _ => {
            let interface = LinkName::new("eth0").unwrap();
            let local =
                Local::new(network, name, "x".into(), interface, vec![address], Mac([2; 6]));
            let row = OwnedRow { state: OwnerState::Alive, record: Arc::new(local.record(&[], 0)) };
            RowChange::Endpoint(network, (NODE, EndpointId(key)), is_there.then_some(row))
        }
    }
}

proptest! {
    #[test]
    fn allocator_learns_all_used_addresses_whatever_order_the_table_rows_arrive_in(
        steps in proptest::collection::vec((0..3_u8, 0..2_u8, 1..4_u8, any::<bool>(), any::<bool>()), 0..40),
    ) {
        let (mut cache, mut rows) = (TableCache::default(), BTreeSet::new());
        let mut spaces: BTreeMap<SpaceId, BTreeSet<(Source, u128)>> = BTreeMap::new();
        let space = |on| SpaceId::Subnet(NetworkId([on; 16]), 0);
        for (kind, on, number, is_there, drains) in steps {
            let row = (kind, on, if kind == 0 { 0 } else { number });
            cache.handle_row(change(kind, on, number, is_there), NODE);
            rows.remove(&row);
            rows.extend(is_there.then_some(row));
            if !drains {
                continue;
            }
            for output in cache.take_outputs() {
                match output {
                    Output::Open(id, _) => drop(spaces.insert(space(id.0[0]), BTreeSet::new())),
                    Output::Close(id, _) => drop(spaces.remove(&space(id.0[0]))),
                    Output::Users(id, source, users) => {
                        let Some(used) = spaces.get_mut(&id) else { continue };
                        for (number, user) in users {
                            used.remove(&(source, number));
                            used.extend(user.map(|_| (source, number)));
                        }
                    }
                }
            }
            let users = |on| {
                let rows = rows.iter().filter(move |row| row.0 > 0 && row.1 == on);
                let source = |kind| if kind == 1 { Source::Services } else { Source::Endpoints };
                rows.map(move |row| (source(row.0), u128::from(row.2))).collect()
            };
            let open = rows.iter().filter(|row| row.0 == 0).map(|row| (space(row.1), users(row.1)));
            prop_assert_eq!(&spaces, &open.collect());
        }
    }
}

//! Tests that load balancing is independent of row order, that shares match weights, and that incremental
//! edits match a full rebuild.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
    sync::Arc,
    vec,
    vec::Vec,
};
use core::net::IpAddr;

use netdb_core::view::OwnerState;
use netdb_gossip_core::identity::{Name, NodeId};
use netnode_values::HealthDetail;
use proptest::prelude::*;

use super::{Balance, Balances, Idle, Kept, MAX_EXACT, Remembered, Spread, slots};
use crate::{
    host::firewall::{self, Edit, Edits, Expr, Firewall, SandboxFirewall, SeenFirewall},
    records::{
        Backend, BackendState, EndpointId, EndpointRecord, Health, Mac, NetworkId, ServiceId,
        ServiceMode, ServiceRecord,
    },
    tables::services::Services,
};

const NETWORK: NetworkId = NetworkId([1; 16]);
const HERE: NodeId = NodeId([0; 16]);

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn at(last: usize) -> IpAddr {
    let [.., high, low] = last.to_be_bytes();
    [10, 0, high, low].into()
}

fn service(number: u8, prefers_local: bool) -> (ServiceId, ServiceRecord) {
    let vips = vec![[10, 1, 0, number].into(), format!("fd00::1:{number}").parse().unwrap()];
    let record = ServiceRecord {
        vips,
        prefers_local,
        created_us: u64::from(number),
        ..ServiceRecord::new(name(&format!("s{number}")), NETWORK, ServiceMode::Vip)
    };
    (ServiceId([number; 16]), record)
}

fn endpoint(number: u8, backend: Option<Backend>, moves: u32) -> EndpointRecord {
    let v6 = format!("fd00::{number}/64").parse().unwrap();
    EndpointRecord {
        network: NETWORK,
        name: name(&format!("e{number}")),
        aliases: vec![],
        addresses: vec![format!("10.0.0.{number}/16").parse().unwrap(), v6],
        mac: Mac([2, 0, 0, 0, 0, number]),
        netns: "x".into(),
        tunnels: vec![],
        moves,
        mtu: 1450,
        backend,
    }
}

fn backend(service: u8, weight: u16) -> Backend {
    let service = name(&format!("s{service}"));
    Backend { weight, ..Backend::new(service.clone(), service) }
}

fn ready(number: u8) -> EndpointRecord {
    endpoint(number, Some(backend(1, 1)), 0)
}

#[test]
fn removing_all_services_and_endpoints_leaves_no_load_balancer_state() {
    for services_go_first in [false, true] {
        let (mut all, id) = (balances(&[], false), EndpointId([2; 16]));
        all.put_endpoint(NETWORK, HERE, id, Some((&Arc::new(ready(2)), OwnerState::Alive)));
        if services_go_first {
            all.put_services(&Services::default());
        }
        all.put_endpoint(NETWORK, HERE, id, None);
        all.put_services(&Services::default());
        assert_eq!(format!("{all:?}"), format!("{:?}", Balances::new(HERE)));
    }
}

fn balances(rows: &[(u8, &EndpointRecord, OwnerState)], local: bool) -> Balances {
    let mut balances = Balances::new(HERE);
    balances.put_services(&Services::new([service(1, local)]));
    for (node, record, state) in rows {
        let id = EndpointId([record.mac.0[5]; 16]);
        let record = Arc::new((*record).clone());
        balances.put_endpoint(NETWORK, NodeId([*node; 16]), id, Some((&record, *state)));
    }
    balances
}

/// The last address octets of the backends that get new connections.
fn served(balances: &Balances) -> Vec<u8> {
    let balance = balances.of(NETWORK);
    let mut all: Vec<u8> = Vec::new();
    for vip in &service(1, false).1.vips {
        let slots = balance.get(*vip).unwrap().slots().iter();
        let mut of: Vec<u8> = slots
            .map(|slot| match slot {
                IpAddr::V4(address) => address.octets()[3],
                IpAddr::V6(address) => address.octets()[15],
            })
            .collect();
        of.sort_unstable();
        assert!(all.is_empty() || all == of, "both families alike");
        all = of;
    }
    all
}

/// A backend that loses an address conflict must get no traffic, because packets for its address would reach the
/// endpoint that won.
#[test]
fn backend_that_loses_an_address_conflict_gets_no_traffic() {
    let (one, two) = (ready(1), ready(2));
    let stranger = EndpointRecord { addresses: two.addresses.clone(), ..endpoint(3, None, 0) };
    let mut all = balances(&[(1, &one, OwnerState::Alive), (2, &two, OwnerState::Alive)], false);
    assert_eq!(served(&all), [1, 2]);
    let stranger = Arc::new(stranger);
    let mut put = |state: Option<OwnerState>| {
        let row = state.map(|state| (&stranger, state));
        all.put_endpoint(NETWORK, NodeId([3; 16]), EndpointId([3; 16]), row);
        served(&all)
    };
    assert_eq!(put(Some(OwnerState::Alive)), [1]);
    assert_eq!(put(Some(OwnerState::Failed)), [1, 2]);
    assert_eq!(put(Some(OwnerState::Alive)), [1]);
    assert_eq!(put(None), [1, 2]);
}

#[test]
fn only_eligible_backends_get_new_connections() {
    use OwnerState::{Alive, Failed, Restarting, Suspect};
    let (one, two) = (ready(1), ready(2));
    assert_eq!(served(&balances(&[], false)), [0_u8; 0]);
    assert_eq!(served(&balances(&[(1, &one, Alive), (2, &two, Restarting)], false)), [1, 2]);
    assert_eq!(served(&balances(&[(1, &one, Alive), (2, &two, Suspect)], false)), [1]);
    assert_eq!(served(&balances(&[(1, &one, Failed), (2, &two, Suspect)], false)), [2]);
    assert_eq!(served(&balances(&[(1, &one, Failed)], false)), [0_u8; 0]);
    let but = |change: &dyn Fn(&mut Backend)| {
        let mut backend = backend(1, 1);
        change(&mut backend);
        let other = endpoint(2, Some(backend), 0);
        served(&balances(&[(1, &one, Alive), (2, &other, Alive)], false))
    };
    assert_eq!(but(&|b| b.weight = 2), [1, 2, 2]);
    assert_eq!(but(&|b| b.weight = 0), [1]);
    assert_eq!(but(&|b| b.health = Health::Unhealthy), [1]);
    assert_eq!(but(&|b| b.state = BackendState::Draining), [1]);
    assert_eq!(but(&|b| b.state = BackendState::Disabled), [1]);
    assert_eq!(but(&|b| b.service = name("else")), [1]);
}

#[test]
fn an_unhealthy_only_container_gets_connections_unless_the_service_has_another_backend() {
    use OwnerState::{Alive, Failed, Suspect};
    let unhealthy = |task| Backend { task: name(task), health: Health::Unhealthy, ..backend(1, 1) };
    let only = unhealthy(HealthDetail::OnlyContainer.task());
    let alone = |backend: &Backend, state| {
        served(&balances(&[(1, &endpoint(1, Some(backend.clone()), 0), state)], true))
    };
    assert_eq!([Alive, Suspect, Failed].map(|it| alone(&only, it)), [vec![1], vec![1], vec![]]);
    for idle in [
        unhealthy("web"),
        unhealthy(HealthDetail::Paused.task()),
        Backend { weight: 0, ..only.clone() },
        Backend { state: BackendState::Draining, ..only.clone() },
        Backend { state: BackendState::Disabled, ..only.clone() },
    ] {
        assert_eq!(alone(&idle, Alive), [0_u8; 0], "{idle:?}");
    }
    let (only, replica) = (endpoint(1, Some(only), 0), ready(2));
    let beside = |state| served(&balances(&[(1, &only, Alive), (2, &replica, state)], false));
    assert_eq!([Alive, Failed].map(beside), [vec![2], vec![]]);
}

#[test]
fn prefer_local_uses_local_backends_while_any_is_ready() {
    use OwnerState::{Alive, Suspect};
    let (one, two) = (ready(1), ready(2));
    assert_eq!(served(&balances(&[(0, &one, Alive), (2, &two, Alive)], true)), [1]);
    assert_eq!(served(&balances(&[(0, &one, Alive), (2, &two, Alive)], false)), [1, 2]);
    let drains = Backend { state: BackendState::Draining, ..backend(1, 1) };
    let drains = endpoint(1, Some(drains), 0);
    assert_eq!(served(&balances(&[(0, &drains, Alive), (2, &two, Alive)], true)), [2]);
    assert_eq!(served(&balances(&[(0, &drains, Alive), (2, &two, Suspect)], true)), [2]);
}

#[test]
fn load_balancing_uses_the_newest_record_of_a_backend_that_moved_between_nodes() {
    use OwnerState::{Alive, Failed};
    let (old, new) = (ready(1), endpoint(1, Some(backend(1, 1)), 1));
    assert_eq!(served(&balances(&[(2, &old, Alive), (1, &new, Alive)], false)), [1]);
    assert_eq!(served(&balances(&[(2, &old, Alive), (1, &new, Failed)], false)), [0_u8; 0]);
    let idle = endpoint(1, None, 1);
    assert_eq!(served(&balances(&[(2, &old, Alive), (1, &idle, Alive)], false)), [0_u8; 0]);
}

#[test]
fn diagnostics_show_each_backends_share_of_connections_or_why_it_gets_none() {
    use OwnerState::{Alive, Suspect};
    let heavy = endpoint(3, Some(backend(1, 3)), 0);
    let (one, two) = (ready(1), ready(2));
    let all = balances(&[(1, &one, Alive), (2, &two, Suspect), (3, &heavy, Alive)], false);
    let told = all.explain(service(1, false).0);
    assert_eq!(told.len(), 2);
    for of in told {
        let shares: Vec<_> = of.shares.iter().map(|share| (share.slots, share.idle)).collect();
        assert_eq!(shares, [((1, 4), None), ((0, 4), Some(Idle::Suspected)), ((3, 4), None)]);
    }
    assert_eq!(all.explain(ServiceId([9; 16])), []);
}

proptest! {
    /// After a restart, local backends use their current state, and remote backends use the kernel's state
    /// until their rows arrive. Local backends have numbers below 5.
    #[test]
    fn restart_keeps_remote_backends_until_their_rows_arrive(
        before in proptest::collection::btree_set(1..10_u8, 0..8),
        own in proptest::collection::btree_set(1..5_u8, 0..5),
        rows in proptest::collection::btree_map(5..10_u8, any::<bool>(), 0..5),
    ) {
        let mut all = balances(&[], false);
        let vips = service(1, false).1.vips;
        let addresses =
            |number: u8| endpoint(number, None, 0).addresses.into_iter().map(|net| net.addr());
        let slots = before.iter().flat_map(|number| vips.iter().copied().zip(addresses(*number)));
        all.remember(NETWORK, Remembered::new(slots, [], &(1..5).flat_map(addresses).collect()));
        let mut put = |number: u8, node: u8, state| {
            let (node, id) = (NodeId([node; 16]), EndpointId([number; 16]));
            all.put_endpoint(NETWORK, node, id, Some((&Arc::new(ready(number)), state)));
        };
        for number in &own {
            put(*number, 0, OwnerState::Alive);
        }
        for (number, is_up) in &rows {
            put(*number, 2, if *is_up { OwnerState::Alive } else { OwnerState::Failed });
        }
        let described = rows.iter().filter(|(_, is_up)| **is_up).map(|(number, _)| *number);
        let described: BTreeSet<u8> = own.iter().copied().chain(described).collect();
        let others = before.iter().copied().filter(|n| *n >= 5 && !rows.contains_key(n));
        let others: Vec<u8> = others.collect();
        let expected: Vec<u8> = described.iter().copied().collect();
        let with_others: BTreeSet<u8> = described.iter().chain(&others).copied().collect();
        prop_assert_eq!(served(&all), with_others.into_iter().collect::<Vec<_>>());
        // Once the recovered backends are marked as failed, they keep their connections but get no new connections,
        // like any backend on a failed node.
        all.fail_remembered();
        prop_assert_eq!(&served(&all), &expected);
        let balance = all.of(NETWORK);
        for to in others.iter().flat_map(|number| addresses(*number)) {
            let vip = vips.iter().find(|vip| vip.is_ipv4() == to.is_ipv4()).unwrap();
            prop_assert!(balance.keeps(*vip, to, true) && !balance.keeps(*vip, to, false));
        }
        all.forget();
        prop_assert_eq!(&served(&all), &expected);
        let balance = all.of(NETWORK);
        let mut gone = others.iter().flat_map(|number| addresses(*number));
        prop_assert!(gone.all(|to| !balance.keeps(vips[0], to, true)));
    }
}

fn firewall_of(all: &Balances) -> Firewall {
    let balances = [(NETWORK, all.of(NETWORK))].into();
    Firewall::Sandbox(SandboxFirewall { balances, ..SandboxFirewall::default() })
}

/// Adds remote backends with the weights 1 and 2, in the given order.
fn add_backends(all: &mut Balances, numbers: impl Iterator<Item = u8>) {
    for number in numbers {
        let record = Arc::new(endpoint(number, Some(backend(1, 1 + u16::from(number % 2))), 0));
        let row = Some((&record, OwnerState::Alive));
        all.put_endpoint(NETWORK, NodeId([2; 16]), EndpointId([number; 16]), row);
    }
}

#[test]
fn a_restart_rewrites_no_slot_although_the_rows_arrive_in_another_order() {
    let (mut before, none) = (balances(&[], false), BTreeMap::new());
    add_backends(&mut before, (1..=20).rev());
    let empty = SeenFirewall::default();
    let kernel = empty.edited(0, &firewall::edits(&firewall_of(&before), &empty, &none)).unwrap();

    // The addresses of local endpoints are not recovered, so they lack slots until their rows arrive.
    let own = [at(7), at(20)].into();
    let mut after = Balances::new(HERE);
    after.remember(NETWORK, Remembered::new(firewall::slots(&kernel), [], &own));
    after.put_services(&Services::new([service(1, false)]));
    add_backends(&mut after, 1..=20);
    after.forget();
    assert_eq!(firewall::edits(&firewall_of(&after), &kernel, &none), Edits::new());
}

#[test]
fn a_new_number_of_backends_adds_no_rule_that_uses_the_map_of_slots() {
    let mut all = balances(&[], false);
    add_backends(&mut all, 1..=2);
    let before = firewall_of(&all);
    add_backends(&mut all, 3..=3);
    let edits = firewall_of(&all).edits_since(&before, 0).unwrap();
    let rules = edits.values().flatten().flat_map(|edit| match edit {
        Edit::SetRules(_, rules) => rules.concat(),
        _ => Vec::new(),
    });
    let uses_map = rules.filter_map(|it| match it {
        Expr::Lookup { into, .. } => Some(into.is_some()),
        _ => None,
    });
    assert_eq!(uses_map.collect::<Vec<_>>(), [false, false], "one rule for each family");
}

#[test]
fn a_recovered_backend_whose_address_was_reused_leaves_the_service() {
    let (mut all, vip) = (balances(&[], false), service(1, false).1.vips[0]);
    all.remember(NETWORK, Remembered::new([(vip, [10, 0, 0, 5].into())], [], &BTreeSet::new()));
    let stranger = Some((&Arc::new(endpoint(5, None, 0)), OwnerState::Alive));
    all.put_endpoint(NETWORK, NodeId([2; 16]), EndpointId([5; 16]), stranger);
    all.forget_serving();
    assert!(served(&all).is_empty());
}

#[test]
fn only_backends_that_were_out_of_service_keep_their_connections_once_rows_have_arrived() {
    let (mut all, vip) = (balances(&[], false), service(1, false).1.vips[0]);
    let [removed, absent] = [5, 6].map(|last| (vip, IpAddr::from([10, 0, 0, last])));
    all.remember(NETWORK, Remembered::new([removed], [removed, absent], &BTreeSet::new()));
    all.forget_serving();
    assert_eq!(
        [removed, absent].map(|(vip, to)| all.of(NETWORK).keeps(vip, to, true)),
        [false, true]
    );
}

#[test]
fn remote_backends_keep_their_traffic_share_after_a_restart_unless_prefer_local_is_set() {
    let [vip, _] = service(1, false).1.vips[..] else { panic!("two addresses") };
    let slots = [1, 2, 2].map(|last| (vip, IpAddr::from([10, 0, 0, last])));
    let heavy = endpoint(1, Some(backend(1, 5)), 0);
    let count = |local| {
        let mut all = balances(&[(0, &heavy, OwnerState::Alive)], local);
        all.remember(NETWORK, Remembered::new(slots, [], &[[10, 0, 0, 1].into()].into()));
        let spread = all.of(NETWORK).get(vip).cloned().unwrap();
        [1, 2].map(|last| spread.count([10, 0, 0, last].into()))
    };
    assert_eq!((count(false), count(true)), ([1, 2], [1, 0]));
}

#[test]
fn conntrack_is_flushed_when_a_backend_is_removed_or_must_lose_its_udp_flows() {
    let (a, b) = (at(1), at(2));
    let spread = |keeps: &[(IpAddr, Kept)]| {
        Spread::new(&[], &BTreeMap::new(), keeps.iter().copied().collect())
    };
    let mut before = Balance::default();
    before.put(at(9), Some(spread(&[(a, Kept::All), (b, Kept::Connections)])));
    let (both, none) = ((true, true), (false, false));
    let keeps =
        |balance: &Balance, to| (balance.keeps(at(9), to, true), balance.keeps(at(9), to, false));
    assert_eq!(
        (keeps(&before, a), keeps(&before, b), keeps(&before, at(3))),
        (both, (true, false), none)
    );
    let then = |keeps: &[(IpAddr, Kept)]| {
        let mut after = before.clone();
        after.put(at(9), Some(spread(keeps)));
        after.ends_of(&before)
    };
    assert!(!then(&[(a, Kept::All), (b, Kept::All)]));
    assert!(then(&[(a, Kept::Connections), (b, Kept::Connections)]) && then(&[(a, Kept::All)]));
    // A flow to an address that isn't load balanced is always kept. Adding or removing a virtual address triggers a
    // conntrack flush.
    let none_at_all = Balance::default();
    assert_eq!(keeps(&none_at_all, a), both);
    assert!(none_at_all.ends_of(&before) && before.ends_of(&none_at_all));
    assert!(none_at_all.gone_since(&before).eq([at(9)]));
}

#[test]
fn adding_or_removing_a_backend_reassigns_few_load_balancer_slots() {
    let weights = |many: usize| (0..many).map(|n| (at(n), 1)).collect::<BTreeMap<_, _>>();
    let ten = Spread::new(&[], &weights(10), BTreeMap::new());
    let mut less = weights(10);
    less.remove(&at(4));
    let nine = Spread::new(ten.slots(), &less, BTreeMap::new());
    let moved = nine.slots().iter().zip(ten.slots()).filter(|(now, was)| now != was).count();
    assert_eq!((nine.slots().len(), moved), (9, 1));
    let again = Spread::new(nine.slots(), &weights(10), BTreeMap::new());
    assert_eq!(again.slots().iter().zip(nine.slots()).filter(|(now, was)| now != was).count(), 0);
}

#[test]
fn backend_weights_are_approximated_only_if_exact_weights_exceed_the_slot_limit() {
    let counts = |weights: &[u16]| -> Vec<usize> {
        let weights = weights.iter().map(|weight| usize::from(*weight));
        let weights = weights.enumerate().map(|(n, weight)| (at(n), weight)).collect();
        slots::counts(&weights).into_values().collect()
    };
    assert_eq!(counts(&[]), [0; 0]);
    assert_eq!(counts(&[7]), [1]);
    assert_eq!(counts(&[0, 5]), [1]);
    assert_eq!(counts(&[10, 20, 30]), [1, 2, 3]);
    assert_eq!(counts(&[255, 1]), [255, 1]);
    assert_eq!(counts(&[1; 300]), [1; 300]);
    let some = counts(&[256, 255, 1]);
    assert_eq!((some.iter().sum::<usize>(), some[2]), (MAX_EXACT, 1));
}

proptest! {
    #[test]
    fn slot_counts_are_proportional_to_weights(weights in proptest::collection::vec(0_u16..=256, 1..40)) {
        let weights = weights.iter().map(|weight| usize::from(*weight));
        let all: BTreeMap<IpAddr, usize> =
            weights.enumerate().map(|(n, weight)| (at(n), weight)).collect();
        let counts = slots::counts(&all);
        let total: usize = counts.values().sum();
        let sum: usize = all.values().sum();
        let some = all.values().filter(|weight| **weight > 0).count();
        prop_assert_eq!(counts.len(), some);
        prop_assert!(total <= MAX_EXACT.max(2 * some));
        for (at, count) in counts {
            // Compute the backend's proportional number of slots. The actual count may differ, because every backend
            // gets at least one slot at the expense of the others.
            let right = all[&at] * total / sum;
            prop_assert!(count >= 1);
            prop_assert!(count <= right + 1, "{} for {}", count, right);
            prop_assert!(count + some > right, "{} for {}", count, right);
        }
    }

    #[test]
    fn incremental_balancer_updates_match_a_full_rebuild(
        steps in proptest::collection::vec((0_u8..6, 0_u8..3, 0_u8..9), 1..40),
    ) {
        let states =
            [OwnerState::Alive, OwnerState::Suspect, OwnerState::Restarting, OwnerState::Failed];
        let mut rows: BTreeMap<(u8, u8), (Arc<EndpointRecord>, OwnerState)> = BTreeMap::new();
        let mut services: BTreeSet<u8> = [1].into();
        let mut all = Balances::new(HERE);
        all.put_services(&Services::new([service(1, false)]));
        let mut seen = SeenFirewall::default();
        let first = firewall::edits(&firewall_of(&all), &seen, &BTreeMap::new());
        seen = seen.edited(0, &first).unwrap();
        for (number, node, how) in steps {
            let before = firewall_of(&all);
            if how == 8 {
                if !services.remove(&number) {
                    services.insert(number);
                }
                services.insert(1);
                all.put_services(&Services::new(services.iter().map(|n| service(*n, *n == 2))));
            } else {
                let backend = backend(1 + number % 2, u16::from(how));
                let mut record = endpoint(number, Some(backend), u32::from(node));
                if number == 5 {
                    // Simulate an address conflict.
                    record.addresses = endpoint(4, None, 0).addresses;
                }
                let state = states[usize::from(how) % 4];
                let row = (how > 0).then_some((Arc::new(record), state));
                let id = EndpointId([number; 16]);
                let told = row.as_ref().map(|(record, state)| (record, *state));
                all.put_endpoint(NETWORK, NodeId([node; 16]), id, told);
                match row {
                    Some(row) => drop(rows.insert((number, node), row)),
                    None => drop(rows.remove(&(number, node))),
                }
            }
            let after = firewall_of(&all);
            let edits = after.edits_since(&before, seen.generation).unwrap();
            seen = seen.edited(seen.generation, &edits).unwrap();
            let none = BTreeMap::new();
            prop_assert_eq!(&seen.ours, &after.tables(&none));
            prop_assert_eq!(firewall::edits(&after, &seen, &none), Edits::new());
        }
        // Rebuild from scratch, in reverse order.
        let mut rebuilt = Balances::new(HERE);
        for ((number, node), (record, state)) in rows.iter().rev() {
            let id = EndpointId([*number; 16]);
            rebuilt.put_endpoint(NETWORK, NodeId([*node; 16]), id, Some((record, *state)));
        }
        rebuilt.put_services(&Services::new(services.iter().map(|n| service(*n, *n == 2))));
        for number in services {
            prop_assert_eq!(rebuilt.explain(service(number, false).0), all.explain(service(number, false).0));
        }
        prop_assert_eq!(rebuilt.of(NETWORK).len(), all.of(NETWORK).len());
    }
}

//! Tests of a node's individual components, without a running node or a network.

use netdb_gossip_core::{
    gossip::{MemberState as Seen, Setup as GossipSetup},
    packet::LAST_VERSION,
};

use super::{net::entropy, *};
use crate::node::{context::Context, timers::Timers};

const SECOND: Duration = Duration::from_secs(1);
const START: Now = Now { mono: Time(0), wall: Wall(1_700_000_000_000_000) };

fn after(elapsed: Duration) -> Now {
    Now { mono: START.mono + elapsed, wall: START.wall + elapsed }
}

fn member(id: NodeId) -> Member {
    Member { id, generation: Generation(1), revision: 0, addr: ([10, 0, 0, 1], 7946).into() }
}

/// Builds the environment, membership and store of a node that has just founded a cluster.
fn founder() -> (Env, Membership, Store) {
    let identity = Identity::generate(&mut entropy(1));
    let (id, keys, cluster) = (identity.node_id(), identity.public(), ClusterId([7; 16]));
    let ops = Node::found(cluster, &mut entropy(2), &keys, &name("n0"), START.wall);
    let records = ops.into_iter().map(|op| (op.key, op.value.unwrap())).collect();
    let loaded = disk::load(records, START.wall).unwrap();
    let config = Config::lan();
    let setup = GossipSetup {
        config: config.gossip.clone(),
        cluster,
        member: member(id),
        keyring: loaded.keyring.clone(),
        seed: 1,
        entropy: alloc::boxed::Box::new(entropy(3)),
    };
    let mut env = Env {
        config,
        identity,
        keys,
        id,
        name: name("n0"),
        cluster,
        cluster_name: Arc::new(name(CLUSTER_NETWORK)),
        phase: Phase::Running,
        version: LAST_VERSION,
        gossip: Gossip::new(setup, START),
        trial_address: None,
        rng: entropy(1),
        timers: Timers::default(),
        disk: Disk::default(),
        outputs: alloc::collections::VecDeque::new(),
        stats: NodeStats::default(),
    };
    let mut members = Membership::new(id, loaded.generation, loaded.evictions.clone(), &[]);
    let mut store = Store::new(&env, &loaded, store::SignedSince::Founding);
    store.restore(&mut env, &members, START, loaded);
    members.load_admissions(&env, &store);
    members.observe_self(&env, &mut store, START);
    (env, members, store)
}

#[test]
fn a_request_times_out_once_and_a_late_response_is_ignored() {
    let (mut env, members, mut store) = founder();
    let (me, mut requests) = (env.id, Requests::default());
    let cx = &mut Context { env: &mut env, members: &members, store: &mut store };
    let id = requests.send_request(cx, START, me, &name("t"), Vec::new(), Channel::Frame).unwrap();
    assert!(matches!(cx.env.outputs.pop_front(), Some(Output::Request { .. })));

    let deadline = after(REQUEST_TIMEOUT);
    assert_eq!(cx.env.timers.next(), Some(deadline.mono));
    requests.expire_requests(cx.env, deadline);
    requests.respond(cx, deadline, me, id, Some(Vec::new()));
    let outputs = env.outputs.make_contiguous();
    assert!(matches!(outputs, [Output::Response { answer: Err(RequestFailure::TimedOut), .. }]));
}

#[test]
fn an_address_conflict_is_reported_only_if_both_nodes_stay_alive() {
    for (later, reports) in [(Seen::Alive, 1), (Seen::Down, 0)] {
        let (mut env, mut members, mut store) = founder();
        let (other, mut conflicts) = (member(NodeId([2; 16])), Conflicts::default());
        let nodes = [env.id, other.id];
        members.observe(&mut store, START, other, Seen::Alive);
        conflicts.check_claim_later(&mut env, START, other.addr.to_string(), nodes);
        members.observe(&mut store, START, other, later);
        conflicts.confirm_conflicts(&mut env, &members, after(SECOND * 600));
        assert_eq!(env.outputs.len(), reports);
    }
}

#[test]
fn a_protocol_upgrade_is_proposed_only_after_all_nodes_have_supported_it_for_a_while() {
    let (mut env, members, mut store) = founder();
    let cx = &mut Context { env: &mut env, members: &members, store: &mut store };
    let mut versions = Versions::new(NEXT_VERSION);
    assert_eq!(versions.version_to_write(cx, START), None);
    assert_eq!(versions.version_to_write(cx, after(UPGRADE_SETTLE / 2)), None);
    assert_eq!(versions.version_to_write(cx, after(UPGRADE_SETTLE)), Some(NEXT_VERSION));
}

#[test]
fn a_node_with_a_new_address_does_not_gossip_until_it_has_checked_for_a_running_clone() {
    let (mut env, ..) = founder();
    assert!(!Incarnation::new(Some(env.gossip.me().addr)).start_probing(&mut env, START));

    let mut moved = Incarnation::new(Some(([10, 0, 0, 9], 7946).into()));
    assert!(moved.start_probing(&mut env, START) && env.gossip.is_silent());
    assert_eq!((0..10).take_while(|_| moved.probe_again(&mut env, START)).count(), 3);
    assert!(!env.gossip.is_silent());
}

#[test]
fn each_reattachment_to_a_network_gets_a_new_attachment_number() {
    let (mut env, members, mut store) = founder();
    for number in 1..=3 {
        let network = store.create_network(&mut env, &name("net")).unwrap();
        assert_eq!(store.get(&network).unwrap().attachment, number);
        store.delete_network(&mut env, &members, &network);
    }
}

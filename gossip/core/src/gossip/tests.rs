//! Tests of the whole gossip core on a small simulated network.

use alloc::vec::Vec;
use core::time::Duration;

use super::{
    Member, MemberEvent, MemberState, SendError,
    net::{Net, addr, id, member},
};
use crate::{config::Config, identity::Generation};

const SECOND: Duration = Duration::from_secs(1);

fn lan(count: usize, seed: u64) -> Net {
    Net::joined(Config::lan(), count, seed)
}

fn all(net: &Net) -> Vec<usize> {
    (0..net.nodes.len()).collect()
}

fn but(net: &Net, out: usize) -> Vec<usize> {
    all(net).into_iter().filter(|index| *index != out).collect()
}

fn events_of(event: &MemberEvent, index: usize) -> bool {
    match event {
        MemberEvent::Up(m)
        | MemberEvent::Suspected(m)
        | MemberEvent::Trusted(m)
        | MemberEvent::Down(m)
        | MemberEvent::Renewed { new: m, .. } => m.id == id(index),
        _ => false,
    }
}

#[test]
fn all_nodes_see_each_other_alive_after_joining_clusters_of_two_and_ten() {
    for count in [2, 10] {
        let mut net = Net::new(Config::lan(), count, 1);
        (1..count).for_each(|index| net.join(index, 0));
        net.until(2 * SECOND, "joined", |net| net.agree(&all(net), &all(net), MemberState::Alive));
        net.run(30 * SECOND);
        for at in all(&net) {
            assert_eq!(net.count(at, |event| matches!(event, MemberEvent::Up(_))), count - 1);
            assert_eq!(net.nodes[at].events.len(), count - 1, "nothing but Up");
            assert_eq!(net.nodes[at].gossip.local_health(), 0);
            assert_eq!(net.nodes[at].gossip.stats().drops.total(), 0);
        }
    }
}

#[test]
fn all_peers_mark_a_killed_node_suspect_then_down_and_then_up_after_its_restart() {
    let mut net = lan(25, 2);
    let others = but(&net, 7);
    net.nodes[7].up = false;
    let suspected = |net: &Net| {
        but(net, 7).iter().all(|at| {
            net.count(*at, |event| matches!(event, MemberEvent::Suspected(m) if m.id == id(7))) == 1
        })
    };
    net.until(3 * SECOND, "suspected", suspected);
    net.until(4 * SECOND, "down", |net| net.agree(&others, &[7], MemberState::Down));
    for at in &others {
        let told: Vec<_> = net.nodes[*at].events.iter().map(|(_, event)| *event).collect();
        assert_eq!(told, [MemberEvent::Suspected(member(7)), MemberEvent::Down(member(7))]);
    }
    let again = Member { generation: Generation(1_800_000_100), ..member(7) };
    net.nodes.remove(7);
    net.add(again);
    let last = net.nodes.len() - 1;
    net.join(last, 0);
    let up = |net: &Net| {
        (0..last)
            .all(|at| net.nodes[at].gossip.member(again.id) == Some((&again, MemberState::Alive)))
    };
    net.until(2 * SECOND, "up again", up);
    assert!(net.nodes[3].events.iter().any(|(_, event)| *event == MemberEvent::Up(again)));
}

#[test]
fn peers_report_a_quickly_restarted_node_as_restarted_without_marking_it_down() {
    let mut net = lan(5, 3);
    let old = *net.nodes[4].gossip.me();
    let new = Member { generation: Generation(1_800_000_100), ..old };
    net.nodes.pop();
    net.add(new);
    net.join(4, 0);
    net.run(10 * SECOND);
    for node in &net.nodes[..4] {
        let told: Vec<_> = node.events.iter().map(|(_, event)| *event).collect();
        assert_eq!(told, [MemberEvent::Renewed { old, new }]);
    }
}

#[test]
fn a_node_that_leaves_is_marked_down_immediately_and_can_rejoin_later() {
    let mut net = lan(10, 4);
    net.with(3, super::Gossip::leave);
    let others = but(&net, 3);
    net.until(SECOND, "gone", |net| net.agree(&others, &[3], MemberState::Down));
    net.run(20 * SECOND);
    assert!(net.agree(&others, &[3], MemberState::Down), "stays away");
    let again = Generation(1_800_000_100);
    net.with(3, |gossip, now| gossip.renew(now, again));
    net.join(3, 0);
    net.until(2 * SECOND, "back", |net| net.agree(&others, &[3], MemberState::Alive));
    net.run(10 * SECOND);
    assert!(net.agree(&all(&net), &all(&net), MemberState::Alive));
}

#[test]
fn a_briefly_partitioned_node_refutes_the_suspicion_that_it_has_failed() {
    let mut net = lan(10, 5);
    // Partition node 6 from the others for less than the suspicion timeout.
    net.nodes[6].group = 1;
    let others = but(&net, 6);
    net.until(4 * SECOND, "suspected", |net| {
        others.iter().all(|at| net.state(*at, 6) == Some(MemberState::Suspect))
    });
    net.nodes[6].group = 0;
    net.until(2 * SECOND, "trusted", |net| net.agree(&others, &[6], MemberState::Alive));
    net.run(10 * SECOND);
    for at in others {
        let told: Vec<_> = net.nodes[at].events.iter().map(|(_, event)| *event).collect();
        assert_eq!(
            told.iter().filter(|event| events_of(event, 6)).copied().collect::<Vec<_>>(),
            [MemberEvent::Suspected(member(6)), MemberEvent::Trusted(member(6))]
        );
    }
    assert!(net.nodes[6].gossip.stats().membership.refutations > 0);
}

#[test]
fn a_live_node_that_was_declared_down_rejoins_by_incrementing_its_revision_number() {
    let mut net = lan(10, 6);
    net.nodes[6].group = 1;
    let others = but(&net, 6);
    net.until(10 * SECOND, "down", |net| net.agree(&others, &[6], MemberState::Down));
    net.nodes[6].group = 0;
    net.until(35 * SECOND, "up", |net| net.agree(&all(net), &all(net), MemberState::Alive));
    let me = *net.nodes[6].gossip.me();
    assert_eq!(me.generation, member(6).generation);
    assert!(me.revision > 0);
}

#[test]
fn a_node_returning_from_a_partition_does_not_get_healthy_nodes_declared_down() {
    for seed in 0..5 {
        let mut net = lan(10, 200 + seed);
        net.nodes[6].group = 1;
        let others = but(&net, 6);
        net.until(60 * SECOND, "split", |net| net.agree(&[6], &others, MemberState::Down));
        net.nodes[6].group = 0;
        net.until(35 * SECOND, "back", |net| net.agree(&all(net), &all(net), MemberState::Alive));
        for at in &others {
            let mut told = net.nodes[*at].events.iter().map(|(_, event)| event);
            let down =
                |event: &&MemberEvent| matches!(event, MemberEvent::Down(m) if m.id != id(6));
            assert_eq!(told.find(down), None, "seed {seed}, n{at}");
        }
    }
}

#[test]
fn both_sides_of_a_partition_see_each_other_alive_again_after_it_ends() {
    for seed in 0..5 {
        let mut net = lan(10, 100 + seed);
        (5..10).for_each(|index| net.nodes[index].group = 1);
        let (left, right): (Vec<_>, Vec<_>) = ((0..5).collect(), (5..10).collect());
        net.until(20 * SECOND, "split", |net| {
            net.agree(&left, &right, MemberState::Down)
                && net.agree(&right, &left, MemberState::Down)
        });
        assert!(net.agree(&left, &left, MemberState::Alive));
        net.run(60 * SECOND);
        net.nodes.iter_mut().for_each(|node| node.group = 0);
        net.until(10 * SECOND, "healed", |net| net.agree(&all(net), &all(net), MemberState::Alive));
    }
}

#[test]
fn two_nodes_at_one_address_report_a_conflict_and_stay_alive() {
    let mut net = lan(4, 8);
    net.add(Member { addr: addr(2), ..member(4) });
    net.join(4, 0);
    net.run(150 * SECOND);
    let conflict = |event: &MemberEvent| {
        let pair = [id(2).min(id(4)), id(2).max(id(4))];
        matches!(event, MemberEvent::AddressConflict { address, one, other }
            if *address == addr(2) && [*one, *other] == pair)
    };
    for at in all(&net) {
        assert_eq!(net.count(at, conflict), 3, "once a minute at {at}");
        assert_eq!(net.count(at, |event| matches!(event, MemberEvent::Down(_))), 0);
    }
    assert!(net.agree(&all(&net), &all(&net), MemberState::Alive));
}

#[test]
fn an_address_change_causes_no_suspect_or_down_event() {
    let mut net = lan(6, 9);
    net.with(2, |gossip, now| gossip.change_address(now, addr(200)));
    net.until(3 * SECOND, "known", |net| {
        but(net, 2).iter().all(|at| {
            net.nodes[*at].gossip.member(id(2)).is_some_and(|(member, _)| member.addr == addr(200))
        })
    });
    net.run(20 * SECOND);
    for at in but(&net, 2) {
        let told: Vec<_> = net.nodes[at].events.iter().map(|(_, event)| *event).collect();
        assert!(matches!(told.as_slice(), [MemberEvent::Renewed { .. }]), "{told:?}");
    }
}

#[test]
fn peers_tell_a_node_restored_from_a_snapshot_that_its_restart_counter_is_outdated() {
    let mut net = lan(5, 10);
    net.with(1, |gossip, now| gossip.renew(now, Generation(1_900_000_000)));
    net.run(5 * SECOND);
    let known: Vec<_> =
        net.nodes[0].gossip.members().map(|(member, state)| (*member, state)).collect();
    // Restore node 1 from an older copy of its disk, so that it has its original, lower generation.
    net.nodes.remove(1);
    net.add(member(1));
    let last = net.nodes.len() - 1;
    net.with(last, |gossip, now| gossip.contact(now, &known));
    let seen = MemberEvent::GenerationSeen(Generation(1_900_000_000));
    net.until(2 * SECOND, "told", |net| net.count(last, |event| *event == seen) == 1);
    net.with(last, |gossip, now| gossip.renew(now, Generation(1_900_000_001)));
    net.until(2 * SECOND, "back", |net| {
        (0..last).all(|at| {
            net.nodes[at].gossip.member(id(1)).is_some_and(|(m, state)| {
                m.generation == Generation(1_900_000_001) && state == MemberState::Alive
            })
        })
    });
}

#[test]
fn a_node_detects_a_clone_of_itself_running_at_another_address() {
    let mut net = lan(5, 10);
    let known: Vec<_> =
        net.nodes[0].gossip.members().map(|(member, state)| (*member, state)).collect();
    // A copy of node 1's state starts on another host, with a later generation.
    let copy = Generation(1_900_000_000);
    net.add(Member { generation: copy, addr: addr(77), ..member(1) });
    let last = net.nodes.len() - 1;
    net.with(last, |gossip, now| gossip.contact(now, &known));
    let seen = MemberEvent::GenerationSeen(copy);
    net.until(5 * SECOND, "told", |net| net.count(1, |event| *event == seen) > 0);
}

/// Two running nodes in a cluster of `count`, whose other nodes are down.
fn pair(count: usize) -> Net {
    let mut net = lan(count, 1);
    net.nodes.iter_mut().skip(2).for_each(|node| node.up = false);
    net.run(30 * SECOND);
    net
}

#[test]
fn the_only_running_peer_is_declared_down_after_one_suspicion_timeout() {
    for count in [2, 3] {
        let mut net = pair(count);
        net.nodes[1].up = false;
        net.until(2 * SECOND, "suspected", |net| net.agree(&[0], &[1], MemberState::Suspect));
        net.until(2 * SECOND, "down", |net| net.agree(&[0], &[1], MemberState::Down));
        assert_eq!(net.nodes[0].gossip.local_health(), 0);
    }
}

#[test]
fn further_failed_probes_dont_extend_a_long_suspicion() {
    let mut net = Net::joined(Config { suspicion: 20 * SECOND, ..Config::lan() }, 2, 1);
    net.nodes[1].up = false;
    net.until(2 * SECOND, "suspected", |net| net.agree(&[0], &[1], MemberState::Suspect));
    net.until(21 * SECOND, "down", |net| net.agree(&[0], &[1], MemberState::Down));
}

#[test]
fn short_pauses_and_packet_loss_are_no_worse_for_two_nodes_than_for_three() {
    let [three, pairs @ ..] = [lan(3, 1), pair(2), pair(3)].map(|mut net| {
        net.loss_percent = 30;
        net.run(900 * SECOND);
        let suspicions =
            net.count(0, |event| matches!(event, MemberEvent::Suspected(m) if m.id == id(1)));
        net.loss_percent = 10;
        for _ in 0..20 {
            net.run(10 * SECOND);
            net.pause(1);
            net.run(2 * SECOND);
            net.wake(1);
        }
        assert_eq!(net.count(0, |event| matches!(event, MemberEvent::Down(m) if m.id == id(1))), 0);
        suspicions
    });
    assert!(pairs.iter().all(|pair| *pair <= three), "suspicions: {pairs:?} against {three}");
}

#[test]
fn a_nodes_local_health_score_worsens_while_it_is_isolated_and_recovers_afterwards() {
    let mut net = lan(10, 11);
    net.nodes[4].group = 1;
    let worst = net.until(30 * SECOND, "doubt", |net| net.nodes[4].gossip.local_health() >= 2);
    assert!(worst > Duration::ZERO);
    net.nodes[4].group = 0;
    net.until(120 * SECOND, "health", |net| net.nodes[4].gossip.local_health() == 0);
    net.until(60 * SECOND, "together", |net| net.agree(&all(net), &all(net), MemberState::Alive));
}

#[test]
fn a_paused_node_causes_no_false_suspicions_when_it_resumes() {
    for seed in 0..10 {
        let mut net = lan(10, 200 + seed);
        net.pause(3);
        net.run(20 * SECOND);
        net.wake(3);
        net.until(10 * SECOND, "together", |net| {
            net.agree(&all(net), &all(net), MemberState::Alive)
        });
        net.run(5 * SECOND);
        for at in all(&net) {
            let wrong = |event: &MemberEvent| matches!(event, MemberEvent::Suspected(m) | MemberEvent::Down(m) if m.id != id(3));
            assert_eq!(net.count(at, wrong), 0);
        }
    }
}

#[test]
fn a_node_that_missed_a_suspects_refutation_does_not_declare_the_suspect_down() {
    for seed in 0..10 {
        let mut net = lan(10, 300 + seed);
        net.pause(3);
        net.until(2 * SECOND, "suspected", |net| {
            but(net, 3).iter().all(|at| {
                net.nodes[*at].gossip.member(id(3)).is_some_and(|(_, s)| s == MemberState::Suspect)
            })
        });
        net.nodes[6].group = 1;
        net.wake(3);
        net.run(SECOND / 3);
        net.nodes[6].group = 0;
        net.run(5 * SECOND);
        for at in all(&net) {
            let down = |event: &MemberEvent| matches!(event, MemberEvent::Down(m) if m.id == id(3));
            assert_eq!(net.count(at, down), 0, "seed {seed}, node {at}");
        }
    }
}

#[test]
fn no_node_is_declared_down_at_20_percent_packet_loss() {
    let mut net = lan(10, 12);
    net.loss_percent = 20;
    net.run(300 * SECOND);
    for at in all(&net) {
        assert_eq!(net.count(at, |event| matches!(event, MemberEvent::Down(_))), 0);
    }
}

#[test]
fn cluster_time_converges_on_the_median_of_the_node_clocks() {
    let mut net = lan(5, 13);
    for (index, ahead) in [0, 2_000_000, -3_000_000, 500_000, 40_000_000].into_iter().enumerate() {
        net.nodes[index].ahead = ahead;
    }
    net.run(300 * SECOND);
    for at in all(&net) {
        let cluster = net.nodes[at].ahead + net.nodes[at].gossip.cluster_offset();
        assert!((cluster - 500_000).abs() < 1_000, "{at}: {cluster}");
    }
}

#[test]
fn sending_fails_with_distinct_errors_for_unknown_peers_down_peers_and_oversized_frames() {
    let mut net = lan(2, 14);
    let max = net.nodes[0].gossip.max_frame();
    let mut send = |to, len: usize| {
        net.with(0, |gossip, now| gossip.send(now, id(to), alloc::vec![0; len].into(), 0, true))
    };
    assert_eq!(send(9, 1), Err(SendError::Unknown));
    assert_eq!(send(0, 1), Err(SendError::Unknown));
    assert_eq!(send(1, max + 1), Err(SendError::TooLarge { len: max + 1, max }));
    assert_eq!(send(1, max), Ok(()));
    net.run(SECOND);
    assert_eq!(net.nodes[1].received.len(), 1);
    assert!(net.largest <= 1400);
    net.nodes[1].up = false;
    net.until(20 * SECOND, "down", |net| net.state(0, 1) == Some(MemberState::Down));
    let refused = net.with(0, |gossip, now| gossip.send(now, id(1), [1u8][..].into(), 0, true));
    assert_eq!(refused, Err(SendError::Down));
}

#[test]
fn the_same_seed_produces_the_same_events() {
    let history = |seed| {
        let mut net = lan(8, seed);
        net.loss_percent = 10;
        net.nodes[2].group = 1;
        net.run(20 * SECOND);
        net.nodes[2].group = 0;
        net.run(20 * SECOND);
        (net.packets, net.nodes.iter().map(|node| node.events.clone()).collect::<Vec<_>>())
    };
    assert_eq!(history(15), history(15));
    assert_ne!(history(15).0, history(16).0);
}

#[test]
fn a_missed_membership_update_is_recovered_by_comparing_member_list_hashes() {
    let mut net = lan(10, 17);
    // Node 4 is partitioned while another node joins. It returns after the gossip about the join has ended, but before
    // it is declared down.
    net.nodes[4].group = 1;
    net.add(member(10));
    net.join(10, 0);
    net.run(SECOND);
    assert_eq!(net.state(0, 10), Some(MemberState::Alive));
    net.nodes[4].group = 0;
    net.until(10 * SECOND, "told", |net| net.agree(&all(net), &all(net), MemberState::Alive));
    let noticed = |at: &usize| net.nodes[*at].gossip.stats().membership.differences > 0;
    assert!(all(&net).iter().any(noticed), "by comparing, not by chance");
}

#[test]
fn down_members_are_forgotten_after_the_timeout() {
    let config = Config { forget_down_after: 120 * SECOND, ..Config::lan() };
    let mut net = Net::joined(config, 4, 18);
    net.nodes[3].up = false;
    net.run(100 * SECOND);
    assert!(net.agree(&[0, 1, 2], &[3], MemberState::Down));
    net.run(120 * SECOND);
    assert!((0..3).all(|at| net.state(at, 3).is_none()));
    let quiet = net.packets;
    net.run(10 * SECOND);
    assert!(net.packets - quiet < 100, "nobody calls it any more");
}

#[test]
fn the_gossip_state_machine_implements_send_and_sync() {
    fn is_send_and_sync<T: Send + Sync>() {}
    is_send_and_sync::<super::Gossip>();
}

/// Builds a cluster in which node 0 has received packets only from node 1 for a minute. With `both_ways`, node 0 can
/// also send only to node 1.
fn with_one_neighbour(count: usize, seed: u64, both_ways: bool) -> Net {
    let mut net = lan(count, seed);
    net.cuts.extend((2..count).map(|other| (other, 0)));
    net.cuts.extend((2..count).filter(|_| both_ways).map(|other| (0, other)));
    net.run(60 * SECOND);
    net.nodes.iter_mut().for_each(|node| node.events.clear());
    net
}

#[test]
fn a_node_that_reaches_only_one_peer_is_not_declared_down() {
    for (count, seed) in [(3, 1), (8, 2), (8, 3), (8, 4), (16, 5), (16, 6), (40, 7), (40, 8)] {
        let mut net = with_one_neighbour(count, seed, seed % 2 == 0);
        net.run(120 * SECOND);
        for at in all(&net) {
            let failed = net.count(at, |event| matches!(event, MemberEvent::Down(_)));
            assert_eq!(failed, 0, "seed {seed}, at {at}");
            assert_ne!(net.state(at, 0), Some(MemberState::Down), "seed {seed}, at {at}");
            // In a larger cluster, the members that are randomly chosen for an indirect probe may not include the only
            // node that can reach node 0. Node 0 may therefore be suspected.
            let suspected = net.count(at, |event| matches!(event, MemberEvent::Suspected(_)));
            assert!(count > 16 || suspected <= 1, "seed {seed}, at {at}: {suspected}");
        }
    }
}

#[test]
fn a_node_reachable_via_one_peer_stays_up_under_packet_loss_and_is_down_if_the_peer_dies() {
    let mut net = with_one_neighbour(8, 1, true);
    net.loss_percent = 5;
    net.run(300 * SECOND);
    for at in all(&net) {
        assert_eq!(net.count(at, |event| matches!(event, MemberEvent::Down(_))), 0, "at {at}");
    }
    net.loss_percent = 0;
    net.nodes[1].up = false;
    let rest: Vec<usize> = (2..8).collect();
    net.until(15 * SECOND, "both are down", |net| net.agree(&rest, &[0, 1], MemberState::Down));
}

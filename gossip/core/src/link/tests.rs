//! Tests of frame delivery between two nodes.

use alloc::{collections::BTreeSet, sync::Arc, vec, vec::Vec};
use core::{net::SocketAddr, time::Duration};

use crate::{
    config::Config,
    gossip::{
        Gossip, Member, MemberEvent, MemberState, Output, SendError,
        net::{Net, acquaint, addr, gossip, id, member},
    },
    identity::Generation,
    time::{Now, Time, Wall},
};

const MS: Duration = Duration::from_millis(1);

fn pair(seed: u64) -> Net {
    Net::joined(Config::lan(), 2, seed)
}

fn frame(token: u64) -> Arc<[u8]> {
    token.to_le_bytes().into()
}

fn send(net: &mut Net, token: u64) -> Result<(), SendError> {
    net.with(0, |gossip, now| gossip.send(now, id(1), frame(token), token, true))
}

fn arrived(net: &Net) -> BTreeSet<u64> {
    let number = |frame: &[u8]| u64::from_le_bytes(frame.try_into().unwrap());
    net.nodes[1].received.iter().map(|(_, frame)| number(frame)).collect()
}

#[test]
fn every_frame_arrives_despite_packet_loss() {
    for seed in 0..5 {
        let mut net = pair(seed);
        net.loss_percent = 20;
        let wanted: BTreeSet<u64> = (0..2_000).collect();
        for token in &wanted {
            send(&mut net, *token).unwrap();
            net.run(MS / 4);
        }
        for _ in 0..20 {
            net.run(500 * MS);
            // Act as the upper layer, and send again the frames that the link reported as lost.
            for (to, token, lost) in core::mem::take(&mut net.nodes[0].lost) {
                assert_eq!((to, &*lost), (id(1), &*frame(token)));
                send(&mut net, token).unwrap();
            }
        }
        assert_eq!(arrived(&net), wanted);
        assert_eq!(net.nodes[0].gossip.queued(id(1)), 0);
        let stats = net.nodes[0].gossip.stats().link;
        assert!(stats.frames_repeated > 200, "{stats:?}");
    }
}

#[test]
fn without_loss_frames_share_packets_and_are_not_retransmitted() {
    let mut net = pair(1);
    let before = net.packets;
    net.with(0, |gossip, now| {
        (0..40).for_each(|token| gossip.send(now, id(1), frame(token), token, true).unwrap());
    });
    assert_eq!(net.packets - before, 1);
    net.run(10 * MS);
    assert_eq!(net.packets - before, 2, "and one ack");
    assert_eq!(arrived(&net).len(), 40);
    let stats = net.nodes[0].gossip.stats().link;
    assert_eq!((stats.frames_acked, stats.frames_repeated), (40, 0));
}

#[test]
fn an_ack_is_piggybacked_on_the_response() {
    let now = Now { mono: Time(1), wall: Wall(1) };
    let [mut one, mut two] = [0, 1].map(|index| {
        let mut gossip = gossip(&Config::lan(), member(index), 1, now);
        acquaint(&mut gossip, now, 1 - index);
        gossip.contact(now, &[(member(1 - index), MemberState::Alive)]);
        packets(&mut gossip, now);
        gossip
    });
    one.send(now, id(1), frame(1), 1, true).unwrap();
    let [mut question] = packets(&mut one, now).try_into().unwrap();
    two.handle_packet(now, addr(0), &mut question);
    two.send(now, id(0), frame(2), 2, true).unwrap();
    let [mut answer] = packets(&mut two, now).try_into().unwrap();
    one.handle_packet(now, addr(1), &mut answer);
    assert_eq!(one.stats().link.frames_acked, 1);
    assert_eq!(
        one.poll_output(now),
        Some(Output::Received { from: id(1), frame: frame(2).to_vec() })
    );
}

fn packets(gossip: &mut Gossip, now: Now) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    let mut kept = Vec::new();
    while let Some(output) = gossip.poll_output(now) {
        match output {
            Output::Packet { bytes, .. } => packets.push(bytes),
            other => kept.push(other),
        }
    }
    assert!(kept.iter().all(|output| !matches!(output, Output::Lost { .. })));
    packets
}

#[test]
fn frames_dropped_because_their_sender_is_marked_as_down_are_not_acknowledged() {
    for seed in 0..10 {
        let mut net = Net::joined(Config::lan(), 12, 40 + seed);
        let last = 11;
        net.nodes[last].up = false;
        net.until(10_000 * MS, "down", |net| {
            (0..last).all(|at| net.state(at, last) == Some(MemberState::Down))
        });
        net.nodes.pop();
        net.add(Member { generation: Generation(1_800_000_100), ..member(last) });
        let others: Vec<_> = (0..last).map(|at| (member(at), MemberState::Alive)).collect();
        net.with(last, |gossip, now| gossip.contact(now, &others));
        for token in 0..40 {
            net.with(last, |gossip, now| {
                (0..last)
                    .for_each(|at| gossip.send(now, id(at), frame(token), token, true).unwrap());
            });
            net.run(3 * MS);
        }
        net.run(5_000 * MS);
        for (at, token) in (0..last).flat_map(|at| (0..40).map(move |token| (at, token))) {
            let advertised =
                net.nodes[last].lost.iter().any(|(to, lost, _)| (*to, *lost) == (id(at), token));
            let taken = net.nodes[at].received.iter().any(|(_, got)| **got == *frame(token));
            assert!(
                advertised || taken,
                "seed {seed}, node {at}: frame {token} was dropped, and acknowledged"
            );
        }
    }
}

#[test]
fn frames_sent_to_an_already_unresponsive_peer_are_immediately_reported_as_delayed() {
    let mut net = pair(3);
    (0..50).for_each(|token| {
        send(&mut net, token).unwrap();
        net.run(5 * MS);
    });
    net.nodes[1].up = false;
    send(&mut net, 98).unwrap();
    net.until(100 * MS, "late", |net| net.nodes[0].late == [(id(1), 98)]);
    send(&mut net, 99).unwrap();
    let took = net.until(200 * MS, "late", |net| net.nodes[0].late.len() == 2);
    assert_eq!(took, Duration::ZERO);
    net.run(300 * MS);
    assert_eq!(net.nodes[0].late.len(), 2, "told once");
}

#[test]
fn the_retransmission_timeout_grows_quickly_when_a_peers_latency_increases() {
    let links = Config::lan();
    let (min_rto, initial_rto) = (links.min_rto, links.initial_rto);
    let mut net = Net::joined(Config { min_rto, initial_rto, ..Config::wan() }, 2, 3);
    let talk = |net: &mut Net, seconds: u64| {
        let before = net.nodes[0].gossip.stats().link.frames_repeated;
        for token in 0..seconds * 10 {
            send(net, token).unwrap();
            net.run(100 * MS);
        }
        net.nodes[0].gossip.stats().link.frames_repeated - before
    };
    assert_eq!(talk(&mut net, 2), 0);
    // With this delay, each frame uses up its retransmissions before the first ack can arrive.
    net.delay = 350 * MS;
    assert!(talk(&mut net, 10) > 0);
    assert_eq!(talk(&mut net, 10), 0, "repeating only adds to what is slow");
    net.delay = MS;
    talk(&mut net, 10);
    assert!(net.nodes[0].gossip.rtt(id(1)).unwrap() < 5 * MS, "and when it is quick again");
}

#[test]
fn packets_acknowledged_after_their_timeout_do_not_raise_the_measured_loss_rate() {
    let mut net = pair(3);
    for token in 0..50 {
        send(&mut net, token).unwrap();
        net.run(5 * MS);
    }
    net.pause(1);
    send(&mut net, 99).unwrap();
    net.run(50 * MS);
    net.wake(1);
    net.run(50 * MS);
    let gossip = &net.nodes[0].gossip;
    assert!(gossip.stats().link.frames_repeated > 0);
    assert_eq!(gossip.link(id(1)).unwrap().loss, 0);
}

#[test]
fn frames_to_a_dead_peer_are_reported_lost_after_retransmissions_with_backoff() {
    let mut net = pair(3);
    (0..50).for_each(|token| {
        send(&mut net, token).unwrap();
        net.run(5 * MS);
    });
    assert!(net.nodes[0].gossip.rtt(id(1)).unwrap() < 5 * MS);
    net.nodes[1].up = false;
    let before = net.packets;
    send(&mut net, 99).unwrap();
    let took = net.until(2000 * MS, "lost", |net| net.nodes[0].lost.len() == 1);
    // The expected time is the sum of the retransmission timeouts: 5 + 5 + 10 + 20 + 40 + 80 + 160 + 320 ms.
    assert_eq!(took, 640 * MS);
    let sent = net.packets - before;
    assert!((8..=16).contains(&sent), "{sent} packets, pings among them");
    assert_eq!(net.nodes[0].lost[0], (id(1), 99, frame(99)));
    assert_eq!(net.nodes[0].late, [(id(1), 99)], "told once, while it was still repeated");
    assert!(!net.nodes[0].gossip.is_responsive(id(1)));
    assert_eq!(net.nodes[0].gossip.queued(id(1)), 0);
}

#[test]
fn pending_frames_are_reported_lost_when_the_peer_fails_or_restarts() {
    let mut net = Net::joined(Config { max_retries: 16, ..Config::lan() }, 2, 4);
    net.nodes[1].up = false;
    send(&mut net, 1).unwrap();
    net.until(20_000 * MS, "down", |net| net.state(0, 1) == Some(MemberState::Down));
    assert_eq!(net.nodes[0].lost.len(), 1);

    let mut net = Net::joined(Config { max_retries: 16, ..Config::lan() }, 2, 5);
    net.loss_percent = 100;
    send(&mut net, 1).unwrap();
    net.run(MS);
    net.loss_percent = 0;
    net.with(1, |gossip, now| gossip.renew(now, Generation(1_900_000_000)));
    net.run(2 * MS);
    assert_eq!(net.nodes[0].lost.len(), 1);
}

#[test]
fn packets_in_flight_and_bytes_queued_for_an_unresponsive_peer_are_bounded() {
    let config = Config { queue_bytes: 64 * 1024, ..Config::lan() };
    let mut net = Net::joined(config, 2, 6);
    net.nodes[1].up = false;
    let before = net.packets;
    let big: Arc<[u8]> = vec![7; net.nodes[0].gossip.max_frame()].into();
    let mut taken = 0;
    while net.with(0, |gossip, now| gossip.send(now, id(1), big.clone(), 0, true)).is_ok() {
        taken += 1;
    }
    assert_eq!(taken, 64 * 1024 / (big.len() + 3));
    assert_eq!(net.packets - before, 8, "the first window");
    let queued = net.nodes[0].gossip.queued(id(1));
    assert!(queued <= 64 * 1024 && queued > 60 * 1024);
    let full = net.with(0, |gossip, now| gossip.send(now, id(1), big.clone(), 0, true));
    assert_eq!(full, Err(SendError::Full));
}

#[test]
fn a_retransmission_does_not_take_a_full_queue_beyond_its_limit() {
    let config = Config { queue_bytes: 64 * 1024, ..Config::lan() };
    let mut net = Net::joined(config, 2, 6);
    net.nodes[1].up = false;
    let small: Arc<[u8]> = vec![7; 10].into();
    while net.with(0, |gossip, now| gossip.send(now, id(1), small.clone(), 0, true)).is_ok() {}
    let queued = net.nodes[0].gossip.queued(id(1));
    assert_eq!(queued, 64 * 1024 / 12 * 12, "frames in flight count with their headers too");
    for _ in 0..300 {
        net.run(MS);
        assert!(net.nodes[0].gossip.queued(id(1)) <= queued);
    }
}

#[test]
fn the_congestion_window_grows_to_its_configured_limit_and_no_further() {
    let mut net = pair(7);
    let big: Arc<[u8]> = vec![7; net.nodes[0].gossip.max_frame()].into();
    for _ in 0..200 {
        net.with(0, |gossip, now| {
            gossip.send(now, id(1), big.clone(), 0, true).unwrap();
        });
        net.run(MS / 10);
    }
    net.run(50 * MS);
    let before = net.packets;
    net.nodes[1].up = false;
    net.with(0, |gossip, now| {
        (0..200).for_each(|_| gossip.send(now, id(1), big.clone(), 0, true).unwrap());
    });
    assert_eq!(net.packets - before, 64);
}

#[test]
fn unreliable_frames_are_not_retransmitted() {
    let mut net = pair(8);
    net.loss_percent = 100;
    net.with(0, |gossip, now| gossip.send(now, id(1), frame(1), 1, false).unwrap());
    net.loss_percent = 0;
    net.with(0, |gossip, now| gossip.send(now, id(1), frame(2), 2, false).unwrap());
    net.run(300 * MS);
    assert_eq!(arrived(&net), BTreeSet::from([2]));
    assert!(net.nodes[0].lost.is_empty());
    assert_eq!(net.nodes[0].gossip.queued(id(1)), 0);
}

#[test]
fn packets_from_a_restarted_sender_are_not_dropped_as_replays() {
    let mut net = pair(9);
    (0..100).for_each(|token| send(&mut net, token).unwrap());
    net.run(50 * MS);
    net.with(0, |gossip, now| Gossip::renew(gossip, now, Generation(1_900_000_000)));
    (100..200).for_each(|token| send(&mut net, token).unwrap());
    net.run(50 * MS);
    assert_eq!(arrived(&net), (0..200).collect());
    let drops: Vec<_> = net.nodes[1].gossip.stats().drops.iter().filter(|(_, n)| *n > 0).collect();
    assert!(drops.is_empty(), "{drops:?}");
}

/// Two nodes that share a private network in addition to the common network.
#[test]
fn packets_use_a_private_address_while_it_is_reachable() {
    let mut net = Net::new(Config::lan(), 2, 1);
    let near = [1, 2].map(|n| vec![SocketAddr::from(([172, 16, 0, n], 7946))]);
    let routes = |net: &Net| [0, 1].map(|at| net.nodes[at].gossip.route(id(1 - at)).unwrap());
    (0..2).for_each(|at| net.nodes[at].further = near[at].clone());
    net.join(1, 0);
    net.run(2_000 * MS);
    assert_eq!(routes(&net), [addr(1), addr(0)]);
    for at in 0..2 {
        net.with(at, |gossip, _| gossip.set_further(id(1 - at), near[1 - at].clone()));
    }
    net.run(10 * MS);
    assert_eq!(routes(&net), [near[1][0], near[0][0]]);
    net.run(2_000 * MS);
    // The private network fails, and later recovers.
    net.nodes.iter_mut().for_each(|node| node.further.clear());
    send(&mut net, 1).unwrap();
    net.run(3_000 * MS);
    assert_eq!(arrived(&net), [1].into());
    assert_eq!(routes(&net), [addr(1), addr(0)]);
    for at in 0..2 {
        assert_eq!(net.count(at, |event| matches!(event, MemberEvent::Down(_))), 0);
    }
    (0..2).for_each(|at| net.nodes[at].further = near[at].clone());
    for _ in 0..10 {
        net.run(10_000 * MS);
        (0..2).for_each(|at| net.with(at, Gossip::review_routes));
    }
    assert_eq!(routes(&net), [near[1][0], near[0][0]]);
}

/// The private address disappears during a partition that heals in one direction first. The node that receives packets
/// must fall back to the peer's advertised address.
#[test]
fn partitioned_nodes_reconnect_after_the_private_address_is_gone() {
    let mut net = Net::joined(Config::lan(), 2, 1);
    let near = vec![SocketAddr::from(([172, 16, 0, 1], 7946))];
    net.nodes[0].further = near.clone();
    net.with(1, |gossip, _| gossip.set_further(id(0), near.clone()));
    net.run(10 * MS);
    assert_eq!(net.nodes[1].gossip.route(id(0)), Some(near[0]));
    net.cuts.extend([(0, 1), (1, 0)]);
    net.run(20_000 * MS);
    assert!((0..2).all(|at| net.count(at, |event| matches!(event, MemberEvent::Down(_))) == 1));
    net.nodes[0].further.clear();
    // Heal only the direction from node 0 to node 1, so that node 1 receives a packet before any of its own packets get
    // through.
    net.cuts.remove(&(0, 1));
    net.run(20_000 * MS);
    assert_eq!(net.nodes[1].gossip.route(id(0)), Some(addr(0)));
    net.cuts.clear();
    net.until(20_000 * MS, "both are up again", Net::all_alive);
}

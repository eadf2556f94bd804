//! The `Owner` rows of an earlier run stay visible through a clean restart, and stay hidden after a failure.

use super::*;

const KEYS: [&str; 2] = ["kept", "dropped"];

/// Returns two nodes, of which node 1 owns two rows, and a watch on node 0 that has reported them.
fn pair(include_failed: bool) -> (Net, WatchId) {
    let mut net = Net::new(2);
    net.attach_all();
    for key in KEYS {
        net.write(1, Lifetime::Owner, key, Operation::Create, b"v").unwrap();
    }
    net.run(Duration::from_secs(3));
    let filter = Filter { network: Some(name("net")), include_failed, ..Filter::default() };
    let watch = net.call(0, |node, now| node.watch(now, filter));
    assert_eq!(net.poll(0, watch).len(), KEYS.len() + 1);
    (net, watch)
}

fn stop(net: &mut Net, farewell: Option<Farewell>, downtime: Duration) {
    if let Some(how) = farewell {
        net.call(1, |node, now| node.farewell(now, how));
        net.run(Duration::from_millis(100));
    }
    net.hosts[1].node = None;
    net.run(downtime);
}

/// Starts node 1, and waits until it has fetched its earlier rows.
fn start(net: &mut Net) {
    net.start(1);
    net.until(Duration::from_secs(5), |net| {
        net.node(1).is_synced(&name("net")) && net.node(0).peers(&name("net")).len() == 2
    });
    assert_eq!(net.owned(1, 1).len(), KEYS.len());
}

fn visible(net: &Net) -> [usize; 2] {
    [0, 1].map(|host| net.values(host).len())
}

#[test]
fn rows_that_a_failure_has_hidden_return_only_when_they_are_written_again() {
    let too_long = Config::lan().restart_hold + Duration::from_secs(1);
    for farewell in [None, Some(Farewell::Restarting)] {
        let (mut net, watch) = pair(false);
        stop(&mut net, farewell, too_long);
        assert_eq!(net.poll(0, watch).len(), KEYS.len());
        start(&mut net);
        assert_eq!((visible(&net), net.poll(0, watch).len()), ([0, 0], 0));
        net.write(1, Lifetime::Owner, "kept", Operation::Create, b"v").unwrap();
        net.run(Duration::from_secs(1));
        assert_eq!(visible(&net), [1, 1]);
        net.run(Duration::from_secs(30));
        let events = net.poll(0, watch);
        assert!(
            matches!(&events[..], [Event { kind: EventKind::Created { new }, .. }] if new.key() == b"kept"),
            "{events:?}"
        );
        assert!(net.agree() && net.owned(0, 1).len() == 1);
    }
}

#[test]
fn a_hidden_row_of_an_earlier_run_has_no_version_for_conditional_writes() {
    let (mut net, _) = pair(false);
    stop(&mut net, None, Duration::from_secs(30));
    start(&mut net);
    let write = Write {
        network: name("net"),
        table: name("t"),
        lifetime: Lifetime::Owner,
        key: b"kept".to_vec(),
        operation: Operation::Upsert,
        value: [].into(),
    };
    assert_eq!(net.node(1).version_before(&write), Ok(None));
}

#[test]
fn a_clean_restart_keeps_the_rows_visible_on_all_nodes_and_causes_no_event() {
    let (mut net, watch) = pair(false);
    stop(&mut net, Some(Farewell::Restarting), Duration::from_secs(30));
    start(&mut net);
    assert_eq!((visible(&net), net.poll(0, watch).len()), ([2, 2], 0));
    for key in KEYS {
        net.write(1, Lifetime::Owner, key, Operation::Create, b"v").unwrap();
    }
    net.run(Duration::from_secs(15));
    assert_eq!((visible(&net), net.poll(0, watch).len()), ([2, 2], 0));

    // The earlier announcement doesn't apply to a later crash.
    stop(&mut net, None, Duration::from_secs(10));
    start(&mut net);
    assert_eq!(visible(&net), [0, 0]);
}

#[test]
fn rows_return_with_a_node_that_was_only_partitioned() {
    let (mut net, _) = pair(false);
    net.cut.extend([(0, 1), (1, 0)]);
    net.until(Duration::from_secs(30), |net| visible(net) == [0, 2]);
    net.cut.clear();
    net.until(Duration::from_secs(30), |net| visible(net) == [2, 2]);
}

/// The daemon's drivers use such watches, so a container is in service as soon as its host's daemon runs again.
#[test]
fn a_watch_that_includes_failed_nodes_reports_the_earlier_rows_as_alive_at_once() {
    let (mut net, watch) = pair(true);
    let states = |net: &mut Net| -> Vec<_> {
        net.poll(0, watch).iter().map(|event| event.owner_state).collect()
    };
    stop(&mut net, None, Duration::from_secs(30));
    assert_eq!(states(&mut net), [crate::view::OwnerState::Failed; 2]);
    start(&mut net);
    assert_eq!(states(&mut net), [crate::view::OwnerState::Alive; 2]);
}

#[test]
fn a_pull_from_a_node_that_is_still_listed_as_failed_is_answered_on_a_stream() {
    let (mut net, _) = pair(false);
    stop(&mut net, None, Duration::from_secs(30));
    net.dialled.clear();
    let pull = wire::Pull { network: name("net"), id: 1, what: wire::PullWhat::Dots(Vec::new()) };
    let from = net.id(1);
    net.call(0, |node, now| node.handle_message(now, from, Message::Pull(pull), Channel::Frame));
    assert!(net.dialled.contains(&(0, 1)));
}

#[test]
fn a_pull_from_a_host_that_is_off_ends_when_that_host_is_suspected() {
    let (mut net, _) = pair(false);
    stop(&mut net, None, Duration::ZERO);
    let peer = net.id(1);
    let state = |net: &Net| net.node(0).members.presences().state(peer);
    net.call(0, |node, now| {
        node.repair.pull(context::cx!(node), now, peer, &name("net"), wire::PullWhat::All(None));
    });
    assert!(net.node(0).repair.is_pulling(&name("net")));
    net.until(Duration::from_secs(4), |net| state(net) == MemberState::Suspect);
    assert!(!net.node(0).repair.is_pulling(&name("net")));
}

#[test]
fn a_match_that_was_reported_to_the_previous_run_does_not_count_for_the_next_run() {
    let (mut net, _) = pair(false);
    let (peer, network) = (net.id(0), name("net"));
    net.call(1, |node, now| repair::compare_stored_rows(context::cx!(node), now, peer, &network));
    net.hosts[1].node = None;
    net.run(DELAY * 2);
    net.cut.insert((1, 0));
    net.start(1);
    net.run(Duration::from_secs(1));
    assert!(!net.node(1).is_synced(&network));
}

#[test]
fn a_restarted_node_gets_in_sync_promptly_if_its_peer_has_retired_a_writer_meanwhile() {
    let (mut net, _) = pair(false);
    net.write(0, Lifetime::Cluster, "k", Operation::Create, b"first run").unwrap();
    net.run(Duration::from_secs(1));
    net.start(0);
    net.run(Duration::from_secs(30));
    net.write(0, Lifetime::Cluster, "k", Operation::Update, b"second run").unwrap();
    net.run(Duration::from_millis(10));
    stop(&mut net, None, Duration::from_secs(30));
    start(&mut net);
}

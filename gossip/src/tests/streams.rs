//! Messages between members.

use super::*;
use crate::{MAX_STREAM_MESSAGE, SendError};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_is_bidirectional_and_identifies_the_sender() {
    let (mut one, mut two) = (Node::new(1), Node::new(2));
    one.send(&two, b"ping");
    assert_eq!(two.message().await, (one.id, b"ping".to_vec()));
    two.send(&one, b"pong");
    assert_eq!(one.message().await, (two.id, b"pong".to_vec()));
    // The reply was sent on the existing stream, so node two opened no stream of its own.
    assert_eq!(two.transport.stats().streams_opened, 0);
    one.until(|stats| stats.messages_delivered == 1).await;
    two.until(|stats| stats.messages_delivered == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_peers_can_open_streams_to_each_other_simultaneously() {
    let (mut one, mut two) = (Node::new(1), Node::new(2));
    one.send(&two, b"from one");
    two.send(&one, b"from two");
    assert_eq!(two.message().await.1, b"from one");
    assert_eq!(one.message().await.1, b"from two");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_order_and_intact() {
    let (one, mut two) = (Node::new(1), Node::new(2));
    let message = |n: usize| vec![u8::try_from(n % 256).unwrap(); n * 331 % 70_000];
    let mut expected = 0;
    for n in 0..300 {
        loop {
            match one.transport.send_stream(two.id, two.addr, message(n)) {
                Ok(()) => break,
                Err(SendError::Full) => {
                    assert_eq!(two.message().await.1, message(expected));
                    expected += 1;
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
    for n in expected..300 {
        assert_eq!(two.message().await.1, message(n));
    }
    assert_eq!(one.transport.stats().streams_opened, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maximum_size_messages_are_delivered_in_both_directions_simultaneously() {
    let (mut one, mut two) = (Node::new(1), Node::new(2));
    one.send(&two, vec![1; MAX_STREAM_MESSAGE]);
    two.send(&one, vec![2; MAX_STREAM_MESSAGE]);
    assert_eq!(two.message().await.1, vec![1; MAX_STREAM_MESSAGE]);
    assert_eq!(one.message().await.1, vec![2; MAX_STREAM_MESSAGE]);
    let over = vec![0; MAX_STREAM_MESSAGE + 1];
    let refused = one.transport.send_stream(two.id, two.addr, over);
    assert_eq!(refused, Err(SendError::TooLarge(MAX_STREAM_MESSAGE + 1)));
    let to_self = one.transport.send_stream(one.id, one.addr, vec![]);
    assert_eq!(to_self, Err(SendError::ToSelf));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_from_a_peer_that_is_not_accepted_as_a_member_are_not_delivered() {
    let (mut one, mut two) = (Node::new(1), Node::new(2));
    lock(&two.policy).admits = |_| false;
    one.send(&two, b"let me in");
    one.failure(two.id).await;
    two.until(|stats| stats.handshakes_refused == 1).await;
    assert_eq!(two.transport.stats().messages_received, 0);
    assert_eq!(one.transport.refused_by(), [two.id].into());
    // Each node decides admission for itself, so node one still accepts a stream from node two.
    two.send(&one, b"hello");
    assert_eq!(one.message().await.0, two.id);
    assert_eq!(one.transport.refused_by(), [].into());
    // Node one can send on the stream that node two opened, because a stream carries messages in both directions.
    one.send(&two, b"hello");
    assert_eq!(two.message().await.0, one.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_another_cluster_is_refused() {
    let mut one = Node::new(1);
    let two = Node::of(2, loopback(), limits(), ClusterId([8; 16]));
    one.send(&two, b"hello");
    one.failure(two.id).await;
    two.until(|stats| stats.handshakes_refused == 1).await;
    assert_eq!(one.transport.refused_by(), [].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_is_removed_from_the_list_of_refusing_peers_once_it_accepts_a_stream() {
    let (mut one, mut two) = (Node::new(1), Node::new(2));
    lock(&two.policy).admits = |_| false;
    one.send(&two, b"let me in");
    one.failure(two.id).await;
    assert_eq!(one.transport.refused_by(), [two.id].into());
    lock(&two.policy).admits = |_| true;
    one.send(&two, b"and now?");
    two.message().await;
    assert_eq!(one.transport.refused_by(), [].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sending_fails_if_the_node_at_the_address_is_not_the_intended_peer() {
    let (mut one, two) = (Node::new(1), Node::new(2));
    let wanted = identity(3).node_id();
    one.transport.send_stream(wanted, two.addr, b"for three".to_vec()).unwrap();
    one.failure(wanted).await;
    assert_eq!(two.transport.stats().streams_accepted, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sending_to_a_closed_port_fails() {
    let mut one = Node::new(1);
    let gone = Node::with(2, own_host(5), limits());
    let (id, addr) = (gone.id, gone.addr);
    gone.transport.shutdown().await;
    one.transport.send_stream(id, addr, vec![1]).unwrap();
    one.failure(id).await;
    assert_eq!(one.transport.stats().streams_not_opened, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_send_queue_is_limited_by_message_count_and_bytes() {
    let mut two = Node::new(2);
    // While the policy is locked, the receiver can't admit the stream, so messages stay in the send queue.
    let policy = Arc::clone(&two.policy);
    let held = lock(&policy);
    let few = Node::with(1, loopback(), Limits { queue_messages: 2, ..limits() });
    few.send(&two, b"1");
    few.send(&two, b"2");
    assert_eq!(few.transport.send_stream(two.id, two.addr, vec![]), Err(SendError::Full));
    let small = Node::with(3, loopback(), Limits { queue_bytes: 10, ..limits() });
    small.send(&two, vec![0; 6]);
    assert_eq!(small.transport.send_stream(two.id, two.addr, vec![0; 5]), Err(SendError::Full));
    small.send(&two, vec![0; 4]);
    drop(held);
    for _ in 0..4 {
        two.message().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_number_of_outbound_streams_is_limited() {
    let (two, mut three) = (Node::new(2), Node::new(3));
    let idle_crowded = limits().idle;
    let few = Limits { outbound_streams: 1, idle_crowded, ..limits() };
    let one = Node::with(1, loopback(), few);
    one.send(&two, b"first");
    let refused = one.transport.send_stream(three.id, three.addr, vec![1]);
    assert_eq!(refused, Err(SendError::TooManyStreams));
    // At the outbound limit, the node can still send on a stream that the peer has opened.
    let mut one = one;
    three.send(&one, b"hello");
    assert_eq!(one.message().await.0, three.id);
    one.send(&three, b"answer");
    assert_eq!(three.message().await.0, one.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_streams_close_early_when_the_outbound_limit_is_reached() {
    let idle_crowded = Duration::from_millis(20);
    let few = Limits { outbound_streams: 4, idle_crowded, ..limits() };
    let one = Node::with(1, loopback(), few);
    for number in 2..12 {
        let mut other = Node::new(number);
        let sent = async {
            while one.transport.send_stream(other.id, other.addr, vec![number]).is_err() {
                tokio::task::yield_now().await;
            }
        };
        // The send needs one of the earlier, idle streams to close. Wait for only half of the normal idle timeout, so
        // that the test passes only if the shorter `idle_crowded` timeout applies.
        tokio::time::timeout(limits().idle / 2, sent).await.unwrap();
        assert_eq!(other.message().await.1, [number]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_total_number_of_inbound_streams_is_limited() {
    let idle_crowded = limits().idle;
    let few = Limits { inbound_streams: 3, idle_crowded, ..limits() };
    let mut hub = Node::with(1, loopback(), few);
    let mut others: Vec<_> = (2..10).map(Node::new).collect();
    for other in &others[..3] {
        other.send(&hub, b"hello");
        assert_eq!(hub.message().await.0, other.id);
    }
    for other in &mut others[3..] {
        other.send(&hub, b"hello");
        other.failure(hub.id).await;
    }
    assert_eq!(hub.transport.stats().streams_accepted, 3);
    // Existing streams still work.
    others[0].send(&hub, b"again");
    assert_eq!(hub.message().await, (others[0].id, b"again".to_vec()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_from_many_concurrent_senders_arrive_in_order() {
    let mut hub = Node::new(1);
    let others: Vec<_> = (2..42).map(Node::new).collect();
    for other in &others {
        for n in 0..5u8 {
            other.send(&hub, vec![n; 10_000]);
        }
    }
    let mut next = std::collections::BTreeMap::new();
    for _ in 0..others.len() * 5 {
        let (from, message) = hub.message().await;
        let n = next.entry(from).or_insert(0u8);
        assert_eq!(message, vec![*n; 10_000]);
        *n += 1;
    }
    assert!(others.iter().all(|other| next[&other.id] == 5));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disconnected_peer_can_deliver_no_more_messages() {
    let (mut one, mut two) = (Node::new(1), Node::new(2));
    one.send(&two, b"hello");
    two.message().await;
    one.until(|stats| stats.messages_delivered == 1).await;
    lock(&two.policy).admits = |_| false;
    two.transport.disconnect(one.id);
    // This send must fail, either because the existing stream was aborted or because the peer refuses a new stream.
    one.send(&two, b"still there?");
    one.failure(two.id).await;
    assert_eq!(two.transport.stats().messages_received, 1);
}

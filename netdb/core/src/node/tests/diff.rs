//! Tests of the diagnostic comparison of two nodes: which differences it finds, what it costs, and how it handles
//! malicious responses.

use alloc::{collections::BTreeMap, format, string::String, vec};
use core::{
    pin::pin,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    task::{Context, Poll, Waker},
};

use super::*;
use crate::{
    sync::diff::{Ask, Diff, DiffError, Scope, Side, Standing, Verdict, compare},
    wire::{
        self, Message, Want,
        inspect::{
            Answer, HeldRow, LIST_AT_MOST, MAX_PLACES, MAX_RANGES, Question, Rows, WriterSum,
        },
    },
};

/// A pair of nodes that answer diff queries synchronously, with counters for the queries and bytes exchanged.
struct Two<'n> {
    nodes: [&'n Node; 2],
    asked: AtomicUsize,
    bytes: AtomicUsize,
}

impl<'n> Two<'n> {
    fn of(net: &'n Net) -> Self {
        let nodes = [net.node(0), net.node(1)];
        Self { nodes, asked: AtomicUsize::new(0), bytes: AtomicUsize::new(0) }
    }
}

impl Ask for Two<'_> {
    type Error = ();
    fn ask(&self, side: Side, question: Question) -> impl Future<Output = Result<Answer, ()>> {
        let [left, right] = self.nodes;
        let answer = if side == Side::Left { left } else { right }.answer(&question);
        self.asked.fetch_add(1, Relaxed);
        self.bytes.fetch_add(wire::encode(&Message::Answer(0, answer.clone())).len(), Relaxed);
        core::future::ready(Ok(answer))
    }
}

fn finished<T>(work: impl Future<Output = T>) -> T {
    match pin!(work).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("somebody waits"),
    }
}

/// Compares network "net" of nodes 0 and 1; returns the result with the number of questions and bytes.
fn compared(net: &Net) -> (Diff, usize, usize) {
    let two = Two::of(net);
    let settled_before = net.node(0).settled_before(net.now());
    let scope = Scope { only: Some(name("net")), settled_before };
    let diff = finished(compare(&two, &scope)).unwrap();
    (diff, two.asked.load(Relaxed), two.bytes.load(Relaxed))
}

fn held(value: u64) -> impl Fn(&Standing) -> bool {
    move |standing| matches!(standing, Standing::Held(row) if row.dot.sequence == value)
}

#[test]
fn diff_finds_three_rows_among_thousands_with_few_requests() {
    let mut net = Net::new(2);
    net.attach_all();
    for n in 0..5000 {
        let key = format!("k{n}");
        net.write(0, Lifetime::Cluster, &key, Operation::Create, b"v").unwrap();
    }
    net.run(Duration::from_secs(3));
    let (diff, asked, _) = compared(&net);
    assert_eq!((diff.networks[0].verdict, asked), (Verdict::Equal, 2));
    net.cut.extend([(0, 1), (1, 0)]);
    net.write(0, Lifetime::Cluster, "k17", Operation::Update, b"w").unwrap();
    net.write(1, Lifetime::Cluster, "k99", Operation::Delete, b"").unwrap();
    net.write(1, Lifetime::Owner, "own", Operation::Create, b"x").unwrap();
    let (diff, ..) = compared(&net);
    assert_eq!(diff.networks[0].verdict, Verdict::OnItsWay);
    assert_eq!(diff.networks[0].rows.len(), 3);
    net.run(Duration::from_millis(1200));
    let (diff, asked, bytes) = compared(&net);
    let found = &diff.networks[0];
    assert_eq!((found.verdict, found.more), (Verdict::Different, false));
    assert!(asked < 20 && bytes < 100_000, "{asked} questions, {bytes} bytes");
    let rows: BTreeMap<String, _> = found
        .rows
        .iter()
        .map(|diff| {
            let row = diff.row().unwrap();
            assert!(!diff.on_its_way);
            (String::from_utf8(row.key.clone()).unwrap(), (&diff.left, &diff.right))
        })
        .collect();
    assert_eq!(rows.len(), 3);
    assert!(held(5001)(rows["k17"].0) && held(18)(rows["k17"].1));
    assert!(held(100)(rows["k99"].0) && matches!(rows["k99"].1, Standing::Deleted(_)));
    assert!(*rows["own"].0 == Standing::NotReceived && held(1)(rows["own"].1));
    // Two writers differ: node 0's `Cluster` writer and node 1's `Owner` writer. Node 1's `Cluster` writer made only a
    // delete, so it has no live rows and isn't listed.
    assert_eq!(found.writers.len(), 2);
    net.cut.clear();
    net.until(Duration::from_secs(10), |net| {
        net.agree() && compared(net).0.networks[0].verdict == Verdict::Equal
    });
}

#[test]
fn diff_ignores_an_overwritten_write_that_a_late_joiner_never_received() {
    let mut net = Net::new(2);
    net.call(0, |node, now| node.attach(now, &name("net"))).unwrap();
    net.run(Duration::from_secs(3));
    for value in [b"v", b"w"] {
        net.write(0, Lifetime::Cluster, "k", Operation::Upsert, value).unwrap();
    }
    net.run(Duration::from_millis(100));
    net.call(1, |node, now| node.attach(now, &name("net"))).unwrap();
    net.until(Duration::from_secs(5), |net| net.node(1).is_synced(&name("net")));
    // The late joiner never received the overwritten first write, and that must not count as a difference.
    assert_eq!(compared(&net).0.networks[0].verdict, Verdict::Equal);
}

#[test]
fn diff_lists_networks_attached_on_only_one_side_separately() {
    let mut net = Net::new(2);
    net.call(1, |node, now| node.attach(now, &name("blue"))).unwrap();
    net.run(Duration::from_secs(3));
    let two = Two::of(&net);
    let settled_before = net.node(0).settled_before(net.now());
    let all = finished(compare(&two, &Scope { only: None, settled_before })).unwrap();
    assert_eq!(all.apart, [(name("blue"), Side::Right)]);
    assert_eq!(all.networks.len(), 1);
    let scope = Scope { only: Some(name("blue")), settled_before };
    let refused = finished(compare(&two, &scope)).unwrap_err();
    assert_eq!(refused, DiffError::NotAttached(Side::Left, name("blue")));
}

#[test]
fn diff_requests_with_too_many_overlapping_unsorted_or_empty_ranges_are_refused() {
    let mut net = Net::new(1);
    net.attach_all();
    let node = net.node(0);
    let (writer, network) = (node.received(&name("net")), name("net"));
    assert!(writer.is_empty());
    let writer = Writer::first_of(net.id(0), Lifetime::Owner);
    let answer = |spans: &[(u64, u64)]| {
        let want = |&(after, through)| Want { writer, after, through };
        let ranges = spans.iter().map(want).collect();
        node.answer(&Question::Held { network: network.clone(), ranges })
    };
    let apart: Vec<(u64, u64)> = (0..=MAX_RANGES as u64).map(|n| (n, n + 1)).collect();
    assert!(matches!(answer(&apart[..MAX_RANGES]), Answer::Held(rows) if rows.len() == MAX_RANGES));
    for wrong in [&apart[..], &[(0, 2), (1, 3)], &[(2, 3), (0, 1)], &[(1, 1)]] {
        assert_eq!(answer(wrong), Answer::Refused, "{} ranges", wrong.len());
    }
    let places = |count| Question::Standing { network: network.clone(), places: vec![7; count] };
    assert_eq!(node.answer(&places(MAX_PLACES)), Answer::Standing(vec![None; MAX_PLACES]));
    assert_eq!(node.answer(&places(MAX_PLACES + 1)), Answer::Refused);
    let elsewhere = Question::Standing { network: name("elsewhere"), places: vec![] };
    assert_eq!(node.answer(&elsewhere), Answer::NotAttached);
}

#[test]
fn the_largest_diff_response_fits_in_a_stream_message() {
    let writer = Writer {
        node: NodeId([255; 16]),
        lifetime: Lifetime::Cluster,
        generation: Generation(u64::MAX),
        attachment: u32::MAX,
    };
    let row = HeldRow {
        table: name(&"t".repeat(Name::MAX_LEN)),
        lifetime: Lifetime::Cluster,
        key: vec![255; crate::entry::MAX_KEY],
        owner: NodeId([255; 16]),
        dot: Dot { writer, sequence: u64::MAX },
        at: u64::MAX,
        deleted: true,
    };
    let fits = |answer| {
        let size = wire::encode(&Message::Answer(u64::MAX, answer)).len();
        assert!(size <= MAX_STREAM_MESSAGE, "{size} bytes");
    };
    fits(Answer::Held(vec![Rows::List(vec![row.clone(); LIST_AT_MOST]); MAX_RANGES]));
    fits(Answer::Standing(vec![Some(row); MAX_PLACES]));
    let (max, network) = (u64::MAX, name(&"n".repeat(Name::MAX_LEN)));
    let sum = WriterSum { writer, contiguous: max, settled: max, rows: max, hash: max, last: max };
    fits(Answer::Writers { writers: vec![sum; wire::inspect::MAX_LISTED], more: true });
    let sum = wire::inspect::NetworkSum {
        network,
        synced: true,
        rows: max,
        held: max,
        received: max,
        settled_held: max,
        settled_received: max,
    };
    fits(Answer::Networks { networks: vec![sum; wire::inspect::MAX_LISTED], more: true });
}

/// Drains a node's outputs, and returns its responses to diff queries.
fn answers(node: &mut Node, now: Now) -> Vec<(u64, Answer)> {
    let mut answers = Vec::new();
    while let Some(output) = node.poll_output(now) {
        if let Output::Stream { message, .. } = output
            && let Ok(Message::Answer(id, answer)) = wire::decode(&message)
        {
            answers.push((id, answer));
        }
    }
    answers
}

#[test]
fn diff_requests_are_rate_limited_and_accepted_only_on_streams() {
    let mut net = Net::new(2);
    let (now, from) = (net.now(), net.id(1));
    let node = net.hosts[0].node.as_mut().unwrap();
    let question = || {
        let places = Vec::new();
        wire::encode(&Message::Question(9, Question::Standing { network: name("x"), places }))
    };
    for _ in 0..=200 {
        node.handle_stream(now, from, &question());
    }
    let given = answers(node, now);
    assert_eq!(given.len(), 201);
    assert!(given[..200].iter().all(|given| *given == (9, Answer::NotAttached)));
    assert_eq!(given[200], (9, Answer::Busy));
    let later = Now { mono: now.mono + Duration::from_secs(1), ..now };
    node.handle_stream(later, from, &question());
    assert_eq!(answers(node, later), [(9, Answer::NotAttached)]);
    let malformed = node.stats().malformed;
    let message = wire::decode(&question()).unwrap();
    node.handle_message(later, from, message, Channel::Frame);
    assert_eq!(node.stats().malformed, malformed + 1);
    assert!(answers(node, later).is_empty());
}

/// A malicious pair of nodes that reports a difference in every range.
struct Liar<'n>(Two<'n>, AtomicU64);

impl Ask for Liar<'_> {
    type Error = ();
    async fn ask(&self, side: Side, question: Question) -> Result<Answer, ()> {
        let lie = |_: Rows| Rows::Sum(1000, self.1.fetch_add(1, Relaxed));
        match self.0.ask(side, question).await? {
            Answer::Held(rows) => Ok(Answer::Held(rows.into_iter().map(lie).collect())),
            Answer::Writers { mut writers, more } => {
                for sum in &mut writers {
                    (sum.last, sum.hash) = (u64::MAX, u64::from(side == Side::Left));
                }
                Ok(Answer::Writers { writers, more })
            }
            other => Ok(other),
        }
    }
}

#[test]
fn diff_terminates_if_a_peer_always_reports_differences() {
    let mut net = Net::new(2);
    net.attach_all();
    net.write(0, Lifetime::Owner, "k", Operation::Create, b"v").unwrap();
    net.run(Duration::from_secs(3));
    net.cut.extend([(0, 1), (1, 0)]);
    net.write(0, Lifetime::Owner, "k", Operation::Update, b"w").unwrap();
    let liar = Liar(Two::of(&net), AtomicU64::new(0));
    let settled_before = net.node(0).settled_before(net.now());
    let scope = Scope { only: Some(name("net")), settled_before };
    let diff = finished(compare(&liar, &scope)).unwrap();
    assert!(diff.networks[0].more);
    assert!(liar.0.asked.load(Relaxed) < 1100);
}

//! Tests that two hosts always share a usable key, even if key exchange messages are lost.

use alloc::vec;

use proptest::prelude::*;

use super::*;

const A: IpAddr = IpAddr::V4(core::net::Ipv4Addr::new(192, 0, 2, 1));
const B: IpAddr = IpAddr::V4(core::net::Ipv4Addr::new(192, 0, 2, 2));
const ON_A: NodeId = NodeId([1; 16]);
const ON_B: NodeId = NodeId([2; 16]);

fn wanted(live: bool) -> Wanted {
    let peers = [((B, ON_B), live)].into();
    Wanted { port: 4790, tunnels: Tunnels::at(A), peers, settled: true }
}

fn members() -> Members {
    [(ON_A, A), (ON_B, B)].into()
}

/// Plans with an empty history, as netnode does just after it has started.
fn plan(wanted: Option<&Wanted>, members: &Members, seen: &Seen, now_s: u64) -> Plan {
    super::plan(wanted, members, &History::default(), seen, now_s)
}

fn made(at_s: u64, nth: u32, used: bool) -> Made {
    Made { at_s, nth, used }
}

#[test]
fn ipsec_mtu_is_the_largest_that_fits_the_underlay() {
    // The expected values are those that Linux computes (`xfrm_state_mtu`) for an IPv4 and an IPv6 underlay with an MTU
    // of 1,500 bytes.
    assert_eq!((mtu_of(1450), mtu_of(1430)), (1416, 1396));
    for plain in 1_300..1_460 {
        let sealed = (mtu_of(plain) + INNER_HEADERS_LEN + ESP_TRAILER_LEN).next_multiple_of(4);
        assert!(
            sealed + ESP_FRAMING_LEN <= plain + INNER_HEADERS_LEN
                && sealed + 4 + ESP_FRAMING_LEN > plain + INNER_HEADERS_LEN
        );
    }
}

#[test]
fn ipsec_policies_are_installed_before_keys_are_exchanged() {
    let mut seen = Seen::default();
    let first = plan(Some(&wanted(true)), &members(), &seen, 1_000);
    let added = |change: &IpsecChange| matches!(change, IpsecChange::AddPolicy(_));
    assert!(first.changes.len() == 3 && first.changes.iter().all(added));
    assert_eq!((first.ask, first.apart), ([(B, ON_B)].into(), [B].into()));
    seen.apply(&first.changes, 1_000);
    assert_eq!(plan(Some(&wanted(false)), &members(), &seen, 1_000), Plan::default());
    // After a change of port, the policies for the old port stay for as long as tunnels may still use it.
    let moved = |settled| Wanted { port: 5_000, settled, ..wanted(false) };
    let changes = |settled| plan(Some(&moved(settled)), &members(), &seen, 1_000).changes.len();
    assert_eq!((changes(false), changes(true)), (3, 6));
    let last = plan(None, &members(), &seen, 1_000);
    let removed = |change: &IpsecChange| matches!(change, IpsecChange::RemovePolicy(_));
    assert!(last.changes.len() == 3 && last.changes.iter().all(removed));
}

/// Returns a kernel state with a key in each direction, both created at time `at_s`.
fn keyed(at_s: u64) -> Seen {
    let both = [(A, B), (B, A)].map(|(from, to)| Association { from, to, spi: 900 });
    let mut seen =
        Seen { associations: both.map(|of| (of, made(at_s, 1, true))).into(), ..Seen::default() };
    seen.apply(&plan(Some(&wanted(true)), &members(), &seen, at_s).changes, at_s);
    seen
}

#[test]
fn ipsec_keys_are_renewed_when_old_and_removed_after_their_peer_leaves() {
    let seen = keyed(1_000);
    let at = |wanted: &Wanted, now_s| plan(Some(wanted), &members(), &seen, now_s);
    assert_eq!(at(&wanted(true), 1_000 + RENEW_S - 901), Plan::default());
    let due = at(&wanted(true), 1_000 + RENEW_S);
    assert_eq!((due.ask.len(), due.apart.len(), due.changes.len()), (1, 0, 0));
    // The keys of a peer that is down are neither renewed nor removed, because its host may still be forwarding.
    assert_eq!(at(&wanted(false), 1_000 + 2 * RENEW_S), Plan::default());
    let nobody = |settled| Wanted { peers: [].into(), settled, ..wanted(true) };
    assert_eq!(at(&nobody(true), 1_000 + GRACE_S - 1), Plan::default());
    assert_eq!(at(&nobody(true), 1_000 + GRACE_S).changes.len(), 2);
    // The keys are kept while the list of peers may be incomplete, as just after a restart.
    assert_eq!(at(&nobody(false), 1_000 + GRACE_S), Plan::default());
}

#[test]
fn old_keys_are_removed_once_the_sender_uses_newer_keys() {
    let mut seen = keyed(1_000);
    let new = Association { from: B, to: A, spi: 300 };
    seen.apply(&[seen.add(new, Key([0; 20]))], 1_000);
    let changes = |seen: &Seen| plan(Some(&wanted(true)), &members(), seen, 2_000).changes;
    assert_eq!(changes(&seen), []);
    seen.associations.insert(new, made(1_000, 2, true));
    assert_eq!(changes(&seen), [IpsecChange::Remove(Association { spi: 900, ..new })]);
}

#[test]
fn ipsec_keys_are_requested_only_from_a_node_that_responds_at_its_claimed_address() {
    let peer = |last: u8| PeerRecord { tunnels: vec![[192, 0, 2, last].into()], mtu: 1450 };
    let (own, theirs) = (peer(1), peer(2));
    let row = |owner, record| Row { owner, live: true, record };
    let liar = NodeId([0; 16]);
    let peers =
        peers(ON_A, &Tunnels::at(A), [row(ON_A, &own), row(ON_B, &theirs), row(liar, &theirs)]);
    assert_eq!(peers, [((B, ON_B), true), ((B, liar), true)].into());
    let members = [members(), [(liar, "192.0.2.3".parse().unwrap())].into()];
    let members = members.into_iter().flatten().collect();
    let plan = plan(Some(&Wanted { peers, ..wanted(true) }), &members, &Seen::default(), 0);
    assert_eq!(plan.ask, [(B, ON_B)].into());
}

#[test]
fn no_ipsec_keys_are_exchanged_for_a_tunnel_address_that_two_live_nodes_claim() {
    let other = NodeId([3; 16]);
    let wanted =
        |live| Wanted { peers: [((B, ON_B), live), ((B, other), true)].into(), ..wanted(true) };
    let members = [members(), [(other, B)].into()].into_iter().flatten().collect();
    let owns = |live, node| wanted(live).is_owner(node, B, &members, &History::default());
    assert!(!owns(true, ON_B) && !owns(true, other), "one of them is not the host");
    assert!(owns(false, other), "the host was set up again");
    assert!(!wanted(true).is_owner(ON_A, A, &members, &History::default()), "our own address");
    let plan = |seen: Seen, now_s| plan(Some(&wanted(true)), &members, &seen, now_s);
    let first = plan(Seen::default(), 1_000);
    assert_eq!((first.ask, first.apart), ([].into(), [B].into()));
    assert_eq!(plan(keyed(1_000), 1_000).changes.len(), 2, "keys of an unknown owner end");
}

#[test]
fn the_first_node_with_ipsec_keys_for_an_address_keeps_them_if_another_node_claims_it() {
    let (liar, seen) = (NodeId([3; 16]), keyed(1_000));
    let both = Wanted { peers: [((B, ON_B), true), ((B, liar), true)].into(), ..wanted(true) };
    let (up, mut history) = ([ON_B, liar].into(), History::default());
    history.note_keys(ON_B, B, 1_000);
    let disputed: Members = [(ON_B, B), (liar, B)].into();
    let moved: Members = [(ON_B, "192.0.2.9".parse().unwrap()), (liar, B)].into();
    for members in [&disputed, &moved] {
        history.review(members, &up, &seen, 1_000 + HEARSAY_S - 1);
        assert!(!both.is_owner(liar, B, members, &history));
        assert_eq!(super::plan(Some(&both), members, &history, &seen, 1_100), Plan::default());
    }
    assert!(both.is_owner(ON_B, B, &disputed, &history));
    // The second claimant gets the address immediately if the first owner itself reports that it has moved. If only
    // gossip reports the move, the second claimant gets the address after a delay.
    let mut said = history.clone();
    said.note_own_word(ON_B, moved[&ON_B]);
    assert!(both.is_owner(liar, B, &moved, &said));
    history.review(&moved, &up, &seen, 1_000 + 2 * HEARSAY_S);
    assert!(both.is_owner(liar, B, &moved, &history));
    // If the original owner reappears, the second claimant's keys are removed.
    history.note_keys(liar, B, 1_200);
    history.review(&disputed, &up, &seen, 1_200);
    let ended = super::plan(Some(&both), &disputed, &history, &seen, 1_200);
    assert_eq!((ended.changes.len(), ended.ask.len(), ended.apart), (2, 0, [B].into()));
}

#[test]
fn keys_are_renewed_once_after_the_host_may_have_been_cloned() {
    let (mut seen, mut history) = (keyed(1_000), History::default());
    history.note_copy(&seen);
    let ask = |seen: &Seen| super::plan(Some(&wanted(true)), &members(), &history, seen, 1_000).ask;
    assert_eq!(ask(&seen), [(B, ON_B)].into());
    seen.apply(&seen.renewed(A, B, Answer { spi: 300, key: Key([0; 20]) }), 1_000);
    assert_eq!(ask(&seen), [].into());
    seen.apply(&seen.without_sending(&[A]), 1_000);
    assert!(!seen.has_keys(A, B) && seen.has_keys(B, A));
}

#[test]
fn key_messages_round_trip_and_invalid_messages_are_rejected() {
    let question = Question { from: A, uses: Some(300), knows: vec![400, 500] };
    assert_eq!(Question::decode(&question.encode()), Ok(question.clone()));
    let nowhere = Question { from: "0.0.0.0".parse().unwrap(), ..question.clone() };
    let many = Question { knows: vec![400; 9], ..question };
    assert!([nowhere, many].iter().all(|wrong| Question::decode(&wrong.encode()).is_err()));
    let answer = Answer::of_random([0; 4], [7; 20]);
    assert_eq!((answer.spi, Answer::decode(&answer.encode())), (256, Ok(answer.clone())));
    assert!(Answer::decode(&Answer { spi: 255, ..answer.clone() }.encode()).is_err());
    assert!(!alloc::format!("{answer:?}").contains('7'));
}

/// The outcome of a key request in the simulated exchange, such as delivery or loss.
#[derive(Clone, Copy, Debug)]
enum Fate {
    Done,
    QuestionLost,
    AnswerLost,
    /// The requesting host restarts and loses its keys just before it sends the request.
    Forgot,
}

/// Two hosts, and a clock.
struct Pair {
    ends: [Seen; 2],
    spi: u32,
    now_s: u64,
}

impl Pair {
    /// Runs one key exchange, as the drivers do.
    fn ask(&mut self, me: usize, fate: Fate) {
        let (you, at) = (1 - me, [A, B]);
        self.now_s += 1;
        if matches!(fate, Fate::Forgot) {
            self.ends[me] = Seen::default();
        }
        let question = self.ends[me].question(at[me], at[you]);
        if matches!(fate, Fate::QuestionLost) {
            return;
        }
        let useless = self.ends[you].useless(at[you], &question);
        self.ends[you].apply(&useless, self.now_s);
        if !self.ends[you].has_room(at[you], &question, self.now_s) {
            return;
        }
        self.spi += 1;
        let answer = Answer { spi: self.spi, key: Key([0; 20]) };
        let new = Association { from: at[me], to: at[you], spi: self.spi };
        let mut changes = self.ends[you].forgotten(at[you], &question, self.now_s);
        changes.push(self.ends[you].add(new, answer.key.clone()));
        self.ends[you].apply(&changes, self.now_s);
        if !matches!(fate, Fate::AnswerLost) {
            let changes = self.ends[me].renewed(at[me], at[you], answer);
            self.ends[me].apply(&changes, self.now_s);
        }
    }

    /// Whether the receiving host has the key that host `from` encrypts with. Returns `None` if host `from` has no
    /// outbound key.
    fn is_taken(&self, from: usize) -> Option<bool> {
        let (to, at) = (1 - from, [A, B]);
        let (used, _) = self.ends[from].newest_key(at[from], at[to])?;
        Some(self.ends[to].associations.contains_key(used))
    }
}

proptest! {
    #[test]
    fn key_exchange_converges_despite_message_loss(
        steps in proptest::collection::vec((0_usize..2, 0_usize..4), 1..40),
    ) {
        let mut pair = Pair { ends: [Seen::default(), Seen::default()], spi: 256, now_s: 1_000 };
        for (me, fate) in steps {
            let fate = [Fate::Done, Fate::QuestionLost, Fate::AnswerLost, Fate::Forgot][fate];
            pair.ask(me, fate);
            // Whenever a host has an outbound key, the other host must be able to decrypt with it. Skip this check just
            // after a host has lost its keys in a restart.
            if !matches!(fate, Fate::Forgot) {
                prop_assert!(pair.is_taken(me) != Some(false));
            }
        }
        // Each host repeats its request until it has keys, after which both directions work.
        pair.now_s += GRACE_S;
        for me in [0, 1, 0, 1] {
            pair.ask(me, Fate::Done);
        }
        prop_assert_eq!([pair.is_taken(0), pair.is_taken(1)], [Some(true); 2]);
    }
}

//! Tests for the journal's retention, coalescing and persistence.

use super::*;
use crate::runtime::state_dir::StateEntry;

const MINUTE_US: u64 = 60_000_000;

fn event(at_us: u64, name: &str, what: &str) -> HostEvent {
    HostEvent {
        at_us,
        host: Who { id: "a".into(), name: None },
        kind: Kind::Endpoint,
        name: name.into(),
        network: None,
        action: Some(event_text::action_of(what)),
        what: what.into(),
        by: None,
        repeated: None,
    }
}

#[test]
fn journal_keeps_the_latest_events_and_logs_a_repeated_refusal_only_once() {
    let journal = Journal::default();
    let created = |n: usize| event(n as u64, &n.to_string(), "created");
    assert!((0..MAX_EVENTS + 2).all(|n| journal.add(7, created(n))));
    let all = journal.since(0, 0, usize::MAX);
    assert_eq!((all.len(), &*all[0].event.name), (MAX_EVENTS, "2"));
    assert!(all.is_sorted_by(|one, next| one.number < next.number));
    assert_eq!(journal.since(all[MAX_EVENTS - 2].number, 0, 9), all[MAX_EVENTS - 1..]);
    assert_eq!(journal.since(0, 0, 2), all[MAX_EVENTS - 2..]);
    assert_eq!(journal.since(0, MAX_EVENTS as u64 + 1, 9), all[MAX_EVENTS - 1..]);
    let refused = |at_us| journal.add(7, event(at_us, "-", "refused: no"));
    assert!(refused(1) && !refused(2));
    // A client's cursor stays valid across a restart.
    let restarted = Journal::default();
    assert!(restarted.add(8, created(1)));
    assert_eq!(restarted.since(all[MAX_EVENTS - 1].number, 0, 9).len(), 1);
}

#[test]
fn repeated_events_are_coalesced_and_do_not_evict_other_events() {
    let (journal, minutes) = (Journal::default(), 7 * 24 * 60);
    journal.add(7, event(0, "db", "attached, 10.0.0.2/20"));
    let mut followed = 0;
    for minute in 1..=minutes {
        let attached = format!("attached, 10.0.1.{}/20", minute % 256);
        for what in [&attached, "changed", "detached"] {
            journal.add(7, event(minute * MINUTE_US, "web", what));
        }
        let news = journal.since(followed, 1, 9);
        assert_eq!(news.len(), 3, "a follower hears of each");
        followed = news[2].number;
    }
    let all = journal.since(0, 0, usize::MAX);
    assert_eq!((all.len(), &*all[0].event.name, all[0].event.repeated), (4, "db", None));
    assert_eq!(all[1].event.repeated, Some(Repeated { times: minutes, first_us: MINUTE_US }));
    // A repeat after a long time is a separate event.
    journal.add(7, event(minutes * MINUTE_US + COALESCE_WINDOW_US + 1, "web", "detached"));
    assert_eq!(journal.since(0, 0, usize::MAX).len(), 5);
}

#[tokio::test]
async fn journal_survives_a_restart_and_its_file_size_is_bounded() {
    let folder = tempfile::tempdir().unwrap();
    let (path, journal) =
        (folder.path().join(StateEntry::Events), Journal::open(folder.path(), "a"));
    journal.add(7, event(1, "db", "created"));
    for round in 2..6_000 {
        journal.add(7, event(round, "prices", &format!("wrote row {round}")));
        assert!(journal.save().await);
    }
    let all = journal.since(0, 0, usize::MAX);
    assert_eq!((all.len(), all[1].event.repeated.unwrap().times), (2, 5_998));
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.lines().count() <= 4 * MAX_EVENTS);
    // Simulate a line truncated by a power loss.
    fs::write(&path, text + "{\"number\":9").unwrap();
    let restarted = Journal::open(folder.path(), "a");
    assert_eq!(restarted.since(0, 0, usize::MAX), all);
    restarted.add(8, event(6_000, "web", "created"));
    assert!(restarted.save().await);
    assert_eq!(Journal::open(folder.path(), "a").since(0, 0, usize::MAX).len(), 3);
    assert_eq!(Journal::open(folder.path(), "another node").since(0, 0, usize::MAX), []);
}

#[test]
fn an_event_from_an_older_release_coalesces_with_its_repeat_despite_different_wording() {
    let folder = tempfile::tempdir().unwrap();
    let old = HostEvent { action: None, ..event(1, "web", "attached, 10.0.0.2/20") };
    let line = serde_json::to_string(&JournalEntry { number: 1, event: old }).unwrap();
    assert!(!line.contains("action"));
    fs::write(folder.path().join(StateEntry::Events), line).unwrap();
    let journal = Journal::open(folder.path(), "a");
    journal.add(7, HostEvent { action: Some(Action::Attached), ..event(2, "web", "connected") });
    let all = journal.since(0, 0, usize::MAX);
    assert_eq!((all.len(), all[0].event.repeated), (1, Some(Repeated { times: 2, first_us: 1 })));
}

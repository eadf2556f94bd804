//! Tests the behaviour of `netdbctl` commands as users type them.

use std::io;

use netnode_cli::{Io, terminal::Terminal};

use crate::harness::{Host, run_ctl, until};

#[test]
fn events_command_exits_when_piped_and_prints_a_ctrl_c_hint_in_follow_mode() {
    let mut host = Host::running("a");
    host.ok("network create shop");
    assert!(host.ok("events --since 1h").contains("network shop"));
    for line in ["events", "events --since 1h --follow", "events --since 0s --json"] {
        let (socket, (mut out, mut err)) = (host.socket(), io::pipe().unwrap());
        let following = std::thread::spawn(move || {
            let terminal = Terminal::default();
            let mut io =
                Io { out: &mut io::sink(), err: &mut err, input: &mut io::empty(), terminal };
            run_ctl(&socket, line, &mut io)
        });
        let first = io::BufRead::lines(io::BufReader::new(&mut out)).next().unwrap().unwrap();
        assert!(first.contains("press Ctrl-C to stop"), "{line}: {first}");
        host.stop();
        following.join().unwrap();
        host.start(&[]);
    }
}

#[test]
fn prefer_local_flag_takes_an_optional_value_before_the_service_name() {
    let host = Host::running("a");
    host.ok("network create shop");
    host.ok("service create --network shop web");
    for (words, prefers) in [("web", true), ("false web", false), ("true web", true)] {
        let updated = host.ok(&format!("service update --json --prefer-local {words}"));
        let updated: serde_json::Value = serde_json::from_str(&updated).unwrap();
        assert_eq!(updated["prefer_local"], prefers, "{words}");
    }
}

#[test]
fn members_lists_live_hosts_first_sorted_by_name() {
    let first = Host::running("d");
    let others = ["a", "c", "b"].map(|name| Host::joined(name, &first));
    others[0].ok("leave --yes");
    until("the list is in order", || {
        let listed = first.ok("members");
        let names = listed.lines().skip(1).filter_map(|line| line.get(..1));
        names.eq(["b", "c", "d", "a"])
    });
}

#[test]
fn events_record_the_author_of_row_changes_and_survive_a_restart() {
    let mut host = Host::attached("a");
    host.ok("network create shop");
    for line in
        ["upsert blue prices apple 1", "upsert blue prices pear 2", "delete blue prices apple"]
    {
        host.ok(&format!("table {line}"));
    }
    let loaded = host.ctl_with("table load blue stock -", &mut &b"a\t1\nb\t2\n"[..], None);
    assert_eq!(loaded.code, 0, "{loaded:?}");
    host.stop();
    host.start(&[]);
    let events = host.ok("events --since 1h");
    for what in ["network shop", "wrote row pear", "deleted row apple", "loaded 2 rows"] {
        let line = events.lines().find(|line| line.contains(what));
        assert!(line.is_some_and(|line| line.contains(" by ")), "{what}: {events}");
    }
    assert!(!events.contains("wrote row apple"), "rows of one table are folded: {events}");
}

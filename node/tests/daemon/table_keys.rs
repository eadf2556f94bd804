//! Tests that a key from the output of `table dump` selects its own row, and never another row.

use std::io;

use netnode_cli::{Io, terminal::Terminal};

use crate::harness::{Host, json_lines, run_ctl};

/// Runs a command that must succeed on a terminal of 120 columns.
fn on_terminal(host: &Host, line: &str) -> String {
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let terminal = Terminal { width: Some(120), ..Terminal::default() };
    let mut io = Io { out: &mut out, err: &mut err, input: &mut io::empty(), terminal };
    let code = run_ctl(&host.socket(), line, &mut io);
    assert_eq!(code, 0, "{line}: {}", String::from_utf8_lossy(&err));
    String::from_utf8(out).unwrap()
}

/// One column of a piped dump.
fn column(dump: &str, index: usize) -> Vec<&str> {
    dump.lines().skip(1).map(|line| line.split('\t').nth(index).unwrap()).collect()
}

#[test]
fn every_printed_key_can_be_read_watched_updated_and_deleted() {
    let host = Host::attached("a");
    host.ok("table create blue t 0x00ff 0x76 --hex");
    for (n, key) in
        ["a\\b", "b\tc\n", "\x1b[31m", "日本\u{202e}", "0xfe", "0x", "wait…"].iter().enumerate()
    {
        host.ok(&format!("table create blue t {key} v{n}"));
    }
    let dump = host.ok("table dump blue t");
    for (key, value) in column(&dump, 3).into_iter().zip(column(&dump, 4)) {
        assert_eq!(host.ok(&format!("table get blue t {key} --value")), value);
        for format in ["", " --csv", " --jsonl", " --as-printed"] {
            let rows = host.ok(&format!("table dump blue t --prefix {key}{format}"));
            assert!(rows.lines().count() > usize::from(format != " --jsonl"), "{key}{format}");
        }
        let event = host.ok(&format!("table watch blue t --prefix {key} --count 1"));
        assert_eq!(event, format!("+ blue t {key} (-) = {value}\n"));
        host.ok(&format!("table update blue t {key} new --as-printed"));
        assert_eq!(host.ok(&format!("table get blue t {key} --value")), "new");
        host.ok(&format!("table delete blue t {key} --as-printed"));
    }
    assert_eq!(host.ok("table dump blue t --jsonl"), "");
}

#[test]
fn a_text_key_takes_precedence_over_a_binary_key_that_is_printed_alike() {
    let host = Host::attached("a");
    host.ok("table create blue t ff00 62 --hex");
    host.ok("table create blue t ff10 63 --hex");
    assert_eq!(column(&host.ok("table dump blue t --prefix 0xff0"), 4), ["b"]);
    assert_eq!(column(&host.ok("table dump blue t --prefix 0x --as-printed"), 4), ["b", "c"]);
    assert_eq!(host.ok("table dump blue t --prefix 0x --jsonl"), "");
    assert!(host.ctl("table get blue t 0xff00 --value").err.contains("no row has the literal key"));
    for line in ["table upsert blue t 0xff00 text", "table get blue t 0xff00 --value"] {
        let done = host.ctl(line);
        assert!(done.code == 0 && done.err.contains("use --hex 0xff00"), "{line}: {done:?}");
    }
    assert_eq!(host.ok("table get blue t 0xff00 --value"), "text");
    assert_eq!(host.ok("table get blue t 0xff00 --hex --value"), "b");
    let done = host.ctl("table dump blue t --prefix 0xff0");
    assert!(column(&done.out, 4) == ["text"] && done.err.contains("--as-printed"), "{done:?}");
    assert_eq!(column(&host.ok("table dump blue t --prefix 0xff0 --as-printed"), 4), ["text", "b"]);
    assert_eq!(host.ctl("table delete blue t 0xff00 --as-printed").code, 5);
    host.ok("table delete blue t 0xff00");
    for line in ["table delete blue t 0xff00", "table update blue t 0xff00 x"] {
        let done = host.ctl(line);
        assert!(done.code == 3 && done.err.contains("add --as-printed"), "{line}: {done:?}");
    }
    assert_eq!(column(&host.ok("table dump blue t"), 4), ["b", "c"]);
}

#[test]
fn a_shortened_key_can_be_read_but_not_written() {
    let host = Host::running("a");
    host.ok("network create --subnet 10.9.0.0/24 shop");
    let dump = on_terminal(&host, "table dump _cluster");
    assert!(dump.contains("prefix=10.9.0.0/24"), "{dump}");
    let rows = dump.lines().filter(|line| line.starts_with("_cluster"));
    for words in rows.map(|line| line.split_whitespace().collect::<Vec<_>>()) {
        host.ok(&format!("table get {}", words[..3].join(" ")));
    }
    let dump = on_terminal(&host, "table dump _cluster networks");
    let key = dump.split_whitespace().find(|word| word.starts_with("0x")).unwrap();
    assert!(key.ends_with('…'), "{dump}");
    let fields = on_terminal(&host, &format!("table get _cluster networks {key} --hex"));
    assert!(fields.contains("\nValue     name=shop\n          subnets="), "{fields}");
    assert!(host.ok(&format!("table dump -t networks --prefix {key}")).contains("name=shop"));
    for (flag, code) in [("", 3), (" --as-printed", 2)] {
        let done = host.ctl(&format!("table delete _cluster networks {key}{flag}"));
        assert!(done.code == code && done.err.contains("use the whole key"), "{done:?}");
    }
    assert!(host.ok("network ls").contains("shop"));
}

#[test]
fn an_ambiguous_shortened_key_is_refused_and_an_applications_key_is_never_completed() {
    let host = Host::attached("a");
    let stem = "a-project-with-a-rather-long-name";
    for n in 0..10 {
        host.ok(&format!("table create _cluster compose-projects {stem}/{n} {{}}"));
    }
    let done = host.ctl(&format!("table get _cluster compose-projects {stem}…"));
    assert_eq!((done.code, done.err.matches("--hex").count()), (5, 8), "{done:?}");
    host.ok(&format!("table create blue t {stem}/0 v"));
    assert_eq!(host.ctl(&format!("table get blue t {stem}…")).code, 3);
    assert!(json_lines(&host.ok(&format!("table dump blue --prefix {stem}… --jsonl"))).is_empty());
}

#[test]
fn a_raw_value_is_escaped_only_on_a_terminal() {
    let host = Host::attached("a");
    host.ok("table create blue t 6b 615c0a091b5b324a0d --hex");
    assert_eq!(host.ok("table get blue t k --value"), "a\\\n\t\x1b[2J\r");
    assert_eq!(on_terminal(&host, "table get blue t k --value"), "a\\\n\t\\u{1b}[2J\\r");
    host.ok("table update blue t 6b 9b324a --hex");
    assert_eq!(on_terminal(&host, "table get blue t k --value"), "0x9b324a");
}

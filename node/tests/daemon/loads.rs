//! Tests `table load`, which writes many rows in one request.

use std::fs;

use crate::harness::{Host, lines};

#[test]
fn thousands_of_rows_are_loaded_from_a_file_and_from_standard_input() {
    let host = Host::attached("a");
    let rows = lines(5000, |n| format!("key-{n:05}\tvalue {n}\twith tab\n"));
    fs::write(host.path("rows.tsv"), &rows).unwrap();
    let file = host.path("rows.tsv");
    let line = format!("table load blue owned --lifetime owner --file {}", file.display());
    assert_eq!(host.ok(&line), "5000 rows written to table owned of network blue\n");
    let done = host.ctl_with("table load blue shared -", &mut rows.as_bytes(), None);
    assert_eq!(done.code, 0, "{done:?}");
    for table in ["owned", "shared"] {
        let got = host.ok(&format!("table get blue {table} key-04999 --value"));
        assert_eq!(got, "value 4999\twith tab");
        let dump = host.ok(&format!("table dump --network blue --table {table} --jsonl"));
        assert_eq!(dump.lines().count(), 5000);
    }
}

#[test]
fn table_load_from_a_file_accepts_bom_and_crlf_and_reports_invalid_lines() {
    let host = Host::attached("a");
    let file = host.path("hosts.tsv");
    fs::write(&file, "\u{feff}k1\tv1\r\n\t#\r\n\t\r\nk2\tv2\r\n").unwrap();
    let done = host.ctl(&format!("table load blue t {}", file.display()));
    assert_eq!((done.code, done.out.as_str()), (0, "2 rows written to table t of network blue\n"));
    assert!(done.err.contains("skipped 1 line without a key (first at line 2)"), "{done:?}");
    assert_eq!(host.ok("table get blue t k1 --value"), "v1");
    fs::write(&file, "k1\tv1\nno tab\n").unwrap();
    let done = host.ctl(&format!("table load blue t {}", file.display()));
    assert!(done.err.contains("hosts.tsv: line 2: no tab"), "{done:?}");
}

#[test]
fn table_load_accepts_a_bom_utf_16_and_blank_lines_in_every_input_format() {
    let host = Host::attached("a");
    for (format, text) in [
        ("tsv", "  \ncity\tZürich\n \t \n"),
        ("csv", "sep=;\n;;\ntable;key;value\n  \nt;city;Zürich\n ; ; \n\"\";\"\";\"\"\n"),
        ("jsonl", "  \n{\"key\":\"city\",\"value\":\"Zürich\"} \n\t\n"),
    ] {
        let text = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        for bytes in [text.encode_utf16().flat_map(u16::to_le_bytes).collect(), text.into_bytes()] {
            let command = format!("table load blue t --from {format} -");
            let done = host.ctl_with(&command, &mut bytes.as_slice(), None);
            assert!(done.code == 0 && done.out.starts_with("1 row"), "{format}: {done:?}");
            assert_eq!(host.ok("table get blue t city --value"), "Zürich");
            host.ok("table delete blue t city");
        }
    }
}

#[test]
fn table_load_warns_about_csv_rows_with_more_cells_than_the_header() {
    let host = Host::attached("a");
    let rows = "key,value\na,1,,\nb,\"1,5\"\nc,1,5\nd,2,5\n";
    let done = host.ctl_with("table load blue t --from csv -", &mut rows.as_bytes(), None);
    assert!(done.code == 0 && done.err.contains("in 2 rows (first at line 4)"), "{done:?}");
}

#[test]
fn table_load_keeps_the_last_value_of_a_key_that_occurs_on_several_lines() {
    let host = Host::attached("a");
    let rows = lines(1000, |n| format!("key-{}\t{n}\n", n % 3));
    let done = host.ctl_with("table load blue t -", &mut rows.as_bytes(), None);
    assert_eq!(done.code, 0, "{done:?}");
    for (key, value) in [("key-0", "999"), ("key-1", "997"), ("key-2", "998")] {
        assert_eq!(host.ok(&format!("table get blue t {key} --value")), value);
    }
}

#[test]
fn rejected_row_stops_the_load_unless_keep_going_is_set() {
    let host = Host::attached("a");
    host.ok("table create blue t taken x");
    let rows = "a\t1\n\ntaken\t2\nb\t3\nnew\t4\n";
    let done = host.ctl_with("table load blue t - --create", &mut rows.as_bytes(), None);
    assert_eq!(done.code, 1, "{done:?}");
    assert!(done.err.contains("line 3: the row already exists"), "{done:?}");
    assert_eq!(host.ok("table get blue t a --value"), "1");
    assert_eq!(host.ok("table get blue t taken --value"), "x");
    host.ok("table upsert blue t b old");
    let line = "table load blue t - --create --keep-going";
    let done = host.ctl_with(line, &mut rows.as_bytes(), None);
    assert_eq!(done.code, 1, "{done:?}");
    let refused = ["line 1: ", "line 3: ", "line 4: "];
    assert!(refused.iter().all(|line| done.err.contains(line)), "{done:?}");
    assert_eq!(host.ok("table get blue t new --value"), "4");
}

#[test]
fn table_load_reports_that_the_host_has_not_joined_the_scope_even_with_a_large_input() {
    let host = Host::running("a");
    let rows = lines(20_000, |n| format!("key-{n}\t{}\n", "x".repeat(100)));
    let done = host.ctl_with("table load red t -", &mut rows.as_bytes(), None);
    assert_eq!(done.code, 3, "{done:?}");
    assert!(done.err.contains("not attached to scope red"), "{done:?}");
    let done = host.ctl_with("table load red t -", &mut "no tab\n".as_bytes(), None);
    assert_ne!(done.code, 0, "{done:?}");
}

#[test]
fn table_load_refuses_a_text_dump_with_or_without_its_heading() {
    let host = Host::attached("a");
    host.ok("table create blue t k v");
    let dump = host.ok("table dump --network blue");
    for text in [&*dump, dump.split_once('\n').unwrap().1] {
        let done = host.ctl_with("table load blue copy --keep-going -", &mut text.as_bytes(), None);
        assert!(done.code == 1 && done.err.contains("dump with `--jsonl`"), "{done:?}");
    }
    assert_eq!(host.ok("table dump --table copy --jsonl"), "");
}

//! Tables of rows at usual widths and in a pipe.

use netnode_api::rows::{Dot, Lifetime};

use super::*;
use crate::{terminal::Terminal, text::width};

fn row(key: &str, value: &[u8], lifetime: Lifetime) -> Row {
    let id = "3f2a9c0144556677889900aabbccddee".to_owned();
    let owned = lifetime == Lifetime::Owner;
    Row {
        network: "frontend".into(),
        table: "endpoints".into(),
        lifetime,
        key: key.into(),
        value: value.into(),
        decoded: None,
        owner: owned.then(|| id.clone()),
        owner_name: owned.then(|| "host-3.example".to_owned()),
        dot: Dot { node: id, generation: 1_795_492_000, attachment: 1, sequence: 4711 },
        stamp_us: 1_795_492_000_000_123,
        age_ms: 65_000,
        state: RowState::Suspect,
    }
}

fn printed(terminal: Terminal, wide: bool) -> Vec<String> {
    let value = b"10.0.12.7/24 02:42:0a:00:0c:07 container 8f14e45fceea167a5a36dedd4bea2543";
    let rows = [
        row("eth0-very-long-endpoint-name", value, Lifetime::Owner),
        row("b", &[0xff; 40], Lifetime::Cluster),
    ];
    let view = RowView { full: wide || terminal.width.is_none(), raw: false };
    let mut layout = Layout::new(&COLUMNS, terminal, wide);
    let mut out = Vec::new();
    for row in &rows {
        layout.row(&mut out, view.cells(row)).unwrap();
    }
    layout.finish(&mut out).unwrap();
    String::from_utf8(out).unwrap().lines().map(ToOwned::to_owned).collect()
}

#[test]
fn row_table_on_an_80_column_terminal_hides_columns_but_keeps_the_full_key() {
    let lines = printed(Terminal { width: Some(80), ..Terminal::default() }, false);
    assert!(lines.iter().all(|line| width(line) <= 80), "{lines:#?}");
    let heading: Vec<_> = lines[0].split_whitespace().collect();
    assert_eq!(heading, ["NETWORK", "TABLE", "KEY", "VALUE", "STATE"]);
    assert!(
        lines[1].starts_with("frontend  endpoints  eth0-very-long-endpoint-name  10.0.12.7/24")
    );
    assert!(lines[3].starts_with("Hidden columns: LIFETIME, OWNER"));
}

#[test]
fn row_table_on_a_120_column_terminal_truncates_only_the_value() {
    let lines = printed(Terminal { width: Some(120), ..Terminal::default() }, false);
    assert!(lines.iter().all(|line| width(line) <= 120), "{lines:#?}");
    for whole in ["frontend", "endpoints", "owner", "host-3.example", "suspect"] {
        assert!(lines[1].contains(whole), "{whole} in {}", lines[1]);
    }
    assert_eq!(lines[1].matches('…').count(), 1);
}

#[test]
fn wide_and_piped_output_are_not_truncated() {
    let wide = printed(Terminal { width: Some(80), ..Terminal::default() }, true);
    let piped = printed(Terminal::default(), false);
    for lines in [&wide, &piped] {
        assert!(lines[1].contains("container 8f14e45fceea167a5a36dedd4bea2543"));
        assert!(lines[1].contains("3f2a9c01.1795492000.1#4711"));
        assert!(lines[1].contains("2026-11-24T03:46:40.000123Z"));
    }
    assert_eq!(piped[1].split('\t').count(), COLUMNS.len());
    assert_eq!(piped[2].split('\t').nth(5), Some("-"));
}

#[test]
fn row_values_are_shown_as_decoded_fields_unless_the_raw_flag_is_set() {
    let mut row = row("k", b"\x01\x02", Lifetime::Owner);
    row.decoded = Some(
        [("address", "10.0.0.1:7740"), ("name", "a\nb")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into(),
    );
    assert_eq!(value(&row, false), "name=a\\nb address=10.0.0.1:7740");
    row.key = Payload(vec![0; 16]);
    assert_eq!((key(&row, true).len(), &*key(&row, false)), (34, "0x00000000…"));
    assert_eq!(value(&row, true), "\\u{1}\\u{2}");
}

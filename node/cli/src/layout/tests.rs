//! Tables in a pipe and on terminals of various widths.

use super::*;

fn printed(terminal: Terminal, wide: bool, rows: &[[&str; 2]]) -> String {
    const COLUMNS: [Column; 2] = [Column::new("KEY", 4), Column::new("N", 1).right()];
    let mut out = Vec::new();
    let mut layout = Layout::new(&COLUMNS, terminal, wide);
    for row in rows {
        layout.row(&mut out, row.iter().map(|text| Cell::new(*text)).collect()).unwrap();
    }
    layout.finish(&mut out).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn piped_output_is_tab_separated_and_terminal_output_is_aligned() {
    let rows = [["alpha", "1"], ["b", "20"]];
    assert_eq!(printed(Terminal::default(), false, &rows), "KEY\tN\nalpha\t1\nb\t20\n");
    let terminal = Terminal { width: Some(80), ..Terminal::default() };
    assert_eq!(printed(terminal, false, &rows), "KEY     N\nalpha   1\nb      20\n");
    let narrow = Terminal { width: Some(8), ..Terminal::default() };
    assert!(printed(narrow, false, &rows).starts_with("KEY\nalpha\nb\nHidden"));
    assert_eq!(printed(narrow, true, &rows), printed(terminal, false, &rows));
}

#[test]
fn colour_escape_codes_do_not_count_towards_column_width() {
    let terminal = Terminal { width: Some(80), color: true, ..Terminal::default() };
    assert!(printed(terminal, false, &[["a", "1"]]).starts_with("\u{1b}[1mKEY\u{1b}[0m  "));
}

#[test]
fn later_rows_keep_the_column_widths_chosen_from_the_first_rows() {
    let terminal = Terminal { width: Some(12), ..Terminal::default() };
    let mut rows = vec![["key", "1"]; LOOK_AHEAD_ROWS];
    rows.push(["a-much-longer-key", "2"]);
    let text = printed(terminal, false, &rows);
    assert!(text.contains("--wide"));
    assert_eq!(text.lines().nth(LOOK_AHEAD_ROWS + 1), Some("a-…  2"));
}

const ENDPOINT_COLUMNS: [Column; 6] = [
    Column::new("NAME", 8),
    Column::new("PORTS", 8),
    Column::new("NETNS", 8),
    Column::new("NODE", 6),
    Column::new("ADDRESSES", 8),
    Column::new("STATE", 5),
];

fn endpoint(state: &str) -> [Vec<Cell>; 1] {
    [["shop-frontend-1", "", "/run/netns/web", "host-1", "10.100.200.250/24", state]
        .map(Cell::new)
        .into()]
}

fn endpoints(width: Option<usize>, wide: bool, state: &str) -> String {
    let (mut out, terminal) = (Vec::new(), Terminal { width, ..Terminal::default() });
    print_table(&mut out, &ENDPOINT_COLUMNS, terminal, wide, endpoint(state)).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn a_narrow_terminal_hides_empty_columns_first_and_then_low_priority_columns() {
    assert_eq!(endpoints(Some(72), false, "ready").lines().count(), 2);
    for (limit, hidden) in [(71, "PORTS"), (64, "PORTS, NETNS"), (48, "PORTS, NETNS, HOST")] {
        let text = endpoints(Some(limit), false, "ready").replace('\n', " ");
        assert!(text.contains(&format!("Hidden columns: {hidden}. Use --wide")), "{text}");
        assert!(!text.contains('…'), "{text}");
    }
}

#[test]
fn names_and_addresses_are_truncated_last() {
    for limit in 25..200 {
        let text = endpoints(Some(limit), false, &"error: a long reason ".repeat(5));
        assert!(text.lines().all(|line| width(line) <= limit), "{text}");
        let is_whole = text.contains("shop-frontend-1") && text.contains("10.100.200.250/24");
        assert_eq!(is_whole, limit >= 46, "{text}");
    }
    assert!(endpoints(Some(1), false, "ready").contains("ready"));
}

#[test]
fn wide_output_has_every_column_and_piped_output_keeps_its_stable_headings() {
    assert_eq!(endpoints(Some(20), true, "ready"), endpoints(Some(200), false, "ready"));
    assert!(
        endpoints(None, false, "ready").starts_with("NAME\tPORTS\tNETNS\tNODE\tADDRESSES\tSTATE\n")
    );
}

#[test]
fn a_truncated_table_recommends_json_if_the_command_has_no_wide_flag() {
    let (mut out, terminal) = (Vec::new(), Terminal { width: Some(70), ..Terminal::default() });
    print_fitted(&mut out, &ENDPOINT_COLUMNS, terminal, endpoint("ready")).unwrap();
    assert!(out.ends_with(b"Use --json to show everything.\n"));
}

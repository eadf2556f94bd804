//! Tests the selection of lanes, their summary, and the skipping of unchanged lanes.

use std::{fs, process::Command};

use tempfile::TempDir;

use super::*;
use crate::shell::output;

const fn lane(name: &'static str, size: Size, run: fn(&Shell) -> Result<Verdict>) -> Lane {
    Lane { name, size, about: "", inputs: &[], limit: Duration::from_mins(1), run }
}

const LANES: &[Lane] = &[
    lane("fails", Size::Quick, |_| bail!("broken")),
    lane("lacks", Size::Ci, |_| Ok(Verdict::Skipped("no such machine".into()))),
    lane("leaves", Size::Long, |shell| {
        let mut leaves = Command::new("sh");
        shell.run(leaves.args(["-c", "echo 'disk: no room' >> $NETDB_SKIPS"]))?;
        Ok(Verdict::Passed)
    }),
];

fn names(size: Size, long: bool, only: &[&str]) -> Result<Vec<&'static str>> {
    let only: Vec<String> = only.iter().map(|name| (*name).to_owned()).collect();
    let options = Options { only, long, changed: false, list: false };
    Ok(chosen(LANES, size, &options)?.into_iter().map(|lane| lane.name).collect())
}

#[test]
fn a_quick_ci_or_long_run_selects_its_own_test_lanes_unless_lanes_are_named() {
    assert_eq!(names(Size::Quick, false, &[]).unwrap(), ["fails"]);
    assert_eq!(names(Size::Ci, false, &[]).unwrap(), ["lacks"]);
    assert_eq!(names(Size::Quick, true, &[]).unwrap(), ["fails", "lacks", "leaves"]);
    assert_eq!(names(Size::Quick, false, &["leaves", "fails"]).unwrap(), ["fails", "leaves"]);
    assert_eq!(names(Size::Quick, true, &["lacks"]).unwrap(), ["lacks"]);
    let error = names(Size::Quick, false, &["leaves", "nope"]).unwrap_err().to_string();
    assert!(error.contains("`nope`") && error.contains("fails, lacks, leaves"), "{error}");
}

#[test]
fn the_summary_reports_skipped_lanes_and_tests_skipped_within_a_passed_lane() {
    let rows: Vec<Row> = LANES.iter().map(|lane| run_lane(lane, false)).collect();
    let told: Vec<_> = rows.iter().map(|row| (row.result, row.notes.join(";"))).collect();
    let expected = [
        ("FAILED", "broken".to_owned()),
        ("SKIPPED", "no such machine".to_owned()),
        ("passed", "SKIPPED in it: disk: no room".to_owned()),
    ];
    assert_eq!(told, expected);
    // If all lanes are required, a skipped lane counts as failed.
    let failed = |must| rows.iter().map(|row| is_failure(row, must)).collect::<Vec<_>>();
    assert_eq!(failed(false), [true, false, false]);
    assert_eq!(failed(true), [true, true, false]);
}

#[test]
fn tests_deferred_to_the_vm_lane_are_not_reported_as_skipped() {
    let told = notes(&[format!("{LEFT_TO_VM}a test: no VLANs")]);
    assert_eq!(told, ["left to the lane vm: a test: no VLANs"]);
}

#[test]
fn skipped_tests_with_the_same_reason_share_one_note() {
    let mut skips: Vec<String> = (0..=MAX_NAMED).map(|n| format!("test {n}: not root")).collect();
    skips.extend(["a: no dig".to_owned(), "b: no dig".to_owned()]);
    assert_eq!(notes(&skips), ["SKIPPED in it: a, b: no dig", "SKIPPED in it: 6 tests: not root"]);
}

const fn passing(name: &'static str, inputs: &'static [Input]) -> Lane {
    Lane { inputs, ..lane(name, Size::Quick, |_| Ok(Verdict::Passed)) }
}

const DAEMON: Lane = passing("daemon", &[inputs::PROGRAMS, inputs::DAEMON_TESTS]);
const TIDY: Lane = passing("tidy", inputs::WHOLE_TREE);
const LIBRARY: Lane = passing("library", &[inputs::PROGRAMS, Input::LastCommit]);
const CHANGED: Options = Options { only: Vec::new(), long: false, changed: true, list: false };
const ALL_LANES: [&str; 3] = ["daemon", "tidy", "library"];

/// A git working tree in which each of the three lanes has passed.
struct Tree(TempDir);

impl Tree {
    fn new() -> Self {
        let tree = Self(tempfile::tempdir().unwrap());
        tree.git("init");
        tree.write(".gitignore", "/target");
        tree.write("node/src/main.rs", "first");
        assert_eq!(tree.lanes_that_run(&CHANGED), ALL_LANES);
        tree
    }

    fn git(&self, line: &str) {
        output(Command::new("git").args(line.split(' ')).current_dir(&self.0)).unwrap();
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn record(&self, is_long: bool) -> Record {
        Record::open(self.0.path(), &self.0.path().join("target"), is_long).unwrap()
    }

    fn lanes_that_run(&self, options: &Options) -> Vec<&'static str> {
        let record = self.record(options.long);
        let rows =
            [DAEMON, TIDY, LIBRARY].map(|it| run_unless_unchanged(&it, options, Some(&record)));
        rows.iter().filter(|row| row.result != UNCHANGED).map(|row| row.lane).collect()
    }
}

#[test]
fn a_changed_input_makes_its_lanes_run_again() {
    let tree = Tree::new();
    let cases: [(&str, &[&str]); 6] = [
        ("node/src/main.rs", &ALL_LANES),
        ("node/tests/daemon/new.rs", &["daemon", "tidy"]),
        ("node/src/dns/tests.rs", &["tidy"]),
        ("docs/concepts.md", &["tidy"]),
        ("docs/openapi.json", &ALL_LANES),
        ("target/ignored", &[]),
    ];
    for (path, lanes) in cases {
        tree.write(path, "second");
        assert_eq!(tree.lanes_that_run(&CHANGED), lanes, "{path}");
        assert_eq!(tree.lanes_that_run(&CHANGED), [""; 0], "{path}");
    }
    tree.git("add .");
    tree.git("-c user.name=test -c user.email=test@localhost commit --no-gpg-sign -m test");
    assert_eq!(tree.lanes_that_run(&CHANGED), ["library"]);
    tree.git("mv node/tests/daemon/new.rs node/tests/daemon/renamed.rs");
    assert_eq!(tree.lanes_that_run(&CHANGED), ["daemon", "tidy"]);
    fs::remove_file(tree.0.path().join("node/tests/daemon/renamed.rs")).unwrap();
    assert_eq!(tree.lanes_that_run(&CHANGED), ["daemon", "tidy"]);
}

#[test]
fn a_path_that_no_lane_declares_makes_all_lanes_run_again() {
    let tree = Tree::new();
    for path in ["Cargo.lock", "tests/src/node.rs", "unknown/file"] {
        tree.write(path, "new");
        assert_eq!(tree.lanes_that_run(&CHANGED), ALL_LANES, "{path}");
    }
}

#[test]
fn a_pass_is_reused_only_on_request_and_for_the_same_kind_of_run() {
    let tree = Tree::new();
    assert_eq!(tree.lanes_that_run(&Options { changed: false, ..CHANGED }), ALL_LANES);
    assert_eq!(tree.lanes_that_run(&Options { long: true, ..CHANGED }), ALL_LANES);
    assert_eq!(tree.lanes_that_run(&CHANGED), [""; 0]);
}

#[test]
fn a_failure_removes_an_earlier_pass() {
    let tree = Tree::new();
    let failing = Lane { run: |_| bail!("broken"), ..DAEMON };
    run_unless_unchanged(
        &failing,
        &Options { changed: false, ..CHANGED },
        Some(&tree.record(false)),
    );
    assert_eq!(tree.lanes_that_run(&CHANGED), ["daemon"]);
}

#[test]
fn a_pass_with_a_skipped_test_is_not_reused() {
    let tree = Tree::new();
    let skipping = Lane { name: "skips", ..*LANES.last().unwrap() };
    for _ in 0..2 {
        let row = run_unless_unchanged(&skipping, &CHANGED, Some(&tree.record(false)));
        assert_eq!(row.result, PASSED);
    }
}

#[test]
fn a_pass_is_not_recorded_if_an_input_changed_during_the_run() {
    let tree = Tree::new();
    tree.write("node/src/main.rs", "second");
    let record = tree.record(false);
    tree.write("node/src/main.rs", "third");
    assert_eq!(run_unless_unchanged(&DAEMON, &CHANGED, Some(&record)).result, PASSED);
    for text in ["second", "third"] {
        tree.write("node/src/main.rs", text);
        assert_eq!(tree.lanes_that_run(&CHANGED), ALL_LANES, "{text}");
    }
}

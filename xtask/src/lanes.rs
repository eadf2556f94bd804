//! Lanes: named groups of commands that run one after another, with all results in one table.
//!
//! A failed test must never stop the lanes after it, and a skipped lane must never look like a passed one.

mod arm64;
mod checks;
mod debian;
mod firewalls;
mod library;
mod newest;
mod nextest;
pub(crate) mod package;
pub(crate) mod prebuild;
mod quick;
mod record;
mod simulator;
mod suites;
mod times;
mod twin;
pub mod upgrade;
mod vm;

use std::{
    collections::BTreeMap,
    process::ExitCode,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use clap::Args;
use netdb_tests::skips::LEFT_TO_VM;

use self::{prebuild::Prebuild, record::Record, times::CpuTimes};
use crate::{
    api, fuzz,
    shell::{Shell, root, target_dir},
    soak,
};

/// Every lane, in the order in which they run.
const ALL: &[Lane] = &[
    suites::BUILD,
    suites::TIDY,
    suites::UNIT,
    suites::DOCTEST,
    suites::DAEMON,
    suites::SAMPLE,
    checks::FORMAT,
    checks::SNIPPETS,
    checks::DENY,
    library::CRATES,
    suites::BUILD_ALL,
    suites::DATAPLANE,
    suites::END_TO_END,
    suites::ENGINES,
    twin::LANE,
    vm::LANE,
    upgrade::LANE,
    checks::CLIPPY,
    api::LANE,
    simulator::SWEEP,
    simulator::MUTANTS,
    package::LANE,
    arm64::LANE,
    firewalls::LANE,
    suites::KUBERNETES,
    soak::LANE,
    fuzz::LANE,
    newest::LANE,
    library::LANE,
];

/// The maximum number of skipped tests that are listed by name for one reason.
const MAX_NAMED: usize = 5;

/// The factor for a lane's time limit in a long run.
const LONG_FACTOR: u32 = 8;

/// The labels for a lane's result in the summary table.
const PASSED: &str = "passed";
const FAILED: &str = "FAILED";
const SKIPPED: &str = "SKIPPED";

#[derive(Args)]
pub(crate) struct Options {
    /// Run only this lane (may be given several times)
    #[arg(long = "lane", value_name = "NAME")]
    only: Vec<String>,
    /// Run every lane, with more cases, seeds and nodes: the run before a release
    #[arg(long)]
    long: bool,
    /// With --long: skip the lanes that have already passed on this commit
    #[arg(long, requires = "long")]
    resume: bool,
    /// List the lanes without running them
    #[arg(long)]
    list: bool,
}

/// The kind of test run, from quick to long. Each lane names the smallest kind of run that includes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    /// `cargo xtask test`.
    Quick,
    /// `cargo xtask ci`, which CI runs after the quick lanes.
    Ci,
    /// `cargo xtask test --long`.
    Long,
}

#[derive(Clone, Copy)]
pub(crate) struct Lane {
    pub(crate) name: &'static str,
    pub(crate) size: Size,
    pub(crate) about: &'static str,
    /// The timeout after which the lane is considered hung, and fails.
    pub(crate) limit: Duration,
    /// Runs the lane's commands; an error is a failure.
    pub(crate) run: fn(&Shell) -> Result<Verdict>,
}

/// The result of a lane that did not fail.
pub(crate) enum Verdict {
    Passed,
    /// This machine lacks a prerequisite, which the string describes.
    Skipped(String),
}

struct Row {
    lane: &'static str,
    result: &'static str,
    took: Duration,
    cpu: CpuTimes,
    notes: Vec<String>,
}

/// Runs the lanes of one size, or the lanes that the options name, and prints the table.
///
/// In CI a skipped lane counts as failed.
pub(crate) fn run(size: Size, options: &Options) -> Result<ExitCode> {
    if options.list {
        for lane in ALL {
            let size = format!("{:?}", lane.size).to_lowercase();
            println!("{:<10} {size:<6} {}", lane.name, lane.about);
        }
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = Vec::new();
    let mut record = options.long.then(|| Record::open(root(), &target_dir())).flatten();
    ensure!(
        record.is_some() || !options.resume,
        "--resume needs a git commit without uncommitted changes; commit or stash them"
    );
    let is_whole_ci = size == Size::Ci && options.only.is_empty();
    let compiling = [checks::CLIPPY.name, api::LANE.name];
    let mut prebuild = is_whole_ci.then(|| Prebuild::start(&compiling)).flatten();
    for lane in chosen(ALL, size, options)? {
        // An unfinished background build would keep the lane waiting for Cargo's lock, at idle priority.
        drop(prebuild.take_if(|_| compiling.contains(&lane.name)));
        let earlier = record.as_ref().filter(|_| options.resume).and_then(|it| it.get(lane.name));
        if let Some((took, mut notes)) = earlier {
            notes.insert(0, "in an earlier run on this commit".to_owned());
            rows.push(Row {
                lane: lane.name,
                result: PASSED,
                took,
                cpu: CpuTimes::default(),
                notes,
            });
            continue;
        }
        let row = one(lane, options.long);
        if let Err(error) = times::append(&target_dir().join(times::FILE), &row) {
            println!("The time of this lane could not be added to {}: {error}", times::FILE);
        }
        if let Some(record) = &mut record {
            record.put(lane.name, (row.result == PASSED).then(|| (row.took, row.notes.clone())))?;
        }
        // Stop if the `build` lane has failed, because every other lane would only repeat the compiler's errors.
        let is_hopeless = lane.name == suites::BUILD.name && row.result == FAILED;
        rows.push(row);
        if is_hopeless {
            break;
        }
    }
    let must = size == Size::Ci;
    table(&rows);
    let failed = rows.iter().any(|row| is_failure(row, must));
    Ok(if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn is_failure(row: &Row, must: bool) -> bool {
    row.result == FAILED || must && row.result == SKIPPED
}

fn chosen<'a>(lanes: &'a [Lane], size: Size, options: &Options) -> Result<Vec<&'a Lane>> {
    let Options { only, long, .. } = options;
    refuse_unknown("lane", lanes.iter().map(|lane| lane.name), only)?;
    let is_chosen = |lane: &&Lane| match only.as_slice() {
        [] => *long || lane.size == size,
        names => names.iter().any(|name| name == lane.name),
    };
    Ok(lanes.iter().filter(is_chosen).collect())
}

/// Fails if a name is unknown, and lists the known ones.
pub(crate) fn refuse_unknown<'a>(
    what: &str,
    known: impl Iterator<Item = &'a str>,
    asked: &[String],
) -> Result<()> {
    let known: Vec<&str> = known.collect();
    if let Some(unknown) = asked.iter().find(|name| !known.contains(&name.as_str())) {
        bail!("there is no {what} `{unknown}`; there are: {}", known.join(", "));
    }
    Ok(())
}

fn one(lane: &Lane, long: bool) -> Row {
    println!("\n=== {}: {} ===", lane.name, lane.about);
    let (started, cpu_before) = (Instant::now(), CpuTimes::now());
    let limit = if long { lane.limit * LONG_FACTOR } else { lane.limit };
    let shell = Shell::new(lane.name, started + limit, long);
    let verdict = (lane.run)(&shell);
    let (took, cpu) = (started.elapsed(), CpuTimes::now().since(cpu_before));
    let mut notes = notes(&shell.skips());
    let result = match verdict {
        Ok(Verdict::Passed) => PASSED,
        Ok(Verdict::Skipped(why)) => {
            notes.push(why);
            SKIPPED
        }
        Err(error) => {
            notes.push(format!("{error:#}"));
            FAILED
        }
    };
    println!("=== {}: {result} after {:.1} s ===", lane.name, took.as_secs_f64());
    for note in &notes {
        println!("    {note}");
    }
    Row { lane: lane.name, result, took, cpu, notes }
}

/// One note for each reason why tests were skipped, from lines of the form `test: reason`.
fn notes(skips: &[String]) -> Vec<String> {
    let mut by_reason: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
    for line in skips {
        let elsewhere = line.strip_prefix(LEFT_TO_VM).map(|skip| (LEFT_TO_VM, skip));
        let (label, skip) = elsewhere.unwrap_or(("SKIPPED in it: ", line));
        let (test, reason) = skip.split_once(": ").unwrap_or((skip, "no reason was given"));
        by_reason.entry((label, reason)).or_default().push(test);
    }
    let note = |((label, reason), tests): ((&str, &str), Vec<&str>)| match tests.len() {
        ..=MAX_NAMED => format!("{label}{}: {reason}", tests.join(", ")),
        count => format!("{label}{count} tests: {reason}"),
    };
    by_reason.into_iter().map(note).collect()
}

fn table(rows: &[Row]) {
    println!(
        "\n{:<10} {:<8} {:>9} {:>6} {:>8}  note",
        "lane", "result", "seconds", "cpu", "stalled"
    );
    for row in rows {
        println!(
            "{:<10} {:<8} {:>9.1} {:>6} {:>8}  {}",
            row.lane,
            row.result,
            row.took.as_secs_f64(),
            row.cpu.busy.as_secs(),
            row.cpu.stalled.as_secs(),
            row.notes.join("; ")
        );
    }
    let count = |result| rows.iter().filter(|row| row.result == result).count();
    println!(
        "\nlanes: {} passed, {} failed, {} skipped, in {:.1} minutes",
        count(PASSED),
        count(FAILED),
        count(SKIPPED),
        rows.iter().map(|row| row.took).sum::<Duration>().as_secs_f64() / 60.0
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn lane(name: &'static str, size: Size, run: fn(&Shell) -> Result<Verdict>) -> Lane {
        Lane { name, size, about: "", limit: Duration::from_mins(1), run }
    }

    const LANES: &[Lane] = &[
        lane("fails", Size::Quick, |_| bail!("broken")),
        lane("lacks", Size::Ci, |_| Ok(Verdict::Skipped("no such machine".into()))),
        lane("leaves", Size::Long, |shell| {
            let mut leaves = std::process::Command::new("sh");
            shell.run(leaves.args(["-c", "echo 'disk: no room' >> $NETDB_SKIPS"]))?;
            Ok(Verdict::Passed)
        }),
    ];

    fn names(size: Size, long: bool, only: &[&str]) -> Result<Vec<&'static str>> {
        let only: Vec<String> = only.iter().map(|name| (*name).to_owned()).collect();
        let options = Options { only, long, resume: false, list: false };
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
        let rows: Vec<Row> = LANES.iter().map(|lane| one(lane, false)).collect();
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
        let mut skips: Vec<String> =
            (0..=MAX_NAMED).map(|n| format!("test {n}: not root")).collect();
        skips.extend(["a: no dig".to_owned(), "b: no dig".to_owned()]);
        assert_eq!(
            notes(&skips),
            ["SKIPPED in it: a, b: no dig", "SKIPPED in it: 6 tests: not root"]
        );
    }
}

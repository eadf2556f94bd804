//! Parses the output of libFuzzer, and formats the results as a table or JSON.

use std::{fmt::Write as _, fs, path::Path};

use anyhow::Result;
use serde::Serialize;

use crate::{figures, shell::root};

/// The result of one target.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Row {
    pub(super) target: String,
    /// The number of inputs that were tried.
    runs: u64,
    runs_per_second: u64,
    /// The number of code edges that some input reached.
    coverage: u64,
    /// The paths of the inputs on which the target failed.
    findings: Vec<String>,
    /// The error with which the target exited, if any.
    failure: Option<String>,
    /// The path of the log, if the target failed.
    log: Option<String>,
}

impl Row {
    /// Reads the result from a target's output and exit status; `found` is the folder of its findings.
    pub(super) fn read(
        target: &str,
        said: &str,
        ended: Option<String>,
        found: &Path,
        log: &Path,
    ) -> Self {
        let files = fs::read_dir(found).into_iter().flatten();
        let mut findings: Vec<String> =
            files.filter_map(|file| Some(shown(&file.ok()?.path()))).collect();
        findings.sort();
        let runs = stat(said, "stat::number_of_executed_units:");
        // A run that executed no inputs counts as failed.
        let ended = ended.or_else(|| (runs == 0).then(|| "nothing was run".to_owned()));
        Self {
            target: target.to_owned(),
            runs,
            runs_per_second: stat(said, "stat::average_exec_per_sec:"),
            coverage: stat(said, "cov:"),
            findings: if ended.is_some() { findings } else { Vec::new() },
            log: ended.is_some().then(|| shown(log)),
            failure: ended.map(|ended| failure_cause(said).unwrap_or(ended)),
        }
    }

    pub(super) fn is_clean(&self) -> bool {
        self.failure.is_none()
    }
}

/// The number after the last occurrence of a word.
fn stat(said: &str, word: &str) -> u64 {
    let behind = said.rsplit_once(word).map_or("", |(_, behind)| behind);
    behind.split_whitespace().next().and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// The cause of the failure: the message of the first panic, or of the sanitizer.
fn failure_cause(said: &str) -> Option<String> {
    let mut lines = said.lines();
    let panic = lines.find(|line| line.contains("panicked at"));
    let panic = panic.and_then(|line| {
        let (_, place) = line.split_once("panicked at ")?;
        Some(format!("{} {}", place.trim(), lines.next().unwrap_or_default()))
    });
    panic.or_else(|| {
        let error = said.lines().find(|line| line.contains("ERROR: "))?;
        Some(error.split_once("ERROR: ")?.1.to_owned())
    })
}

/// A path relative to the root of the tree, if possible.
fn shown(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}

/// Formats the results as a text table.
pub(super) fn table(rows: &[Row]) -> String {
    let cells = |row: &Row| {
        let findings = match (row.is_clean(), row.findings.len()) {
            (true, _) => "none".to_owned(),
            (false, 0) => "FAILED".to_owned(),
            (false, count) => format!("{count} FOUND"),
        };
        let [runs, rate, coverage] =
            [row.runs, row.runs_per_second, row.coverage].map(|number| number.to_string());
        [row.target.clone(), runs, rate, coverage, findings]
    };
    let head = ["target", ">runs", ">runs/s", ">coverage", "findings"];
    let mut text = format!("\n{}", figures::table(head, rows.iter().map(cells)));
    for row in rows {
        let Some(failure) = &row.failure else { continue };
        let _ = writeln!(text, "\n{}: {failure}", row.target);
        for finding in &row.findings {
            let _ = writeln!(text, "  cargo xtask fuzz {} --replay {finding}", row.target);
        }
        if let Some(log) = &row.log {
            let _ = writeln!(text, "  its output: {log}");
        }
    }
    text
}

/// The results as JSON.
pub(super) fn json(rows: &[Row]) -> Result<String> {
    Ok(serde_json::to_string_pretty(rows)? + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: &str = "#9\tINITED cov: 80 ft: 90 corp: 7/11b exec/s: 0 rss: 68Mb\n\
        #142\tDONE   cov: 83 ft: 98 corp: 9/17b lim: 4096 exec/s: 30 rss: 398Mb\n\
        stat::number_of_executed_units: 142\nstat::average_exec_per_sec:     30\n";

    fn read(said: &str, ended: Option<&str>, found: &Path) -> Row {
        Row::read("t", said, ended.map(str::to_owned), found, Path::new("log"))
    }

    #[test]
    fn statistics_of_a_clean_fuzz_run_are_parsed() {
        let row = read(END, None, Path::new("/nonexistent"));
        assert!(row.is_clean());
        assert_eq!((row.runs, row.runs_per_second, row.coverage), (142, 30, 83));
        assert!(table(&[row]).contains("none"));
    }

    #[test]
    fn a_crash_is_reported_with_its_cause_and_replay_command() {
        let found = std::env::temp_dir().join(format!("xtask-found-{}", std::process::id()));
        fs::create_dir_all(&found).unwrap();
        fs::write(found.join("crash-1"), b"x").unwrap();
        let said =
            format!("thread 'main' (7) panicked at a.rs:1:2:\nno good\nERROR: libFuzzer\n{END}");
        let row = read(&said, Some("exit status: 77"), &found);
        fs::remove_dir_all(&found).unwrap();
        let text = table(&[row]);
        assert!(text.contains("1 FOUND") && text.contains("t: a.rs:1:2: no good"), "{text}");
        assert!(
            text.contains("cargo xtask fuzz t --replay ") && text.contains("crash-1"),
            "{text}"
        );
    }

    #[test]
    fn a_fuzzer_that_did_not_run_or_exited_abnormally_is_a_failure() {
        for (said, ended) in [("", None), ("", Some("exit status: 1")), (END, Some("killed"))] {
            let row = read(said, ended, Path::new("/nonexistent"));
            assert!(!row.is_clean(), "{row:?}");
            assert!(table(&[row]).contains("FAILED"));
        }
        let slow = "==1== ERROR: libFuzzer: timeout after 20 seconds\n";
        let row = read(slow, Some("exit status: 70"), Path::new("/nonexistent"));
        assert_eq!(row.failure.as_deref(), Some("libFuzzer: timeout after 20 seconds"));
    }
}

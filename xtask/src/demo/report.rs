//! Prints each check of the demo as it runs, and a summary at the end.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::figures::show_time;

/// The width of the first column.
const WIDTH: usize = 62;

/// The results so far.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    stages: usize,
    checks: usize,
    /// The output lines of the failed checks.
    failed: Vec<String>,
}

impl Report {
    /// Loads the results that another process of the same demo has saved.
    pub(crate) fn load(file: &Path) -> Result<Self> {
        let text = fs::read(file).with_context(|| format!("reading {}", file.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("reading {}", file.display()))
    }

    pub(crate) fn save(&self, file: &Path) -> Result<()> {
        let text = serde_json::to_vec(self)?;
        fs::write(file, text).with_context(|| format!("writing {}", file.display()))
    }

    /// Begins a stage.
    pub(crate) fn begin(&mut self, title: &str) {
        self.stages += 1;
        println!("\n{}. {title}", self.stages);
    }

    /// Reports a time.
    pub(crate) fn took(&mut self, what: &str, time: Duration) {
        self.check(what, true, &show_time(time));
    }

    /// Records a passed check, for a condition that the caller has already waited for.
    pub(crate) fn held(&mut self, what: &str, found: &str) {
        self.check(what, true, found);
    }

    /// Reports a condition that was checked once, whether it held or not.
    pub(crate) fn check(&mut self, what: &str, held: bool, found: &str) {
        let line = format!("   {what:<WIDTH$} {found}");
        println!("{line}{}", if held { "" } else { "   <-- DID NOT HOLD" });
        self.checks += 1;
        if !held {
            self.failed.push(line);
        }
    }

    pub(crate) fn all_held(&self) -> bool {
        self.failed.is_empty()
    }

    /// Prints the number of checks, and repeats the failed checks.
    pub(crate) fn summary(&self, took: Duration) {
        let (checks, failed) = (self.checks, self.failed.len());
        println!("\n{checks} checks in {}, {failed} did not hold.", show_time(took));
        for line in &self.failed {
            println!("{line}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_failed_check_makes_the_whole_demo_fail() {
        let mut report = Report::default();
        report.took("a", Duration::from_millis(3));
        assert!(report.all_held());
        report.check("b", false, "gone");
        report.held("c", "1");
        assert!(!report.all_held());
    }
}

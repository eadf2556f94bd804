//! The demo's output: lines while it runs, and their count at the end.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The width of the first column.
const WIDTH: usize = 62;

/// The results so far.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Report {
    stages: usize,
    lines: Vec<Line>,
}

#[derive(Serialize, Deserialize)]
struct Line {
    what: String,
    /// A time, or another result.
    found: String,
    held: bool,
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
        self.line(what, &shown(time), true);
    }

    /// Reports a condition that was waited for.
    pub(crate) fn held(&mut self, what: &str, found: &str) {
        self.line(what, found, true);
    }

    /// Reports a condition that was checked once, whether it held or not.
    pub(crate) fn check(&mut self, what: &str, held: bool, found: &str) {
        self.line(what, found, held);
    }

    fn line(&mut self, what: &str, found: &str, held: bool) {
        println!("   {what:<WIDTH$} {found}{}", if held { "" } else { "   <-- DID NOT HOLD" });
        self.lines.push(Line { what: what.to_owned(), found: found.to_owned(), held });
    }

    pub(crate) fn all_held(&self) -> bool {
        self.lines.iter().all(|line| line.held)
    }

    /// Prints the count of the results, and repeats those that did not hold.
    pub(crate) fn summary(&self, took: Duration) {
        let broken: Vec<&Line> = self.lines.iter().filter(|line| !line.held).collect();
        println!(
            "\n{} checks in {}, {} did not hold.",
            self.lines.len(),
            shown(took),
            broken.len()
        );
        for Line { what, found, .. } in broken {
            println!("   {what:<WIDTH$} {found}");
        }
    }
}

/// Formats a time in milliseconds, or in seconds from one second on.
pub(crate) fn shown(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{:.1} ms", time.as_secs_f64() * 1000.0)
    } else {
        format!("{:.2} s", time.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_line_that_did_not_hold_is_enough() {
        let mut report = Report::default();
        report.took("a", Duration::from_millis(3));
        assert!(report.all_held());
        report.check("b", false, "gone");
        report.held("c", "1");
        assert!(!report.all_held());
    }

    #[test]
    fn times_have_their_unit() {
        assert_eq!(shown(Duration::from_micros(1_540)), "1.5 ms");
        assert_eq!(shown(Duration::from_millis(1_540)), "1.54 s");
    }
}

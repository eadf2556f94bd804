//! The progress of a sweep or a long run: a line that is redrawn on a terminal, else a plain line now
//! and then.

use std::{
    fmt::Arguments,
    io::{self, IsTerminal, Write},
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc::{self, RecvTimeoutError},
    },
    thread,
    time::{Duration, Instant},
};

use netdb_sim::report::Report;

use super::out;

/// The minimum interval between progress lines when standard error is not a terminal.
const PRINT_INTERVAL: Duration = Duration::from_secs(10);
/// How often the progress of a single run is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a number of runs.
pub(super) struct Progress {
    total: usize,
    done: usize,
    /// The commands that replay the failed runs.
    failed: Vec<String>,
    started: Instant,
    line: Line,
}

impl Progress {
    pub(super) fn new(total: usize) -> Self {
        Self { total, done: 0, failed: Vec::new(), started: Instant::now(), line: Line::new() }
    }

    /// Counts a finished run; a failure is always printed.
    pub(super) fn done(&mut self, report: &Report) {
        self.done += 1;
        if let Some(what) = &report.broken {
            self.failed.push(report.replay.clone());
            self.clear();
            out::error(format_args!("BROKEN: {what}\nreplay: {}", report.replay));
        }
        let words = self.status_text(report);
        self.line.print(&words);
    }

    fn status_text(&self, report: &Report) -> String {
        let times = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        let left = self.total.saturating_sub(self.done);
        let left = self.started.elapsed() / times(self.done).max(1) * times(left);
        format!(
            "{} of {}, {} failed, about {} left · {} n{} seed {}",
            self.done,
            self.total,
            self.failed.len(),
            format_duration(left),
            report.scenario,
            report.nodes,
            report.seed
        )
    }

    /// Clears the line, so that other text can be printed.
    pub(super) fn clear(&self) {
        self.line.clear();
    }

    /// Prints the result, and the commands that replay the failed runs.
    pub(super) fn finish(&self) {
        self.clear();
        let took = format_duration(self.started.elapsed());
        out::error(format_args!("{} runs in {took}, {} failed", self.done, self.failed.len()));
        for replay in &self.failed {
            out::error(format_args!("  {replay}"));
        }
    }

    /// Whether no run failed so far.
    pub(super) fn is_clean(&self) -> bool {
        self.failed.is_empty()
    }
}

/// Calls `run` while another thread prints the elapsed virtual time.
pub(super) fn show_during<T>(virtual_seconds: &AtomicU64, run: impl FnOnce() -> T) -> T {
    let (running, over) = mpsc::sync_channel::<()>(0);
    thread::scope(|scope| {
        scope.spawn(move || {
            let (started, mut line) = (Instant::now(), Line::new());
            while over.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let seconds = virtual_seconds.load(Ordering::Relaxed);
                line.print(&format!(
                    "{seconds} s virtual in {}",
                    format_duration(started.elapsed())
                ));
            }
            line.clear();
        });
        let done = run();
        drop(running);
        done
    })
}

/// The progress line on standard error.
struct Line {
    terminal: bool,
    last: Instant,
}

impl Line {
    fn new() -> Self {
        Self { terminal: io::stderr().is_terminal(), last: Instant::now() }
    }

    fn print(&mut self, words: &str) {
        if self.terminal {
            draw(format_args!("{words}"));
        } else if self.last.elapsed() >= PRINT_INTERVAL {
            self.last = Instant::now();
            out::error(format_args!("{words}"));
        }
    }

    fn clear(&self) {
        if self.terminal {
            draw(format_args!(""));
        }
    }
}

/// Replaces the last line.
fn draw(text: Arguments<'_>) {
    let mut stderr = io::stderr().lock();
    let _ = write!(stderr, "\r\x1b[K{text}");
    let _ = stderr.flush();
}

fn format_duration(time: Duration) -> String {
    let seconds = time.as_secs();
    match seconds / 3600 {
        0 => format!("{}:{:02}", seconds / 60, seconds % 60),
        hours => format!("{hours}:{:02}:{:02}", seconds / 60 % 60, seconds % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_as_hours_minutes_and_seconds() {
        assert_eq!(format_duration(Duration::from_secs(65)), "1:05");
        assert_eq!(format_duration(Duration::from_secs(3 * 3600 + 62)), "3:01:02");
    }
}

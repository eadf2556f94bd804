//! Writes to the terminal and to files. A closed pipe is ignored. Any other output error fails the command,
//! because truncated results could be mistaken for complete results.

use std::{
    collections::BTreeMap,
    fmt::Arguments,
    fs::{self, OpenOptions},
    io::{self, ErrorKind, Write},
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use netdb_sim::{figures::Summary, report::Report, suite::value::Unit};

static IS_TRUNCATED: AtomicBool = AtomicBool::new(false);

/// The stream that a line goes to.
#[derive(Clone, Copy)]
pub(super) enum To {
    /// Standard output.
    Output,
    /// Standard error.
    Error,
}

impl To {
    pub(super) fn line(self, text: Arguments<'_>) {
        match self {
            Self::Output => line(text),
            Self::Error => error(text),
        }
    }
}

/// Prints a line to standard output.
pub(super) fn line(text: Arguments<'_>) {
    check_write(writeln!(io::stdout().lock(), "{text}"));
}

/// Returns whether a write to standard output succeeded. Reports the first error other than a closed pipe.
pub(super) fn check_write(written: io::Result<()>) -> bool {
    match written {
        Ok(()) => true,
        Err(closed) if closed.kind() == ErrorKind::BrokenPipe => false,
        Err(what) => {
            if !IS_TRUNCATED.swap(true, Ordering::Relaxed) {
                error(format_args!("error: standard output: {what}"));
            }
            false
        }
    }
}

/// Whether some of the output could not be written.
pub(super) fn is_truncated() -> bool {
    IS_TRUNCATED.load(Ordering::Relaxed)
}

/// Checks that a file is writable, without truncating it, so that a long run can fail early.
pub(super) fn can_write(path: &Path) -> Result<(), String> {
    let opened = OpenOptions::new().create(true).append(true).open(path);
    opened.map(drop).map_err(|what| format!("{}: {what}", path.display()))
}

/// Writes a file and reports that on standard error.
pub(super) fn file(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|what| format!("{}: {what}", path.display()))?;
    error(format_args!("written: {}", path.display()));
    Ok(())
}

/// Prints a line to standard error.
pub(super) fn error(text: Arguments<'_>) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}

/// The header line for the output of [`csv`].
pub(super) const CSV: &str =
    "scenario,nodes,seed,options,ok,figure,samples,p50_us,p90_us,p99_us,max_us,number";

/// Prints one CSV line per figure of a run. Commas and quotes in names carry no meaning and are replaced.
pub(super) fn csv(to: To, report: &Report, options: &str) {
    let Report { scenario, nodes, seed, ok, .. } = report;
    let plain = |text: &str| text.trim().replace([',', '"'], ";");
    let start = format!("{scenario},{nodes},{seed},{},{ok}", plain(options));
    for (name, all) in &report.times {
        let Summary { count, p50_us, p90_us, p99_us, max_us } = all;
        let name = plain(name);
        to.line(format_args!("{start},{name},{count},{p50_us},{p90_us},{p99_us},{max_us},"));
    }
    for (name, number) in &report.numbers {
        to.line(format_args!("{start},{},,,,,,{number}", plain(name)));
    }
}

/// Prints a human-readable report.
pub(super) fn report(to: To, report: &Report, took: Duration) {
    to.line(format_args!(
        "{} · {} nodes · seed {} · {:.1} s virtual in {:.1} s · {} events · {} datagrams · {}",
        report.scenario,
        report.nodes,
        report.seed,
        Duration::from_micros(report.virtual_us).as_secs_f64(),
        took.as_secs_f64(),
        report.events,
        report.datagrams,
        Unit::Bytes.show(report.bytes),
    ));
    if report.settled {
        to.line(format_args!(
            "  the cluster started in a converged state, and its nodes share one copy of their common data"
        ));
    }
    figures(to, &report.times, &report.numbers);
    to.line(format_args!("trace {}", report.trace));
    match &report.broken {
        None => to.line(format_args!("every invariant held")),
        Some(what) => {
            for host in &report.hosts {
                to.line(format_args!("  {host}"));
            }
            to.line(format_args!("BROKEN: {what}"));
            to.line(format_args!("replay: {}", report.replay));
        }
    }
}

/// Prints the measured times and numbers.
pub(super) fn figures(to: To, times: &BTreeMap<String, Summary>, numbers: &BTreeMap<String, u64>) {
    for (name, times) in times {
        to.line(format_args!(
            "  {name:<46} n {:<5} p50 {:>10} p90 {:>10} p99 {:>10} max {:>10}",
            times.count,
            millis(times.p50_us),
            millis(times.p90_us),
            millis(times.p99_us),
            millis(times.max_us),
        ));
    }
    for (name, number) in numbers {
        let (name, number) = match name.strip_suffix(", hundredths") {
            Some(name) => (name, Unit::Hundredths.show(*number)),
            None => (name.as_str(), number.to_string()),
        };
        to.line(format_args!("  {name:<46} {number}"));
    }
}

/// Formats microseconds as milliseconds.
fn millis(us: u64) -> String {
    format!("{}.{:02} ms", us / 1000, us % 1000 / 10)
}

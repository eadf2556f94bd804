//! `run` and `replay`: one scenario with one seed. `replay` also prints the trace, like `run --trace`.

use std::{
    io::{self, BufWriter, Stdout, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::Instant,
};

use clap::Args;
use netdb_gossip_core::time::Time;
use netdb_sim::{
    page::{self, timeline::Recorder},
    report::{self, Report},
    scenario,
    trace::{Event, Reader},
};

use super::{
    Network, numbers,
    out::{self, To},
    pages, progress, report_error, unknown_scenario,
};

#[derive(Args)]
struct Which {
    /// The scenario to run; see `list`
    #[arg(long, default_value = "create")]
    scenario: String,
    /// Number of hosts [default: the scenario's own]
    #[arg(long, value_name = "N", value_parser = numbers::hosts)]
    nodes: Option<usize>,
    /// The random seed, which determines the whole run
    #[arg(long, default_value_t = 1)]
    seed: u64,
    #[command(flatten)]
    network: Network,
    /// Print the report as JSON
    #[arg(long)]
    json: bool,
    /// Print the figures as CSV
    #[arg(long, conflicts_with = "json")]
    csv: bool,
}

#[derive(Args)]
pub(super) struct Run {
    #[command(flatten)]
    which: Which,
    /// Print the trace too, as `replay` does
    #[arg(long)]
    trace: bool,
    /// Also write an HTML page with the run's timeline and traffic
    #[arg(long, value_name = "PAGE", conflicts_with = "trace")]
    page: Option<PathBuf>,
}

#[derive(Args)]
pub(super) struct Replay {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    filter: Filter,
}

/// The filter for the lines of a trace.
#[derive(Args, Clone, Copy, Default)]
struct Filter {
    /// Show only events of this host, such as `3` or `n3`
    #[arg(long, value_name = "HOST", value_parser = numbers::host)]
    only: Option<usize>,
    /// Show only events from this virtual second onwards
    #[arg(long, value_name = "S", value_parser = numbers::moment, allow_negative_numbers = true)]
    from: Option<Time>,
    /// Show only events up to this virtual second
    #[arg(long, value_name = "S", value_parser = numbers::moment, allow_negative_numbers = true)]
    until: Option<Time>,
}

impl Filter {
    /// Rejects a filter that cannot match any event of a run with `nodes` hosts.
    fn validate(&self, nodes: usize) -> Result<(), String> {
        if let Some(host) = self.only.filter(|host| *host >= nodes) {
            return Err(format!("host n{host} does not exist; the hosts are n0 to n{}", nodes - 1));
        }
        match (self.from, self.until) {
            (Some(from), Some(until)) if until < from => Err("--until is before --from".into()),
            _ => Ok(()),
        }
    }

    fn accepts(&self, event: &Event<'_>) -> bool {
        self.from.is_none_or(|from| event.at >= from)
            && self.until.is_none_or(|until| event.at <= until)
            // An "action" line only announces that the scenario is about to act, so skip it. The lines after it name
            // the hosts.
            && self.only.is_none_or(|host| event.concerns(host) && event.what != "action")
    }
}

/// Prints the lines of a trace.
struct Printer {
    filter: Filter,
    to: BufWriter<Stdout>,
}

impl Reader for Printer {
    fn event(&mut self, event: &Event<'_>) -> bool {
        // A closed pipe only stops the printing. The run continues, because its report is still needed.
        !self.filter.accepts(event) || out::check_write(writeln!(self.to, "{event}"))
    }
}

impl Drop for Printer {
    fn drop(&mut self) {
        out::check_write(self.to.flush());
    }
}

pub(super) fn run(options: &Run) -> ExitCode {
    match &options.page {
        Some(page) => run_with_page(&options.which, page),
        None if options.trace => run_with_trace(&options.which, Filter::default()),
        None => exit_code(execute(&options.which, To::Output, |_| Ok(None))),
    }
}

pub(super) fn replay(options: &Replay) -> ExitCode {
    run_with_trace(&options.which, options.filter)
}

fn run_with_trace(which: &Which, filter: Filter) -> ExitCode {
    // The trace goes to standard output, so the report goes to standard error.
    exit_code(execute(which, To::Error, |nodes| {
        filter.validate(nodes)?;
        Ok(Some(Box::new(Printer { filter, to: BufWriter::new(io::stdout()) })))
    }))
}

fn run_with_page(which: &Which, path: &Path) -> ExitCode {
    let recorder = Recorder::default();
    let run = execute(which, To::Output, |_| {
        out::can_write(path)?;
        Ok(Some(Box::new(recorder.clone())))
    });
    if let Ok(run) = &run {
        let title = format!("{}, {} nodes, seed {}", run.scenario, run.nodes, run.seed);
        let about = match &run.broken {
            None => "Every invariant held.".to_owned(),
            Some(what) => format!("An invariant broke: {what}"),
        };
        if let Err(what) = out::file(path, &page::html(&title, &about, &recorder.sections(run))) {
            return report_error(&what);
        }
    }
    exit_code(run)
}

/// Runs a scenario and prints the report. Returns an exit code as the error if the run can't start.
fn execute(
    which: &Which,
    to: To,
    reader: impl FnOnce(usize) -> Result<Option<Box<dyn Reader>>, String>,
) -> Result<Report, ExitCode> {
    let scenario =
        scenario::named(&which.scenario).ok_or_else(|| unknown_scenario(&which.scenario))?;
    let nodes = which.nodes.unwrap_or(scenario.nodes);
    scenario::check_size(&scenario, nodes).map_err(|what| report_error(&what))?;
    let reader = reader(nodes).map_err(|what| report_error(&what))?;
    pages::enable_huge_pages(nodes);
    let settings = which.network.options(which.seed, nodes);
    let command = which.network.replay(&scenario, nodes, which.seed);
    let started = Instant::now();
    let seconds = Arc::clone(&settings.seconds);
    let run = || report::run(&scenario, settings, reader, command);
    // Show no progress line while the trace is being printed, because the trace already shows the progress.
    let report = if matches!(to, To::Error) { run() } else { progress::show_during(&seconds, run) };
    if which.json {
        let text = serde_json::to_string_pretty(&report).unwrap_or_default();
        to.line(format_args!("{text}"));
    } else if which.csv {
        to.line(format_args!("{}", out::CSV));
        out::csv(to, &report, &which.network.arguments());
    } else {
        out::report(to, &report, started.elapsed());
    }
    Ok(report)
}

fn exit_code(run: Result<Report, ExitCode>) -> ExitCode {
    match run {
        Ok(report) if report.ok => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(code) => code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trace_filter_selects_events_by_host_and_time() {
        let event = |at, host, other| Event {
            at: Time(at),
            what: "packet",
            host: Some(host),
            other,
            bytes: 0,
            words: "",
        };
        let filter =
            Filter { only: Some(3), from: Some(Time(1_000_000)), until: Some(Time(2_500_000)) };
        assert!(filter.accepts(&event(1_000_000, 3, None)));
        assert!(filter.accepts(&event(2_500_000, 1, Some(3))));
        assert!(!filter.accepts(&event(2_500_001, 3, None)));
        assert!(!filter.accepts(&event(999_999, 3, None)));
        assert!(!filter.accepts(&event(2_000_000, 4, Some(33))));
        assert!(Filter::default().accepts(&event(0, 0, None)));
        let world = |what| Event { what, host: None, ..event(2_000_000, 0, None) };
        assert!(filter.accepts(&world("heal")) && !filter.accepts(&world("action")));
    }

    #[test]
    fn a_trace_filter_that_cannot_match_any_event_is_rejected() {
        let filter = |only, from, until| Filter { only, from, until };
        assert!(filter(Some(4), None, Some(Time(9))).validate(5).is_ok());
        assert!(filter(Some(5), None, None).validate(5).is_err());
        assert!(filter(None, Some(Time(9)), Some(Time(8))).validate(5).is_err());
    }
}

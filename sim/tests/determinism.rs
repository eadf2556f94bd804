//! One seed gives the same trace in two processes: nothing depends on memory addresses, hash order,
//! threads or clocks.
// Test helpers may panic, but clippy allows `expect` only in functions that are marked as tests.
#![allow(clippy::expect_used)]

use std::{
    collections::BTreeSet,
    env,
    io::{BufRead, BufReader},
    process::{Command, Stdio},
    sync::{Arc, Mutex},
    thread,
};

use netdb_sim::{
    report, scenario,
    trace::{Event, Reader},
    world::{Cryptography, Options},
};

/// Scenarios that repeat one step thousands of times. Only long runs follow them to the end.
const SLOW: [&str; 7] =
    ["spot", "steady", "pauses", "large", "burst", "idle-populated", "rotation"];
/// The number of events that are compared in a short run. About a third of the scenarios end sooner.
const COMPARED_EVENTS: usize = 3_000;

fn run(arguments: &[&str]) -> (bool, serde_json::Value) {
    let output = Command::new(env!("CARGO_BIN_EXE_netdb-sim"))
        .args(["run", "--json"])
        .args(arguments)
        .output()
        .expect("the simulator starts");
    let text = String::from_utf8(output.stdout).expect("its output is text");
    (output.status.success(), serde_json::from_str(&text).expect("its output is JSON"))
}

#[test]
fn the_same_seed_gives_the_same_trace_in_two_processes() {
    for scenario in ["create", "kill", "rotation-asleep", "churn"] {
        let arguments = ["--scenario", scenario, "--nodes", "5", "--seed", "11", "--loss", "2"];
        let (one, other) = (run(&arguments).1, run(&arguments).1);
        assert!(one["events"].as_u64().is_some_and(|events| events > 1_000), "{scenario}");
        assert_eq!(one["trace"], other["trace"], "{scenario}");
        assert_eq!(one, other, "{scenario}");
    }
}

#[test]
fn each_seed_gives_a_distinct_and_repeatable_trace() {
    let mut traces = BTreeSet::new();
    let seeds = if env::var_os("NETDB_LONG").is_some() { 25 } else { 4 };
    for seed in 1..=seeds {
        let seed = seed.to_string();
        let arguments = ["--scenario", "restart", "--nodes", "5", "--seed", &seed, "--loss", "5"];
        let (one, other) = (run(&arguments).1, run(&arguments).1);
        assert_eq!(one, other, "seed {seed}");
        traces.insert(one["trace"].to_string());
    }
    assert_eq!(traces.len(), seeds, "each seed has its own");
}

#[test]
fn every_scenario_has_one_trace_in_two_processes() {
    let long = env::var_os("NETDB_LONG").is_some();
    assert!(SLOW.iter().all(|slow| scenario::named(slow).is_some()), "each is still there");
    let waiting = Mutex::new(scenario::all());
    let workers = thread::available_parallelism().map_or(1, usize::from).clamp(1, 4);
    thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(scenario) = next(&waiting) {
                    let name = scenario.name;
                    let nodes =
                        if long || scenario::check_size(&scenario, 3).is_err() { "5" } else { "3" };
                    let arguments = ["--scenario", name, "--nodes", nodes, "--seed", "5"];
                    if long {
                        let ((passed, one), (_, other)) = (run(&arguments), run(&arguments));
                        assert!(passed, "{name}: {one}");
                        assert_eq!(one, other, "{name}");
                    } else {
                        let one = first_events(&arguments, !SLOW.contains(&name));
                        assert!(one.len() > 500, "{name}");
                        let other = first_events(&arguments, false);
                        assert_eq!(
                            one.iter().zip(&other).find(|(one, other)| one != other),
                            None,
                            "{name}"
                        );
                    }
                }
            });
        }
    });
}

fn next<T>(waiting: &Mutex<Vec<T>>) -> Option<T> {
    waiting.lock().ok()?.pop()
}

/// Returns the first events of a run, followed by its report if the run has no more events. A longer run is killed,
/// unless `must_finish` is set. A run that finishes must pass.
fn first_events(arguments: &[&str], must_finish: bool) -> Vec<String> {
    let mut child = Command::new(env!("CARGO_BIN_EXE_netdb-sim"))
        .args(["replay", "--json"])
        .args(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the simulator starts");
    // The simulator continues without printing when this pipe is closed.
    let trace = BufReader::new(child.stdout.take().expect("its output is piped"));
    let mut lines: Vec<_> = trace.lines().map_while(Result::ok).take(COMPARED_EVENTS).collect();
    let has_ended = lines.len() < COMPARED_EVENTS;
    let is_killed = !has_ended && !must_finish;
    if is_killed {
        child.kill().expect("the simulator can be killed");
    }
    let output = child.wait_with_output().expect("the simulator ends");
    let report = String::from_utf8(output.stderr).expect("its report is text");
    assert!(is_killed || output.status.success(), "{arguments:?}: {report}");
    lines.extend(has_ended.then_some(report));
    lines
}

#[test]
fn two_hosts_pass_the_outage_scenarios() {
    for name in ["kill", "all-restart", "partition", "leave", "addresses-moved", "churn"] {
        let (passed, report) = run(&["--scenario", name, "--nodes", "2"]);
        assert!(passed, "{name}: {report}");
    }
}

#[test]
fn a_scenario_that_needs_more_hosts_says_why() {
    for command in ["run", "sweep"] {
        let output = Command::new(env!("CARGO_BIN_EXE_netdb-sim"))
            .args([command, "--scenario", "one-way-cut", "--nodes", "2"])
            .output()
            .expect("the simulator starts");
        assert_eq!(output.status.code(), Some(2));
        assert!(String::from_utf8_lossy(&output.stderr).contains("at least 3 hosts, because"));
    }
}

#[test]
fn different_seeds_produce_different_traces() {
    let run = |seed| run(&["--scenario", "create", "--nodes", "4", "--seed", seed]).1;
    assert_ne!(run("1")["trace"], run("2")["trace"]);
}

#[test]
fn printing_the_trace_does_not_change_the_run() {
    let arguments = ["run", "--scenario", "leave", "--nodes", "4"];
    let silent = run(&arguments[1..]).1;
    let output = Command::new(env!("CARGO_BIN_EXE_netdb-sim"))
        .args(arguments)
        .arg("--trace")
        .output()
        .expect("the simulator starts");
    let text = String::from_utf8(output.stdout).expect("its output is text");
    let report = String::from_utf8(output.stderr).expect("its report is text");
    let hash = silent["trace"].as_str().expect("a hash");
    assert!(report.lines().any(|line| line == format!("trace {hash}")), "{hash} is not: {report}");
    assert_eq!(text.lines().count() as u64, silent["events"].as_u64().expect("a number"));
}

#[test]
fn an_unknown_scenario_fails_and_lists_the_known_scenarios() {
    let output = Command::new(env!("CARGO_BIN_EXE_netdb-sim"))
        .args(["run", "--scenario", "nonsense"])
        .output()
        .expect("the simulator starts");
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("churn"), "it names what there is");
}

/// Records events and their times, without packet contents.
struct Lines(Arc<Mutex<Vec<String>>>);

impl Reader for Lines {
    fn event(&mut self, event: &Event<'_>) -> bool {
        self.0.lock().expect("nobody panics").push(event.to_string());
        true
    }
}

#[test]
fn real_and_fake_cryptography_produce_the_same_trace() {
    let run = |name: &str, cryptography| {
        let scenario = scenario::named(name).expect("it is there");
        let lines = Arc::default();
        let options = Options { cryptography, ..Options::lan(4, 5) };
        let reader: Box<dyn Reader> = Box::new(Lines(Arc::clone(&lines)));
        assert!(report::run(&scenario, options, Some(reader), String::new()).ok, "{name}");
        let lines = lines.lock().expect("nobody panics");
        lines.clone()
    };
    for name in ["create", "rotation-asleep", "churn"] {
        let (stand_in, real) = (run(name, Cryptography::Fake), run(name, Cryptography::Real));
        assert!(stand_in.len() > 1_000 && stand_in == real, "{name}");
    }
}

//! One seed gives the same trace in two processes: nothing depends on memory addresses, hash order,
//! threads or clocks.
// Test helpers may panic, but clippy allows `expect` only in functions that are marked as tests.
#![allow(clippy::expect_used)]

use std::{
    collections::BTreeSet,
    env,
    process::Command,
    sync::{Arc, Mutex},
    thread,
};

use netdb_sim::{
    report, scenario,
    trace::{Event, Reader},
    world::{Options, Protocol},
};

/// Scenarios that are slow at any size; only long runs include them.
const SLOW: [&str; 5] = ["spot", "steady", "pauses", "forged-flood", "large"];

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
    let mut names: Vec<&str> = scenario::all().iter().map(|scenario| scenario.name).collect();
    assert!(SLOW.iter().all(|slow| names.contains(slow)), "each is still there");
    names.retain(|name| long || !SLOW.contains(name));
    let waiting = Mutex::new(names);
    let workers = thread::available_parallelism().map_or(1, usize::from).clamp(1, 4);
    thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let Some(name) = next(&waiting) {
                    let arguments = ["--scenario", name, "--nodes", "5", "--seed", "5"];
                    let ((passed, one), (_, other)) = (run(&arguments), run(&arguments));
                    assert!(passed, "{name}: {one}");
                    assert!(one["events"].as_u64().is_some_and(|events| events > 1_000), "{name}");
                    assert_eq!(one, other, "{name}");
                }
            });
        }
    });
}

fn next<'a>(waiting: &Mutex<Vec<&'a str>>) -> Option<&'a str> {
    waiting.lock().ok()?.pop()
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
    let run = |name: &str, protocol| {
        let scenario = scenario::named(name).expect("it is there");
        let lines = Arc::default();
        let options = Options { protocol, ..Options::lan(4, 5) };
        let reader: Box<dyn Reader> = Box::new(Lines(Arc::clone(&lines)));
        assert!(report::run(&scenario, options, Some(reader), String::new()).ok, "{name}");
        let lines = lines.lock().expect("nobody panics");
        lines.clone()
    };
    for name in ["create", "rotation-asleep", "churn"] {
        let (stand_in, real) = (run(name, Protocol::Last), run(name, Protocol::LastWithSecrets));
        assert!(stand_in.len() > 1_000 && stand_in == real, "{name}");
    }
}

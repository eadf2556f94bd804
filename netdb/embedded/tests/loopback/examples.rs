//! The examples run to their end.

use std::{path::PathBuf, process::Command};

/// Returns the path of an example's binary. Cargo builds the examples with the tests, and puts them in the folder
/// `examples` of a directory above the test binary.
fn example(name: &str) -> PathBuf {
    let test = std::env::current_exe().unwrap();
    let mut candidates = test.ancestors().map(|it| it.join("examples").join(name));
    candidates.find(|it| it.is_file()).expect("built by `cargo test`")
}

fn run(name: &str, expected: &[&str]) {
    let output = Command::new(example(name)).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{text}\n{errors}");
    for line in expected {
        assert!(text.contains(line), "{line:?} is missing in:\n{text}");
    }
}

#[test]
fn the_service_registry_example_prints_its_expected_output() {
    run("service_registry", &["web/1 is gone: Deleted", "web/2 is gone: OwnerFailed"]);
}

#[cfg(feature = "json")]
#[test]
fn a_single_replica_of_the_sharded_registry_sets_its_flag_and_owns_all_shards() {
    use std::io::{BufRead, BufReader};

    let mut command = Command::new(example("sharded_registry"));
    command.envs([("NAME", "a"), ("LISTEN", "127.0.0.1:0"), ("PEERS", ""), ("URL", "http://a")]);
    command.env("SECRET", "an-example-that-is-not-a-real-secret").arg("dark-mode=true");
    let mut replica = command.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let output = BufReader::new(replica.stdout.as_mut().unwrap());
    let lines: Vec<_> = output.lines().map_while(Result::ok).take(2).collect();
    replica.kill().unwrap();
    replica.wait().unwrap();
    let shards = format!("shards {:?}", (0..64).collect::<Vec<_>>());
    assert_eq!(lines, [r#"replicas {"a": "http://a"} flags {"dark-mode": true}"#, &shards]);
}

#[test]
fn the_presence_example_prints_its_expected_output() {
    run("presence", &["ben is writing", "ben is singing", "ben is gone"]);
}

#[test]
fn the_config_distribution_example_prints_its_expected_output() {
    run(
        "config_distribution",
        &["set already", "is info now", "after the restart: log/level = warn"],
    );
}

#[test]
fn the_leader_hint_example_prints_its_expected_output() {
    run("leader_hint", &["three workers", "two workers"]);
}

#[test]
fn the_custom_transport_example_prints_its_expected_output() {
    let expected = ["shop/apple: 0.40 after 0 us", "ten minutes later both are alive: 2"];
    run("custom_transport", &expected);
}

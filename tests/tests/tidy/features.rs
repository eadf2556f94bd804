//! Every dependency has the same features for xtask, for the programs and for the tests, so it is compiled once.

use std::collections::BTreeSet;

use crate::{directions::cargo, tree::none};

#[test]
fn dependencies_have_the_same_features_for_xtask_programs_and_tests() {
    let tests = features("--workspace", "normal,build,dev");
    let mut offences = Vec::new();
    for (build, packages) in [("xtask", "--package=xtask"), ("the programs", "--workspace")] {
        for line in features(packages, "normal,build").difference(&tests) {
            let name = line.split_inclusive('[').next().unwrap();
            let of_tests: Vec<_> = tests.iter().filter(|other| other.starts_with(name)).collect();
            offences.push(format!(
                "{line} for {build}, but {of_tests:?} for the tests: add the missing features to xtask/Cargo.toml"
            ));
        }
    }
    none(&offences);
}

/// `cargo xtask dist` and `cargo install` select these packages instead of the workspace.
#[test]
fn the_simulated_cluster_is_in_the_workspace_build_but_not_in_the_shipped_programs() {
    let for_tests = |packages| -> Vec<String> {
        let is_for_tests = |line: &String| {
            let enabled = line.rsplit('[').next().unwrap();
            enabled.split([',', ']']).any(|feature| ["testing", "test-util"].contains(&feature))
        };
        features(packages, "normal").into_iter().filter(is_for_tests).collect()
    };
    assert!(for_tests("--workspace").iter().any(|line| line.starts_with("netdb-embedded ")));
    for package in [
        "--package=netnode",
        "--package=netnode-cli",
        "--package=netnode-cni",
        "--package=netnode-tunnel",
    ] {
        none(&for_tests(package));
    }
}

/// A line for each dependency of these packages, with its features.
fn features(packages: &str, edges: &str) -> BTreeSet<String> {
    let tree = cargo(&[
        "tree",
        "--locked",
        packages,
        "--edges",
        edges,
        "--prefix=none",
        "--format={p} [{f}]",
    ]);
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

//! `cargo xtask one FILTER`: runs the tests with matching names, and builds only their targets, incrementally.
//!
//! The tests get the same tools and settings as in their lanes. A skipped test must never look like a passed test.

use std::{
    collections::BTreeSet,
    process::{Command, ExitCode},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use netdb_tests::{engines::ORCHESTRATORS, skips::LEFT_TO_VM};
use nix::unistd::geteuid;

use super::{nextest, notes, quick, suites, upgrade, vm};
use crate::{
    netns,
    shell::{NODE_PROGRAMS, Shell, cargo},
    targets::{self, Target},
    tools,
};

/// The time after which the tests of one target are considered hung, including their build.
const TIMEOUT: Duration = Duration::from_hours(2);
/// A package without a library, which depends on xtask. Cargo can't select one library of the whole workspace, so this
/// package is selected too. It gives the dependencies the same features as in the workspace's build, which is reused.
const FEATURES_PACKAGE: &str = "--package=xtask-bench";
/// The option that makes nextest start each test as root of a new user namespace, with a working loopback interface.
const UNPRIVILEGED_RUNNER: &str = "--config=target.'cfg(unix)'.runner=['unshare', '--map-root-user', '--net', \
                                   '--mount', 'sh', '-c', 'ip link set lo up && exec \"$0\" \"$@\"']";

#[derive(Args)]
pub(crate) struct Options {
    /// A part of a test's name, such as `ipam::` or the name of the function
    filter: String,
    /// Search only this package or test target, such as `netnode-plan` or `dataplane`
    #[arg(long = "in", value_name = "NAME")]
    within: Option<String>,
    /// Run the tests in the virtual machines of the lane `vm`, even if this machine's kernel can run them
    #[arg(long)]
    vm: bool,
    /// Use the cases, seeds and newer container engines of a long run
    #[arg(long)]
    long: bool,
    /// List the matching tests without building them
    #[arg(long)]
    list: bool,
}

pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for (target, tests) in matching(&options.filter, options.within.as_deref())? {
        println!("=== {} ({} of {}) ===", target.name, target.kind(), target.package);
        if options.list {
            println!("{}", Vec::from_iter(tests).join("\n"));
        } else if let Err(error) = run_target(&target, &tests, options) {
            eprintln!("error: {error:#}");
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

/// Returns each target that has matching tests, with the names of those tests.
fn matching(filter: &str, within: Option<&str>) -> Result<Vec<(Target, BTreeSet<String>)>> {
    let mut targets = targets::all()?;
    targets.retain(|it| {
        it.is_tested && within.is_none_or(|name| name == it.package || name == it.name)
    });
    ensure!(!targets.is_empty(), "no package or test target has the name given with --in");
    let with_tests = |target: Target| {
        let tests: BTreeSet<_> =
            target.tests().into_iter().filter(|it| it.contains(filter)).collect();
        (!tests.is_empty()).then_some((target, tests))
    };
    let found: Vec<_> = targets.into_iter().filter_map(with_tests).collect();
    ensure!(
        !found.is_empty(),
        "no test has `{filter}` in its name; pass a part of a name such as `module::test`"
    );
    Ok(found)
}

fn run_target(target: &Target, tests: &BTreeSet<String>, options: &Options) -> Result<()> {
    let new_shell = || Shell::new("one", Instant::now() + TIMEOUT, options.long).incremental();
    let mut shell = new_shell();
    if target.kind() == "test" {
        // Build the test and the programs that it starts with one command, so that they compile in parallel.
        let mut build = cargo(["build", "--workspace", "--test", &target.name]);
        shell.run(build.args(programs(target)?))?;
    }
    if options.vm {
        return vm::run_tests(&shell, &target.name, tests);
    }
    let mut nextest = nextest::selecting(&shell, &selection(target))?;
    prepare(&shell, target, &mut nextest)?;
    shell.run(nextest.args(["--", &options.filter]))?;

    let (for_vm, mut skips): (Vec<_>, Vec<_>) =
        shell.skips().into_iter().partition(|line| line.starts_with(LEFT_TO_VM));
    if !for_vm.is_empty() {
        println!("{}", notes(&for_vm).join("\n"));
        let left_to_vm = for_vm.iter().map(|line| skipped_test(line, tests).cloned());
        shell = new_shell();
        vm::run_tests(&shell, &target.name, &left_to_vm.collect::<Result<_>>()?)?;
        skips.extend(shell.skips());
    }
    ensure!(skips.is_empty(), "not everything was tested. {}", notes(&skips).join("; "));
    Ok(())
}

/// Finds the test that has reported `line`, which starts with the name of the test's function.
fn skipped_test<'a>(line: &str, tests: &'a BTreeSet<String>) -> Result<&'a String> {
    let report = line.trim_start_matches(LEFT_TO_VM);
    let function = report.split([':', ' ', ',']).next().unwrap_or(report);
    let found = tests.iter().find(|test| test.rsplit("::").next() == Some(function));
    found.with_context(|| {
        format!("`{report}` names no selected test; select that test and pass --vm")
    })
}

/// Cargo's options for the programs that an integration test starts, apart from the programs of its own package.
fn programs(target: &Target) -> Result<Vec<String>> {
    Ok(match target.name.as_str() {
        "loopback" => quick::select()?.examples,
        "tidy" => Vec::new(),
        "engines" => {
            NODE_PROGRAMS.into_iter().chain(["--bin=netdb-sim"]).map(str::to_owned).collect()
        }
        _ if ["netnode", "netdb-tests"].contains(&target.package.as_str()) => {
            NODE_PROGRAMS.map(str::to_owned).into()
        }
        _ => Vec::new(),
    })
}

/// Cargo's options that select only this target.
fn selection(target: &Target) -> Vec<String> {
    match target.kind() {
        "lib" => {
            vec![format!("--package={}", target.package), FEATURES_PACKAGE.into(), "--lib".into()]
        }
        kind => vec!["--workspace".into(), format!("--{kind}={}", target.name)],
    }
}

/// Installs the tools of the target's lane, and adds the lane's settings to the command.
fn prepare(shell: &Shell, target: &Target, nextest: &mut Command) -> Result<()> {
    match target.name.as_str() {
        "dataplane" | "e2e" => prepare_namespaces(shell, nextest)?,
        "upgrade" => {
            prepare_namespaces(shell, nextest)?;
            upgrade::use_latest_release(shell, nextest)?;
        }
        "engines" => {
            tools::engines(shell)?;
            suites::prepare_engines(shell, nextest)?;
        }
        "kubernetes" => {
            nextest.env(ORCHESTRATORS, tools::orchestrators(shell)?);
        }
        _ => {}
    }
    Ok(())
}

fn prepare_namespaces(shell: &Shell, nextest: &mut Command) -> Result<()> {
    tools::clients(shell);
    if !geteuid().is_root() {
        if let Some(why) = netns::missing() {
            bail!("these tests need network namespaces, but {why}");
        }
        println!(
            "Each test runs in a user namespace. If a test lacks a privilege there, run it as root."
        );
        nextest.arg(UNPRIVILEGED_RUNNER);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selections(filter: &str, within: Option<&str>) -> Result<Vec<String>> {
        Ok(matching(filter, within)?
            .iter()
            .map(|(target, _)| selection(target).join(" "))
            .collect())
    }

    #[test]
    fn only_the_targets_with_matching_tests_are_selected() {
        let own = selections("one::tests::only_the_targets_with", None).unwrap();
        assert_eq!(own, ["--package=xtask --package=xtask-bench --lib"]);
        assert!(selections("ipam::", None).unwrap().len() > 1);
        assert_eq!(selections("ipam::", Some("daemon")).unwrap(), ["--workspace --test=daemon"]);
    }

    #[test]
    fn a_filter_without_a_match_is_an_error() {
        let error = selections("no such test", None).unwrap_err().to_string();
        assert!(error.contains("no test has `no such test`"), "{error}");
        let error = selections("ipam::", Some("nowhere")).unwrap_err().to_string();
        assert!(error.contains("--in"), "{error}");
    }
}

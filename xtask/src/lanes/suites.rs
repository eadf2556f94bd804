//! The lanes that run tests.

use std::{
    collections::BTreeSet,
    fs,
    num::NonZero,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use netdb_tests::engines::Debian;

use super::{Lane, Verdict, package};
use crate::{
    shell::{Background, Shell, cargo, root, target_dir},
    soak, tools,
};

/// The package of the end-to-end tests, and the test of the tree in it.
const END_TO_END: &str = "netdb-tests";
const TIDY: &str = "tidy";
/// Those beside container engines, with a lane of their own, too.
const ENGINES: &str = "engines";
const SIMULATOR: &str = "sim";
/// The number of cases of each property test in a long run; the default of proptest is 256.
const LONG_PROPERTY_CASES: &str = "4096";
/// The most nodes in a long run's suites, `standard` and `anchors`: larger clusters take hours. The
/// first suite leaves out slow scenarios that the second one has anyway.
const LONG_LARGEST: [&str; 2] = ["50", "100"];
/// The time limit of a virtual machine, and its tests: those that other lanes skip in favour of this
/// one, and those that depend on the kernel.
const VM_LIMIT: &str = "-t 540";
const VM_TESTS: &[&str] = &["macvlan::", "legacy::", "ipsec::", "sites::encrypted"];
const VM_TESTS_OF_VPNS: &[&str] = &["vpn::"];
const VM_TESTS_BEHIND_NAT: &[&str] = &["wireguard::relayed", "wireguard::direct"];
const VM_TESTS_WITHOUT_V6: &[&str] =
    &["without_v6::", "macvlan::missing_kernel_features", "wireguard::switch"];
/// The same in a long run.
const VM_LONG_LIMIT: &str = "-t 3000";
const VM_LONG_TESTS: &[&str] = &["bridge::", "overlay::", "firewall::"];

/// The fastest first.
pub(crate) const LANES: &[Lane] = &[
    Lane {
        name: TIDY,
        about: "the laws of the tree: sizes, words, links, directions of dependencies",
        limit: Duration::from_mins(5),
        run: |shell| {
            shell.run(&mut cargo(["test", "--workspace", "--test", TIDY]))?;
            Ok(Verdict::Passed)
        },
    },
    Lane {
        name: "unit",
        about: "unit and property tests of every crate",
        // On a slow machine the first build alone takes a quarter of an hour.
        limit: Duration::from_mins(30),
        run: unit,
    },
    Lane {
        name: "doctest",
        about: "the examples in the documentation",
        limit: Duration::from_mins(10),
        run: |shell| {
            let doctests = ["test", "--workspace", "--exclude", END_TO_END, "--doc"];
            shell.run(&mut cargo(doctests))?;
            Ok(Verdict::Passed)
        },
    },
    Lane {
        name: SIMULATOR,
        about: "whole clusters in virtual time: churn and every scenario, then the figures to reach",
        limit: Duration::from_mins(15),
        run: simulator,
    },
    Lane {
        name: "e2e",
        about: "real netnode processes on the loopback, driven by netdbctl",
        limit: Duration::from_mins(15),
        run: end_to_end,
    },
    Lane {
        name: ENGINES,
        about: "netnode beside Docker, Podman and containerd, also those of Debian 13 and 14, with daemons of their own",
        limit: Duration::from_mins(25),
        run: engines,
    },
    Lane {
        name: "vm",
        about: "the data plane on Debian's stock kernel, in a virtual machine: VLANs, IPsec, WireGuard, and no IPv6",
        limit: Duration::from_mins(30),
        run: machine,
    },
    package::LANE,
    soak::LANE,
];

fn unit(shell: &Shell) -> Result<Verdict> {
    tools::clients(shell);
    // A test runs the examples as programs; `cargo test` would only build them as test harnesses.
    shell.build_all()?;
    // Twice as many threads as cores, because tests of the daemon and the data plane mostly wait.
    let threads = thread::available_parallelism().map_or(2, NonZero::get).saturating_mul(2);
    let run = |targets: &[&str]| {
        let mut test = cargo(["test", "--workspace", "--no-fail-fast"]);
        test.args(targets).env("RUST_TEST_THREADS", threads.to_string());
        shell.run(longer(shell, &mut test))
    };
    let within = run(&["--lib", "--bins"]);
    let beside = run(&["--exclude", END_TO_END, "--test", "*"]);
    within.and(beside)?;
    Ok(Verdict::Passed)
}

fn simulator(shell: &Shell) -> Result<Verdict> {
    let sweep = |suite: &str, more: &[&str]| {
        let bounds: &[&str] = if shell.long() { more } else { &["--quick"] };
        shell.run(netdb_sim(shell).args(["sweep", "--suite", suite]).args(bounds))
    };
    let [scenarios, figures] = LONG_LARGEST;
    sweep("standard", &["--largest", scenarios])?;
    sweep("anchors", &["--largest", figures])?;
    pictures(shell)?;
    Ok(Verdict::Passed)
}

fn netdb_sim(shell: &Shell) -> Command {
    let mut run = optimised("run", shell.long());
    run.arg("--");
    run
}

/// A build for the simulator: optimised, as it does hundreds of runs; with link-time optimisation only
/// for hours of runs, because linking then takes twice as long.
fn optimised(verb: &str, long: bool) -> Command {
    let mut cargo = cargo([verb, "--quiet", "--release", "--package", "netdb-sim"]);
    if !long {
        cargo
            .env("CARGO_PROFILE_RELEASE_LTO", "off")
            .env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "16");
    }
    cargo
}

/// Starts to build the simulator in the background, while earlier lanes leave cores idle.
///
/// Nothing else is built in that directory, so only the simulator's lane waits for it, by cargo's lock.
/// Errors show up there again.
pub(crate) fn ahead(lanes: &[&Lane], long: bool) -> Option<Background> {
    let waits = lanes.iter().skip(1).any(|lane| lane.name == SIMULATOR);
    waits.then(|| Background::start(&optimised("build", long)).ok())?
}

/// Checks that the pictures of docs/convergence.md are up to date.
fn pictures(shell: &Shell) -> Result<()> {
    let folder = target_dir().join("pictures");
    fs::create_dir_all(&folder).with_context(|| format!("making {}", folder.display()))?;
    let mut draw = netdb_sim(shell);
    draw.arg("report").arg("--out").arg(folder.join("report.html")).arg("--pictures").arg(&folder);
    shell.run(&mut draw)?;
    for entry in fs::read_dir(&folder)? {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        if path.extension().is_some_and(|extension| extension == "svg") {
            let there = fs::read(root().join("docs").join(&name)).unwrap_or_default();
            let again = "cargo run --release -p netdb-sim -- report --pictures docs";
            ensure!(there == fs::read(&path)?, "docs/{} is old: `{again}`", name.display());
        }
    }
    Ok(())
}

fn end_to_end(shell: &Shell) -> Result<Verdict> {
    if !cfg!(target_os = "linux") {
        return Ok(Verdict::Skipped("netnode runs on Linux only".into()));
    }
    tools::clients(shell);
    // Cargo only builds the programs of a test's own package.
    shell.build_all()?;
    let mut test = cargo(["test", "--workspace", "--no-fail-fast"]);
    for name in end_to_end_files()? {
        test.args(["--test", &name]);
    }
    shell.run(longer(shell, &mut test))?;
    Ok(Verdict::Passed)
}

/// A machine that lacks an engine can't run the lane. Left out are only the newer engines, where no mirror has them.
fn engines(shell: &Shell) -> Result<Verdict> {
    if let Err(why) = tools::engines(shell) {
        return Ok(Verdict::Skipped(format!("{why:#}")));
    }
    let mut test = cargo(["test", "--workspace", "--test", ENGINES]);
    test.env("NETDB_SKIPS_NOTHING", "1");
    for debian in [Debian::Trixie, Debian::Forky] {
        match tools::debian_root::files(shell, debian) {
            Ok(folder) => test.env(debian.variable(), folder),
            // Its tests report that they were left out.
            Err(why) => {
                println!(
                    "NO DEBIAN {}, so none of its engines is tested: {why:#}",
                    debian.number()
                );
                test.env_remove("NETDB_SKIPS_NOTHING")
            }
        };
    }
    shell.build_all()?;
    shell.run(longer(shell, &mut test))?;
    Ok(Verdict::Passed)
}

/// Runs tests in a virtual machine that need another kernel than many machines have.
fn machine(shell: &Shell) -> Result<Verdict> {
    tools::clients(shell);
    tools::machine(shell);
    let run = root().join("tests/vm/run");
    if let Err(why) = said_by(Command::new(&run).arg("-p")) {
        return Ok(Verdict::Skipped(why));
    }
    let boot = |options: &str, tests: &[&str]| {
        let run = run.display();
        let runner = format!("target.'cfg(unix)'.runner = '{run} {options} --'");
        let mut test = cargo(["test", "--workspace", "--test", "dataplane", "--config"]);
        // The processors are emulated: one test at a time, or time limits would be missed.
        test.arg(runner).arg("--").args(tests).arg("--test-threads=1");
        // Other lanes skip these tests because they run here, so here none may be skipped.
        shell.run(test.env("NETDB_SKIPS_NOTHING", "1"))
    };
    boot(VM_LIMIT, VM_TESTS)?;
    boot(VM_LIMIT, VM_TESTS_OF_VPNS)?;
    boot(VM_LIMIT, VM_TESTS_BEHIND_NAT)?;
    boot(&format!("{VM_LIMIT} -k ipv6.disable=1"), VM_TESTS_WITHOUT_V6)?;
    if shell.long() {
        boot(VM_LONG_LIMIT, VM_LONG_TESTS)?;
    }
    Ok(Verdict::Passed)
}

/// The last line of standard error if a command fails.
fn said_by(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    let told = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(told.lines().last().unwrap_or("?").into()) }
}

/// All test targets without a lane of their own, found as cargo does: files, and directories with a `main.rs`.
fn end_to_end_files() -> Result<BTreeSet<String>> {
    let directory = root().join("tests/tests");
    let entries = fs::read_dir(&directory).context("reading tests/tests")?;
    Ok(entries
        .filter_map(|entry| {
            let path = entry.ok()?.path();
            let is_target = path.join("main.rs").is_file()
                || path.extension().is_some_and(|extension| extension == "rs");
            is_target.then(|| path.file_stem()?.to_str().map(str::to_owned))?
        })
        .filter(|name| ![TIDY, ENGINES].contains(&name.as_str()))
        .collect())
}

/// In a long run, raises the number of cases, by proptest's variable and `$NETDB_LONG`.
fn longer<'a>(shell: &Shell, command: &'a mut Command) -> &'a mut Command {
    if shell.long() {
        command.env("PROPTEST_CASES", LONG_PROPERTY_CASES).env("NETDB_LONG", "1");
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A filter without a match would be a lane that passes without a test.
    #[test]
    fn tests_for_the_virtual_machine_exist() {
        let all =
            [VM_TESTS, VM_TESTS_OF_VPNS, VM_TESTS_BEHIND_NAT, VM_TESTS_WITHOUT_V6, VM_LONG_TESTS];
        for filter in all.concat() {
            let (module, test) = filter.split_once("::").unwrap();
            let module = root().join("node/tests/dataplane").join(module);
            // In a folder the second word names a file.
            let (file, test) =
                if module.is_dir() { (module.join(test), "") } else { (module, test) };
            let code = fs::read_to_string(file.with_extension("rs")).unwrap();
            assert!(code.contains(&format!("fn {test}")), "{filter}");
        }
    }
}

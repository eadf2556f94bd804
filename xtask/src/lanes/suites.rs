//! The lanes that run the workspace's tests. All of them use one build.

use std::{env, process::Command, time::Duration};

use anyhow::Result;
use netdb_tests::engines::{Debian, ORCHESTRATORS, SERVERS};

use super::{Lane, Size, Verdict, inputs, nextest, quick};
use crate::{
    shell::{Shell, cargo, xtask_path},
    tools,
};

/// The test binaries with lanes of their own. The lane `unit` runs all others, so no test can be forgotten.
const OTHER_BINARIES: &str =
    "binary(/^(tidy|daemon|loopback|dataplane|tunnel|e2e|engines|kubernetes|upgrade)$/)";
/// The nextest filter for the mutation test, which rebuilds the simulator with deliberate bugs.
pub(super) const MUTATION_TEST: &str = "test(=the_simulator_detects_mutations_of_the_cores)";
/// Name prefixes of the basic data plane tests, which even a quick run includes. They need only the tools that the demo
/// needs.
const SAMPLE_TESTS: &[&str] =
    &["daemon::", "overlay::", "bridge::", "firewall::", "services::", "host_ports::"];
/// Name prefixes of the data plane tests that also run in a user namespace, as in an unprivileged LXC container.
const USER_NAMESPACE_TESTS: &[&str] = &[
    "access_dns::",
    "access_host::",
    "access_overlay::",
    "bridge::",
    "daemon::killing_and_restarting",
    "firewall::",
    "firewall_tests::doctor_detects_a_chain",
    "hairpin::",
    "ingress::request_to_another",
    "names::dns_queries_wait",
    "names::endpoint_names",
    "rejections::a_published_port",
    "resolved::",
];
/// The option that makes nextest start each test in a new user namespace.
const USER_NAMESPACE_RUNNER: &str =
    "--config=target.'cfg(unix)'.runner='unshare --map-root-user --net --mount'";
/// The engine tests that only long runs include: most tests that need Debian 13 or 14, and slow scenarios.
const LONG_ENGINE_TESTS: &str = "test(/::new$|debian_13|docker_28|podman_5|compose_[25]|old_and_new_engines|^(clusters|deploy::application|deploy::silence|home_lab|kept_networks|managers|moves::databases|moves::outages|moves::sweep|uninstall)::/) \
     | test(=deploy::moving::an_unfinished_move_never_starts_a_service_on_deleted_or_other_data) \
     | test(=docker_mounts::an_endpoint_reports_an_error_if_its_containers_network_namespace_cannot_be_found)";

pub(super) const BUILD: Lane = Lane {
    name: "build",
    size: Size::Quick,
    about: "the programs, examples and tests that the quick lanes run",
    inputs: inputs::WHOLE_TREE,
    limit: Duration::from_mins(45),
    run: |shell| quick::build(shell).map(|_| Verdict::Passed),
};

pub(super) const TIDY: Lane = Lane {
    name: "tidy",
    size: Size::Quick,
    about: "the rules of the tree: sizes, words, links, directions of dependencies",
    inputs: inputs::WHOLE_TREE,
    limit: LIMIT,
    run: |shell| nextest::run_quick(shell, "binary(tidy)"),
};

pub(super) const UNIT: Lane = Lane {
    name: "unit",
    size: Size::Quick,
    about: "unit and property tests of every crate, and the simulator's scenarios",
    inputs: inputs::WHOLE_TREE,
    limit: LIMIT,
    run: |shell| nextest::run_quick(shell, &format!("!{OTHER_BINARIES} - {MUTATION_TEST}")),
};

pub(super) const DOCTEST: Lane = Lane {
    name: "doctest",
    size: Size::Quick,
    about: "the examples in the documentation",
    inputs: &[inputs::PROGRAMS, inputs::SIMULATOR, inputs::FUZZ_TARGETS],
    limit: LIMIT,
    run: |shell| {
        shell.run(&mut cargo(["test", "--workspace", "--doc"]))?;
        Ok(Verdict::Passed)
    },
};

pub(super) const DAEMON: Lane = Lane {
    name: "daemon",
    size: Size::Quick,
    about: "the daemon and the embedded library on the loopback",
    inputs: &[inputs::PROGRAMS, inputs::DAEMON_TESTS],
    limit: LIMIT,
    run: |shell| nextest::run_quick(shell, "binary(daemon) | binary(loopback)"),
};

pub(super) const SAMPLE: Lane = Lane {
    name: "sample",
    size: Size::Quick,
    about: "the basic tests of the data plane; needs root",
    inputs: &[inputs::PROGRAMS, inputs::DATAPLANE_TESTS],
    limit: LIMIT,
    run: |shell| {
        if let Err(why) = tools::namespaces(shell) {
            return Ok(Verdict::Skipped(format!("{why:#}")));
        }
        nextest::run_quick(shell, &format!("binary(dataplane) & {}", starting_with(SAMPLE_TESTS)))
    },
};

pub(super) const BUILD_ALL: Lane = Lane {
    name: "build-all",
    size: Size::Ci,
    about: "the remaining programs, examples and tests build, and the unit tests of the benchmarks pass",
    inputs: inputs::WHOLE_TREE,
    limit: BUILD.limit,
    run: |shell| nextest::run(shell, "package(xtask-bench)"),
};

pub(super) const DATAPLANE: Lane = Lane {
    name: "dataplane",
    size: Size::Ci,
    about: "the other tests of networks, names, services and the dashboard on this machine's kernel; needs root",
    inputs: &[inputs::PROGRAMS, inputs::DATAPLANE_TESTS],
    limit: LIMIT,
    run: |shell| {
        if let Err(why) = tools::namespaces(shell) {
            return Ok(Verdict::Skipped(format!("{why:#}")));
        }
        tools::clients(shell);
        let sample = starting_with(SAMPLE_TESTS);
        nextest::run(shell, &format!("binary(dataplane) - {sample} | binary(tunnel)"))?;
        let filter = format!("binary(dataplane) & {}", starting_with(USER_NAMESPACE_TESTS));
        shell.run(nextest::command(shell, &filter)?.arg(USER_NAMESPACE_RUNNER))?;
        Ok(Verdict::Passed)
    },
};

pub(super) const END_TO_END: Lane = Lane {
    name: "e2e",
    size: Size::Ci,
    about: "clusters of real processes driven by netdbctl, the manual's commands, and stored state of releases",
    inputs: &[inputs::PROGRAMS, inputs::END_TO_END_TESTS, inputs::UPGRADE_TESTS],
    limit: LIMIT,
    run: |shell| {
        tools::clients(shell);
        nextest::run(shell, "binary(e2e) | binary(upgrade) & test(/^stored::/)")
    },
};

pub(super) const DEMO: Lane = Lane {
    name: "demo",
    size: Size::Ci,
    about: "the README's demo passes its checks; a long run includes the stages with containers",
    inputs: &[inputs::PROGRAMS],
    limit: LIMIT,
    run: |shell| {
        let mut demo = Command::new(xtask_path()?);
        demo.arg("demo").args((!shell.long()).then_some("--no-containers"));
        shell.run(&mut demo).map(|()| Verdict::Passed)
    },
};

pub(super) const ENGINES: Lane = Lane {
    name: "engines",
    size: Size::Ci,
    about: "netnode beside this machine's Docker, Podman and containerd; in a long run also those of Debian 13 and 14",
    inputs: &[inputs::PROGRAMS, inputs::SIMULATOR, inputs::ENGINE_TESTS],
    limit: LIMIT,
    run: engines,
};

pub(super) const KUBERNETES: Lane = Lane {
    name: "kubernetes",
    size: Size::Long,
    about: "the shipped manifest on real Kubernetes clusters, and the Nomad guide; needs root",
    inputs: &[inputs::PROGRAMS, inputs::KUBERNETES_TESTS],
    limit: Duration::from_hours(1),
    run: |shell| {
        let folder = match tools::orchestrators(shell) {
            Ok(folder) => folder,
            Err(why) => return Ok(Verdict::Skipped(format!("{why:#}"))),
        };
        let mut test = nextest::command(shell, "binary(kubernetes)")?;
        shell.run(test.env(ORCHESTRATORS, folder).env("NETDB_SKIPS_NOTHING", "1"))?;
        Ok(Verdict::Passed)
    },
};

/// The time limit of a lane, which may have to build first.
const LIMIT: Duration = Duration::from_mins(30);

fn starting_with(prefixes: &[&str]) -> String {
    format!("test(/^({})/)", prefixes.join("|"))
}

/// Runs the engine tests. The whole lane is skipped if an engine is missing. Individual tests are skipped
/// only if their newer engine or their servers can't be downloaded.
fn engines(shell: &Shell) -> Result<Verdict> {
    if let Err(why) = tools::engines(shell) {
        return Ok(Verdict::Skipped(format!("{why:#}")));
    }
    let left_out = if shell.long() { "none()" } else { LONG_ENGINE_TESTS };
    let mut test = nextest::command(shell, &format!("binary(engines) - ({left_out})"))?;
    prepare_engines(shell, &mut test)?;
    shell.run(&mut test)?;
    Ok(Verdict::Passed)
}

/// Downloads the servers and newer engines that the engine tests need, and passes their directories to `test`.
pub(super) fn prepare_engines(shell: &Shell, test: &mut Command) -> Result<()> {
    test.env("NETDB_SKIPS_NOTHING", "1");
    let mut roots = vec![(SERVERS.to_owned(), tools::debian_root::servers(shell))];
    if shell.long() {
        for debian in [Debian::Trixie, Debian::Forky] {
            roots.push((debian.variable(), tools::debian_root::files(shell, debian)));
        }
    } else if env::var_os(Debian::Trixie.variable()).is_none() {
        // The tests of `netdbctl compose` need only Docker and Compose 2, so they share the files of the lane `twin`.
        roots.push((Debian::Trixie.variable(), tools::debian_root::docker_host(shell)));
    }
    for (variable, root) in roots {
        match root {
            Ok(folder) => test.env(variable, folder),
            Err(why) => {
                println!(
                    "NO FILES FOR ${variable}, so the tests that need them are skipped: {why:#}"
                );
                test.env_remove("NETDB_SKIPS_NOTHING")
            }
        };
    }
    if shell.long() {
        tools::keepalived(shell)?;
        for programs in [tools::conda::PROXIES, tools::conda::COMPOSE_2_40, tools::conda::COMPOSE_5]
        {
            let variable = programs.variable;
            match programs.folder(shell) {
                Ok(folder) => test.env(variable, folder),
                Err(why) => {
                    println!(
                        "NO PROGRAMS FOR ${variable}, so the tests that need them are skipped: {why:#}"
                    );
                    test.env_remove("NETDB_SKIPS_NOTHING")
                }
            };
        }
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::targets;

    /// Checks that each prefix of test names, such as `module::` or `module::test`, selects something. A filter without
    /// a match would drop tests from a lane unnoticed.
    pub(crate) fn assert_tests_exist(binary: &str, prefixes: &[&str]) {
        let tests = targets::all().unwrap().iter().find(|it| it.name == binary).unwrap().tests();
        for prefix in prefixes.iter().map(|it| it.trim_start_matches("--skip=")) {
            assert!(tests.iter().any(|test| test.starts_with(prefix)), "{prefix}");
        }
    }

    #[test]
    fn every_sample_lane_filter_matches_a_test() {
        assert_tests_exist("dataplane", &[SAMPLE_TESTS, USER_NAMESPACE_TESTS].concat());
    }
}

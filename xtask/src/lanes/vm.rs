//! The lane that runs tests of the data plane on Debian's stock kernels, in a virtual machine.
//!
//! It does not use nextest, which would boot a machine for each test.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Result, ensure};

use super::{Lane, Size, Verdict, inputs};
use crate::{
    parallel,
    shell::{Shell, cargo, root},
    tools,
};

pub(super) const LANE: Lane = Lane {
    name: "vm",
    size: Size::Ci,
    about: "the data plane on Debian's stock kernels, in a virtual machine: VLANs, IPsec, WireGuard, no IPv6, and Linux 5.10",
    inputs: &[
        inputs::PROGRAMS,
        inputs::DATAPLANE_TESTS,
        inputs::END_TO_END_TESTS,
        inputs::ENGINE_TESTS,
    ],
    limit: Duration::from_mins(30),
    run,
};

const RUN_SCRIPT: &str = "tests/vm/run";
const DATAPLANE: &str = "dataplane";
const ENGINES: &str = "engines";
const END_TO_END: &str = "e2e";
const TUNNEL: &str = "tunnel";

/// The options for a test that no boot of the lane includes.
const DEFAULT_OPTIONS: &str = "-t 1200";

/// One boot of the machine.
struct Boot {
    size: Size,
    /// Options of `tests/vm/run`; `-t` is the time limit in seconds.
    options: &'static str,
    /// The name of the test binary.
    binary: &'static str,
    tests: &'static [&'static str],
}

/// The virtual machine boots of this lane. They run the tests that other lanes skip in favour of this one, and the
/// tests that depend on the kernel. Emulation is slow, so CI tests each kernel feature once, and long runs test the
/// rest. Debian 11 (bullseye) has the oldest supported kernel. The slowest boot is listed first.
const BOOTS: &[Boot] = &[
    Boot {
        size: Size::Ci,
        options: "-t 540",
        binary: DATAPLANE,
        tests: &["ipsec::encrypted_overlays_send", "wireguard::clear_text::a_host_with_the_kernel"],
    },
    Boot {
        size: Size::Ci,
        options: "-t 540 -d bullseye",
        binary: DATAPLANE,
        tests: &["access_tables::a_small_table", "dns_fallbacks::names_resolve_without"],
    },
    Boot {
        size: Size::Ci,
        options: "-t 540 -d bullseye -k module_blacklist=nft_counter",
        binary: DATAPLANE,
        tests: &["rejections::rejected_policies"],
    },
    Boot {
        size: Size::Ci,
        options: "-t 540",
        binary: DATAPLANE,
        tests: &[
            "macvlan::a_vlan",
            "macvlan::dockers_example_works_on_a_vlan",
            "firewall_tests::the_advice",
        ],
    },
    Boot { size: Size::Ci, options: "-t 540 -d bullseye", binary: TUNNEL, tests: &["traffic::"] },
    Boot { size: Size::Ci, options: "-t 540", binary: END_TO_END, tests: &["pages::devices"] },
    Boot {
        size: Size::Ci,
        options: "-t 540 -k ipv6.disable=1",
        binary: DATAPLANE,
        tests: &["without_v6::", "macvlan::missing_kernel_features"],
    },
    Boot {
        size: Size::Long,
        options: "-t 1200",
        binary: DATAPLANE,
        tests: &["macvlan::", "ipsec::", "sites::encrypted", "vpn::"],
    },
    Boot {
        size: Size::Long,
        options: "-t 540 -k ipv6.disable=1",
        binary: DATAPLANE,
        // The skipped test needs a kernel without the WireGuard module.
        tests: &["wireguard::switch", "--skip=wireguard::switch::init_and_join_name_the_remedies"],
    },
    Boot {
        size: Size::Long,
        options: "-t 1200",
        binary: DATAPLANE,
        tests: &[
            "wireguard::rejoin",
            "wireguard::relayed",
            "wireguard::recovery",
            "wireguard::exposure",
            "wireguard::devices",
        ],
    },
    Boot {
        size: Size::Long,
        options: "-t 1200",
        binary: DATAPLANE,
        tests: &["wireguard::device_life", "wireguard::home_lines"],
    },
    Boot {
        size: Size::Long,
        options: "-t 1200",
        binary: DATAPLANE,
        tests: &["wireguard::clear_text", "wireguard::direct", "wireguard::pairs"],
    },
    Boot {
        size: Size::Long,
        options: "-t 3000",
        binary: DATAPLANE,
        tests: &["bridge::", "overlay::", "firewall::", "access_tables::a_small_table"],
    },
    Boot {
        size: Size::Long,
        options: "-t 3000 -d bullseye",
        binary: DATAPLANE,
        tests: &[
            "bridge::",
            "overlay::",
            // This test blocks netnode with a table that has an owner, which requires Linux 5.12.
            "--skip=access_overlay::an_endpoint_is_disconnected_while",
            "firewall::",
            "mesh::",
            "mesh_routes::",
            "saved_ruleset::netnode_replaces",
            "ipsec::encrypted_overlays_send",
            "wireguard::direct",
        ],
    },
    Boot {
        size: Size::Long,
        options: "-t 3000 -d bullseye",
        binary: DATAPLANE,
        tests: &[
            "access_commands::",
            "access_dns::",
            "access_host::",
            "access_records::",
            "dns_fallbacks::",
        ],
    },
    // These tests have their own boot, so that the first one changes the ruleset while the kernel loads its modules.
    Boot {
        size: Size::Long,
        options: "-t 1200 -d bullseye",
        binary: DATAPLANE,
        tests: &["beside_gateway::"],
    },
    Boot {
        size: Size::Long,
        options: "-t 3000 -d bullseye",
        binary: ENGINES,
        tests: &["docker_names::"],
    },
];

fn run(shell: &Shell) -> Result<Verdict> {
    tools::clients(shell);
    tools::machine(shell);
    if shell.long()
        && let Err(why) = tools::engines(shell)
    {
        return Ok(Verdict::Skipped(format!("{why:#}")));
    }
    let run = root().join(RUN_SCRIPT);
    for options in [&["-p"][..], &["-p", "-d", "bullseye"]] {
        if let Err(why) = check_command(Command::new(&run).args(options)) {
            return Ok(Verdict::Skipped(why));
        }
    }
    shell.build_all()?;
    let mut result = Ok(());
    if shell.long() {
        result = shell.run(Command::new(&run).arg("--").arg(root().join("tests/vm/patch-kernel")));
    }
    let boots: Vec<_> = BOOTS.iter().filter(|boot| boot.size == Size::Ci || shell.long()).collect();
    // Boot the virtual machines in parallel. Each uses one CPU, and prints its output only once it has stopped, so the
    // outputs don't interleave.
    let results = parallel::map(&boots, |it| boot(shell, it.options, it.binary, it.tests));
    result.and(results.into_iter().collect()).map(|()| Verdict::Passed)
}

/// Runs tests of a binary that is already built, each on the kernels on which the lane runs it.
pub(super) fn run_tests(shell: &Shell, binary: &str, tests: &BTreeSet<String>) -> Result<()> {
    ensure!(BOOTS.iter().any(|it| it.binary == binary), "the lane vm runs no tests of {binary}");
    tools::machine(shell);
    let mut boots: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for test in tests {
        for options in options_for(binary, test, shell.long()) {
            boots.entry(options).or_insert_with(|| vec!["--exact"]).push(test);
        }
    }
    // Use one machine at a time, because its first boot downloads the kernel.
    boots.iter().try_for_each(|(options, tests)| boot(shell, options, binary, tests))
}

/// The options of the boots that run a test. The boots of a long run count only if `is_long`, or if CI omits the test.
fn options_for(binary: &str, test: &str, is_long: bool) -> BTreeSet<&'static str> {
    let includes_test = |boot: &&Boot| {
        let is_skipped =
            |filter: &&str| filter.strip_prefix("--skip=").is_some_and(|it| test.contains(it));
        boot.binary == binary
            && boot.tests.iter().any(|filter| test.contains(filter))
            && !boot.tests.iter().any(is_skipped)
    };
    let mut boots: Vec<_> = BOOTS.iter().filter(includes_test).collect();
    if !is_long && boots.iter().any(|boot| boot.size == Size::Ci) {
        boots.retain(|boot| boot.size == Size::Ci);
    }
    if boots.is_empty() {
        [DEFAULT_OPTIONS].into()
    } else {
        boots.iter().map(|it| it.options).collect()
    }
}

/// Boots a virtual machine, and runs the tests that `filters` select in it.
fn boot(shell: &Shell, options: &str, binary: &str, filters: &[&str]) -> Result<()> {
    let run = root().join(RUN_SCRIPT);
    let runner = format!("target.'cfg(unix)'.runner = '{} {options} --'", run.display());
    let mut test = cargo(["test", "--workspace", "--test", binary, "--config"]);
    // Run one test at a time, because the emulated CPU is so slow that parallel tests would miss their timeouts.
    test.arg(runner).arg("--").args(filters).arg("--test-threads=1");
    // Make any skipped test a failure, because the other lanes rely on this lane to run these tests.
    shell.run(test.env("NETDB_SKIPS_NOTHING", "1"))
}

/// The last line of standard error if a command fails.
fn check_command(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    let told = String::from_utf8_lossy(&output.stderr);
    if output.status.success() { Ok(()) } else { Err(told.lines().last().unwrap_or("?").into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lanes::suites::tests::assert_tests_exist;

    #[test]
    fn a_single_test_boots_the_kernels_that_the_lane_uses_for_it() {
        let options = |test, is_long| Vec::from_iter(options_for(DATAPLANE, test, is_long));
        assert_eq!(options("without_v6::a_test", false), ["-t 540 -k ipv6.disable=1"]);
        let ipsec = "ipsec::encrypted_overlays_send";
        assert_eq!(options(ipsec, false), ["-t 540"]);
        assert_eq!(options(ipsec, true), ["-t 1200", "-t 3000 -d bullseye", "-t 540"]);
        assert_eq!(options("wireguard::rejoin::a_test", false), ["-t 1200"]);
        assert_eq!(
            options("access_overlay::an_endpoint_is_disconnected_while", false),
            ["-t 3000"]
        );
        assert_eq!(options("unlisted::a_test", false), [DEFAULT_OPTIONS]);
    }

    #[test]
    fn every_vm_lane_filter_matches_a_test() {
        for boot in BOOTS {
            assert_tests_exist(boot.binary, boot.tests);
        }
    }
}

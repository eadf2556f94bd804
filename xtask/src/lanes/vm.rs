//! The lane that runs tests of the data plane on Debian's stock kernels, in a virtual machine.
//!
//! It does not use nextest, which would boot a machine for each test.

use std::{
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::Result;

use super::{Lane, Size, Verdict};
use crate::{
    parallel,
    shell::{Shell, cargo, root},
    tools,
};

pub(super) const LANE: Lane = Lane {
    name: "vm",
    size: Size::Ci,
    about: "the data plane on Debian's stock kernels, in a virtual machine: VLANs, IPsec, WireGuard, no IPv6, and Linux 5.10",
    limit: Duration::from_mins(30),
    run,
};

const DATAPLANE: &str = "node/tests/dataplane";
const ENGINES: &str = "tests/tests/engines";
const END_TO_END: &str = "tests/tests/e2e";

/// One boot of the machine.
struct Boot {
    size: Size,
    /// Options of `tests/vm/run`; `-t` is the time limit in seconds.
    options: &'static str,
    /// The directory of the test binary, whose last component is the binary's name.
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
        tests: &["ipsec::encrypted_overlays_send", "wireguard::direct"],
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
        tests: &["wireguard::switch"],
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
    let run = root().join("tests/vm/run");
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
    let results = parallel::map(&boots, |Boot { options, binary, tests, .. }| {
        let runner = format!("target.'cfg(unix)'.runner = '{} {options} --'", run.display());
        let name = binary.rsplit('/').next().unwrap_or(binary);
        let mut test = cargo(["test", "--workspace", "--test", name, "--config"]);
        // Run one test at a time, because the emulated CPU is so slow that parallel tests would miss their timeouts.
        test.arg(runner).arg("--").args(*tests).arg("--test-threads=1");
        // Make any skipped test a failure, because the other lanes rely on this lane to run these tests.
        shell.run(test.env("NETDB_SKIPS_NOTHING", "1"))
    });
    result.and(results.into_iter().collect()).map(|()| Verdict::Passed)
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
    use crate::lanes::suites::tests::assert_test_exists;

    #[test]
    fn every_vm_lane_filter_matches_a_test() {
        for boot in BOOTS {
            for test in boot.tests {
                assert_test_exists(boot.binary, test.trim_start_matches("--skip="));
            }
        }
    }
}

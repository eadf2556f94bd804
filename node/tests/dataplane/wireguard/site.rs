//! Test helpers that set up NAT routers, hosts behind them, and clusters of such hosts. The lab's switch acts as the
//! internet.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use netdb_tests::{ping::gap_during, skips};
use netnode_api::{doctor::Finding, wireguard::Way};
use nix::mount::{MsFlags, mount};
use tempfile::NamedTempFile;

use crate::{
    daemon::{Daemon, until, within},
    lab::{Lab, by_hand},
    ping::answers,
};

/// How a NAT router handles unsolicited packets and maps source ports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Router {
    /// Drops unsolicited packets, and preserves ports.
    Strict,
    /// Drops unsolicited packets, and uses a different port for each destination.
    Random,
    /// Accepts unsolicited packets as its own traffic, which occupies their port. Preserves a source port unless it is
    /// occupied.
    Open,
}

/// Creates a lab, or reports a skipped test and returns `None` if the kernel lacks WireGuard.
pub(super) fn lab_with_module(test: &str, hosts: u8) -> Option<Lab> {
    let lab = Lab::new(test, hosts)?;
    if !has_wireguard(&lab) {
        skips::left_to_vm(test, "this machine has no WireGuard module");
        return None;
    }
    Some(lab)
}

pub(super) fn has_wireguard(lab: &Lab) -> bool {
    netdb_tests::namespaces::by_hand(&lab.namespace("trial"), "ip link add trial type wireguard")
        .is_ok()
}

/// Runs many `ip` or `nft` commands in one process, because starting a process is slow in the virtual machine.
pub(super) fn batch(namespace: &Path, program: &str, lines: &str) {
    let file = NamedTempFile::new().unwrap();
    fs::write(file.path(), format!("{lines}\n")).unwrap();
    let flag = if program == "ip" { "-batch" } else { "-f" };
    by_hand(namespace, &format!("{program} {flag} {}", file.path().display()));
}

/// Turns a host of the lab into a NAT router. All routers use the same LAN subnet, like home routers from one vendor.
pub(super) fn router(lab: &Lab, host: usize, kind: Router) -> &Path {
    let at = &lab.hosts[host].namespace;
    batch(
        at,
        "ip",
        "link add lan type bridge\nlink set lan up\naddress add 192.168.1.1/24 dev lan",
    );
    by_hand(at, "sysctl -qw net.ipv4.ip_forward=1");
    let random = if kind == Router::Random { "fully-random" } else { "" };
    let unasked = if kind == Router::Open { "accept" } else { "drop" };
    let rules = format!(
        "table ip router {{
           chain post {{ type nat hook postrouting priority 100; oifname eth0 masquerade {random}; }}
           chain in {{ type filter hook input priority 0; iifname eth0 ct state new,invalid {unasked}; }}
           chain through {{ type filter hook forward priority 0; iifname eth0 ct state new,invalid drop; }}
         }}"
    );
    batch(at, "nft", &rules);
    at
}

/// Plugs a host into a router's LAN.
pub(super) fn plug(host: &Path, router: &Path, last: u8) {
    let wire = format!(
        "link add port{last} master lan up type veth peer name eth0 netns {}",
        host.display()
    );
    batch(router, "ip", &wire);
    let own =
        format!("address add 192.168.1.{last}/24 dev eth0\nroute add default via 192.168.1.1");
    batch(host, "ip", &format!("link set lo up\nlink set eth0 up\n{own}"));
}

/// A new host in a router's LAN.
pub(super) fn behind(lab: &Lab, router: &Path, name: &str, last: u8) -> PathBuf {
    let host = lab.namespace(name);
    plug(&host, router, last);
    host
}

/// Gives a host of the lab another address, as a provider does.
pub(super) fn renumber(lab: &Lab, host: usize, last: u8) {
    let lines = format!(
        "address del {}/24 dev eth0\naddress add 192.0.2.{last}/24 dev eth0",
        lab.hosts[host].v4
    );
    batch(&lab.hosts[host].namespace, "ip", &lines);
}

/// Mounts a file with these lines over `/etc/hosts`. This affects only the test, because its thread has its own mount
/// namespace.
pub(super) fn private_hosts_file(lines: &str) -> NamedTempFile {
    let file = NamedTempFile::new().unwrap();
    fs::write(&file, lines).unwrap();
    mount(Some(file.path()), "/etc/hosts", None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    file
}

/// Creates a cluster, and returns its first host and the token.
pub(super) fn found(namespace: &Path, name: &str) -> (Daemon, String) {
    let mut daemon = Daemon::anywhere(namespace, name);
    let token = daemon.once(&["init"]);
    daemon.start();
    (daemon, token)
}

pub(super) fn join(namespace: &Path, name: &str, token: &str, member: &str) -> Daemon {
    let mut daemon = Daemon::anywhere(namespace, name);
    daemon.once(&["join", token, &format!("{member}:7117")]);
    daemon.start();
    daemon
}

/// The path from one host to another, as `netdbctl members` prints it.
pub(super) fn way(from: &Daemon, to: &str) -> String {
    let members = from.ask(from.client.members()).unwrap();
    match members
        .into_iter()
        .find(|member| member.name.as_deref() == Some(to))
        .and_then(|member| member.way)
    {
        Some(Way::Direct { endpoint }) => format!("direct {}", endpoint.unwrap_or_default()),
        Some(Way::Relayed { by }) => format!("by {}", by.name.unwrap_or_default()),
        Some(Way::None) | None => "none".to_owned(),
    }
}

/// Waits until both hosts report a path that starts with `wanted`.
pub(super) fn until_path(one: &Daemon, other: &Daemon, wanted: &str) {
    let what = format!("{} and {} talk {wanted}", one.name, other.name);
    // Two hosts behind NAT try to connect every 100 s, so this timeout allows two attempts.
    let (began, mut seen) = (Instant::now(), None);
    within(Duration::from_mins(3), Duration::from_millis(300), &what, || {
        let ways = [way(one, &other.name), way(other, &one.name)];
        if seen.replace(ways.clone()).as_ref() != Some(&ways) {
            println!("{} and {} after {:.0?}: {ways:?}", one.name, other.name, began.elapsed());
        }
        ways.iter().all(|way| way.starts_with(wanted))
    });
}

pub(super) fn findings(daemon: &Daemon) -> Vec<Finding> {
    daemon.ask(daemon.client.doctor()).unwrap().findings
}

/// Waits until `doctor` reports no fault. Ignores faults about the upstream resolver, which really is unreachable from
/// behind the lab's routers.
pub(super) fn until_well(daemon: &Daemon) {
    until("doctor finds no fault", || {
        let mut faults = findings(daemon);
        faults.retain(|it| it.is_fault && !it.what.contains("upstream resolver"));
        println!("{}: {faults:?}", daemon.name);
        faults.is_empty()
    });
}

/// Makes a change, waits until pings pass again, and prints the longest time without an answer.
pub(super) fn outage(what: &str, from: &Path, to: IpAddr, change: impl FnOnce()) {
    let passed = gap_during(from, to, || {
        change();
        until(what, || answers(from, to, 56));
    });
    println!("{what}: no answer for {:.1?}", passed.unwrap().0);
}

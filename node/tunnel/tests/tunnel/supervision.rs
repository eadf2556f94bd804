//! The process outlives its handle, is replaced when it fails, and ends with its link.

use std::{fs, io, os::fd::AsFd, path::Path};

use netdb_tests::{namespaces::links, ping};
use netnode_kernel::WireGuardLink;
use nix::{
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::signal::Signal,
    unistd::Pid,
};

use crate::lab::{self, Host, TIMEOUT, connect, wait_until};

fn pair(test: &str) -> Option<(netdb_tests::namespaces::Namespaces, [Host; 2])> {
    let (lab, [mut a, mut b]) = lab::hosts(test)?;
    let endpoint = b.v4();
    connect(&mut a, &mut b, endpoint);
    Some((lab, [a, b]))
}

fn kill(host: &Host) {
    let watch = host.link.exit_watch().unwrap();
    host.signal(Signal::SIGKILL);
    let mut exit = [PollFd::new(watch.as_fd(), PollFlags::POLLIN)];
    assert_eq!(poll(&mut exit, PollTimeout::try_from(TIMEOUT).unwrap()), Ok(1));
}

fn wait_until_reaped(process: Pid) {
    wait_until("the process is gone", || !Path::new(&format!("/proc/{process}")).exists());
}

#[test]
fn a_killed_tunnel_returns_with_its_peers_and_starts_a_handshake() {
    let Some((_lab, [mut a, mut b])) = pair("killed") else { return };
    let (before, received) = (b.peer(&a), a.peer(&b).received);
    let (namespace, to) = (a.namespace.clone(), b.address().into());
    let (gap, ()) = ping::gap_during(&namespace, to, || {
        kill(&b);
        assert_eq!(b.peer(&a).endpoint, before.endpoint);
        a.wait_for_reply(&b);
    })
    .unwrap();
    println!("no replies for {gap:?}");
    assert!(a.peer(&b).received > received + 148 && b.peer(&a).sent > before.sent);
}

#[test]
fn both_ends_recover_from_simultaneous_restarts() {
    let Some((_lab, [mut a, mut b])) = pair("both killed") else { return };
    b.look();
    kill(&a);
    kill(&b);
    a.look();
    b.look();
    a.wait_for_reply(&b);
}

#[test]
fn a_hung_tunnel_is_killed_and_replaced() {
    let Some((_lab, [mut a, b])) = pair("hung") else { return };
    let hung = a.signal(Signal::SIGSTOP);
    assert_eq!(a.peer(&b).endpoint, Some(b.v4()));
    wait_until_reaped(hung);
    b.wait_for_reply(&a);
}

#[test]
fn a_tunnel_that_keeps_dying_is_not_restarted_without_pause() {
    let Some((_lab, [mut a])) = lab::hosts("restart limit") else { return };
    let mut is_refused = || {
        kill(&a);
        a.with_link(WireGuardLink::look).is_err()
    };
    // A machine that is too slow to reach the limit has no hot loop either.
    if (0..50).any(|_| is_refused()) {
        assert!(a.link.exit_watch().is_none());
    }
    wait_until("the tunnel starts again", || a.with_link(WireGuardLink::look).is_ok());
}

#[test]
fn a_new_handle_keeps_the_tunnel_unless_the_program_has_changed() {
    let Some((lab, [mut a, b])) = pair("upgrade") else { return };
    let first = a.process();
    a.reopen();
    a.set_up().unwrap();
    assert_eq!(a.process(), first);

    let (program, copy) = (env!("CARGO_BIN_EXE_netnode-tunnel"), lab.folder().join("copy"));
    fs::copy(program, &copy).unwrap();
    a.run(&format!("mount --bind {} {program}", copy.display()));
    a.reopen();
    a.set_up().unwrap();
    wait_until_reaped(first);
    assert_eq!(a.peer(&b).endpoint, Some(b.v4()));
    b.wait_for_reply(&a);
}

#[test]
fn only_a_handle_that_sets_the_link_up_starts_or_changes_a_tunnel() {
    let Some((_lab, [mut a, b])) = pair("new handle") else { return };
    a.reopen();
    assert_eq!(a.peer(&b).endpoint, Some(b.v4()));
    let removal = netnode_plan::wireguard::DeviceChange::Remove(b.setup.public);
    let refused = a.with_link(|link| link.apply(&removal)).unwrap_err();
    assert_eq!(refused.kind(), io::ErrorKind::PermissionDenied);
    kill(&a);
    a.reopen();
    assert_eq!(a.look().public, None);
    a.set_up().unwrap();
    assert_eq!(a.look().public, Some(a.setup.public));
}

#[test]
fn removal_ends_the_process_in_every_state() {
    for signal in [Signal::SIGCONT, Signal::SIGSTOP, Signal::SIGKILL] {
        let Some((_lab, [mut a])) = lab::hosts("removal") else { return };
        let process = a.signal(signal);
        a.reopen();
        a.with_link(WireGuardLink::remove).unwrap();
        wait_until_reaped(process);
        assert_eq!(links(&a.namespace).unwrap(), ["lo", "eth0"]);
    }
}

#[test]
fn the_process_exits_when_its_link_is_deleted() {
    let Some((_lab, [mut a])) = lab::hosts("deleted link") else { return };
    let process = a.process();
    a.run("ip link delete nn-wg");
    wait_until_reaped(process);
    assert!(a.with_link(WireGuardLink::look).unwrap().is_none());
    a.set_up().unwrap();
    assert_eq!(a.look().public, Some(a.setup.public));
}

#[test]
fn a_link_of_another_type_is_left_alone() {
    let Some((_lab, [mut a])) = lab::hosts("foreign link") else { return };
    a.with_link(WireGuardLink::remove).unwrap();
    a.run("ip tuntap add nn-wg mode tap");
    assert_eq!(a.set_up().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    a.with_link(WireGuardLink::remove).unwrap();
    a.run("ip link show nn-wg");
}

#[test]
fn the_process_has_its_own_session_and_few_privileges() {
    let Some((_lab, [a])) = lab::hosts("isolation") else { return };
    let process = a.process();
    assert_eq!(nix::unistd::getsid(Some(process)), Ok(process));
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    for line in ["CapPrm:\t0000000000001400", "NoNewPrivs:\t1", "Threads:\t1"] {
        assert!(status.contains(line), "{status}");
    }
}

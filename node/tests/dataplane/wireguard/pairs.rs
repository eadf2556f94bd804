//! While a cluster switches to WireGuard, each pair of hosts moves separately, and never moves back unasked.

use std::{collections::BTreeSet, net::IpAddr, path::Path};

use netdb_tests::{blocking::use_fast_detection, capture::Capture};
use netnode_api::{node::MemberState, wireguard::Stage};
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::{
    clear_text::{Container, capture, set_blocked},
    site::{batch, join, way},
    switch::{switch, until_stage},
};
use crate::{
    daemon::{Daemon, cluster, members_over, until, until_known, until_slowly, use_clear_text},
    doctor::netdbctl,
    lab::{Lab, by_hand},
};

fn summary(daemon: &Daemon) -> String {
    daemon.ask(daemon.client.status()).unwrap().encryption.unwrap().summary
}

/// Waits for a fault that `status` shows too.
fn until_fault(daemon: &Daemon, parts: &[&str]) {
    until_slowly(&format!("a fault says {parts:?}"), || {
        let findings = daemon.ask(daemon.client.findings()).unwrap();
        findings.iter().any(|it| it.is_fault && parts.iter().all(|part| it.what.contains(part)))
    });
    let warnings = daemon.ask(daemon.client.status()).unwrap().warnings;
    assert!(warnings.iter().any(|it| it.contains(parts[0])), "{warnings:?}");
}

/// Whether two containers talk without clear text between the hosts with these numbers.
fn is_encrypted(capture: &Capture, (near, far): (&Container, &Container), hosts: [u8; 2]) -> bool {
    capture.take();
    near.reaches(far) && far.reaches(near) && !clear_pairs(capture).contains(&hosts)
}

/// The last bytes of the addresses of the hosts that have exchanged clear text, in ascending order.
fn clear_pairs(capture: &Capture) -> BTreeSet<[u8; 2]> {
    let number = |at: IpAddr| match at {
        IpAddr::V4(at) => at.octets()[3],
        IpAddr::V6(at) => at.octets()[15],
    };
    let pairs = capture.take().clear.into_iter().map(|(from, to)| (number(from), number(to)));
    pairs.map(|(from, to)| [from.min(to), from.max(to)]).collect()
}

/// Adds a stateful firewall with the ports of a cluster without WireGuard, which admits VXLAN only from the LAN.
fn add_firewall(host: &Path) {
    let rules = "table inet filter { chain input { type filter hook input priority 0; policy drop;
        ct state established,related accept; iif lo accept; meta l4proto { icmp, icmpv6 } accept;
        tcp dport 7117 accept; udp dport 7117 accept; ip saddr 192.0.2.0/24 udp dport 4789 accept; }; }";
    batch(host, "nft", rules);
}

#[test]
fn a_pair_keeps_its_old_path_until_container_traffic_passes_inside_the_tunnel() {
    use_clear_text();
    let test = "a_pair_keeps_its_old_path_until_container_traffic_passes_inside_the_tunnel";
    let Some(lab) = Lab::new(test, 2) else { return };
    lab.hosts.iter().for_each(|host| add_firewall(&host.namespace));
    let (daemons, capture) = (cluster(&lab, 2), capture());
    let [near, far] = [0, 1].map(|host| Container::attach(&lab, &daemons[host]));
    let mut call = near.call(&far);
    assert!(summary(&daemons[0]).starts_with("off by `init --no-encryption`"));

    switch(&daemons[0], true, false).unwrap();
    until_fault(&daemons[0], &["to host n1 is not encrypted", "UDP port 4789"]);
    assert!(summary(&daemons[0]).starts_with("partial"));
    assert!(near.reaches(&far) && clear_pairs(&capture).contains(&[1, 2]));
    call.goes_on().unwrap();

    for (host, daemon) in daemons.iter().enumerate() {
        netdbctl(&lab, host, daemon, &["doctor", "--fix"]);
    }
    until_stage(&daemons, Stage::On);
    until("the pair is encrypted", || is_encrypted(&capture, (&near, &far), [1, 2]));
    call.goes_on().unwrap();

    // The way back is refused if the firewall would now cut the containers off.
    let closing = "nft insert rule inet filter input iifname eth0 udp dport 4789 drop";
    by_hand(&lab.hosts[1].namespace, closing);
    let refused = switch(&daemons[0], false, false).unwrap_err();
    assert!(refused.contains("on host n1") && refused.contains("4789"), "{refused}");
}

#[test]
fn an_encrypted_pair_never_returns_to_clear_text_while_a_blocked_host_keeps_its_old_path() {
    use_clear_text();
    use_fast_detection();
    let test =
        "an_encrypted_pair_never_returns_to_clear_text_while_a_blocked_host_keeps_its_old_path";
    let Some(lab) = Lab::new(test, 4) else { return };
    let at = [0, 1, 2, 3].map(|host| &*lab.hosts[host].namespace);
    let (mut daemons, capture) = (cluster(&lab, 3), capture());
    let [one, two, three] = [0, 1, 2].map(|host| Container::attach(&lab, &daemons[host]));
    let mut calls = [one.call(&two), one.call(&three)];
    set_blocked(at[2], true);
    switch(&daemons[0], true, false).unwrap();
    until_slowly("one pair is encrypted", || {
        daemons[..2]
            .iter()
            .all(|it| summary(it) == "partial: traffic to host n2 is not encrypted yet")
            && is_encrypted(&capture, (&one, &two), [1, 2])
    });
    for call in &mut calls {
        call.goes_on().unwrap();
    }

    // A host that joins now uses only the tunnel, even towards the blocked host.
    capture.take();
    let token = daemons[0].ask(daemons[0].client.token()).unwrap().text;
    let joined = join(at[3], "late", &token, "192.0.2.1");
    let late = Container::attach(&lab, &joined);
    late.call(&one);
    late.tell(&three);
    three.tell(&late);

    set_blocked(at[1], true);
    daemons[1].kill();
    daemons[1].start();
    until_slowly("the hosts notice", || {
        one.tell(&two);
        two.tell(&one);
        way(&daemons[0], "n1") == "none" && way(&daemons[1], "n0") == "none"
    });
    assert!(!one.reaches(&two) && two.reaches(&three) && one.reaches(&three));
    assert_eq!(clear_pairs(&capture), [[1, 3], [2, 3]].into());
    let outside = [1, 2].map(|last| [192, 0, 2, last].into());
    assert!(!two.accepts_forgery((&daemons[0], &three), at[3], outside.into()));
    until_fault(&daemons[0], &["to host n2 is not encrypted", "UDP port 7941"]);
}

#[test]
fn wireguard_off_reconnects_a_host_whose_tunnel_is_blocked() {
    use_fast_detection();
    let Some(lab) = Lab::new("wireguard_off_reconnects_a_host_whose_tunnel_is_blocked", 2) else {
        return;
    };
    let daemons = cluster(&lab, 2);
    let [near, far] = [0, 1].map(|host| Container::attach(&lab, &daemons[host]));
    let mut call = near.call(&far);
    set_blocked(&lab.hosts[1].namespace, true);
    until("the host is cut off", || {
        let members = daemons[1].ask(daemons[1].client.members()).unwrap();
        members.iter().any(|it| it.state != MemberState::Alive)
    });
    switch(&daemons[1], false, false).unwrap();
    until_stage(&daemons, Stage::Off);
    until("the connection goes on", || near.reaches(&far) && call.goes_on().is_ok());
    assert!(daemons.iter().all(|it| summary(it).starts_with("off by")));
}

#[test]
fn hosts_that_advertise_ipv6_addresses_switch_together_and_keep_their_connections() {
    use_clear_text();
    let test = "hosts_that_advertise_ipv6_addresses_switch_together_and_keep_their_connections";
    let Some(lab) = Lab::new(test, 2) else { return };
    let (daemons, capture) = (members_over(&lab, 2, true), capture());
    daemons[0].create("overlay", "web", false);
    until_known(&daemons, "web");
    let [near, far] = [0, 1].map(|host| Container::attach(&lab, &daemons[host]));
    let mut call = near.call(&far);
    assert!(!is_encrypted(&capture, (&near, &far), [1, 2]));
    switch(&daemons[0], true, false).unwrap();
    until_stage(&daemons, Stage::On);
    until("the pair is encrypted", || is_encrypted(&capture, (&near, &far), [1, 2]));
    call.goes_on().unwrap();
}

#[test]
fn a_host_that_cannot_save_its_state_keeps_its_old_path_after_a_restart() {
    use_clear_text();
    let test = "a_host_that_cannot_save_its_state_keeps_its_old_path_after_a_restart";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let [near, far] = [0, 1].map(|host| Container::attach(&lab, &daemons[host]));
    // A mount point can't be replaced.
    let file = daemons[0].state("wireguard.json");
    mount(Some(&file), &file, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    set_blocked(&lab.hosts[1].namespace, true);
    switch(&daemons[1], true, false).unwrap();
    until_fault(&daemons[1], &["to host n0 is not encrypted"]);
    daemons[0].stop();
    daemons[0].start();
    assert!(summary(&daemons[0]).starts_with("partial"), "{}", summary(&daemons[0]));
    near.call(&far);

    umount2(&file, MntFlags::MNT_DETACH).unwrap();
    set_blocked(&lab.hosts[1].namespace, false);
    until_stage(&daemons, Stage::On);
}

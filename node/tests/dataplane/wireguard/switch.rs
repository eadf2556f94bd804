//! Switching a running cluster to WireGuard and back, and the conditions that prevent the switch.

use std::{net::UdpSocket, path::Path};

use netdb_tests::{blocking::use_fast_detection, ping::gap_during};
use netnode_api::{
    networks::CreateNetwork,
    node::MemberState,
    wireguard::{Stage, SwitchWireGuard},
};

use nix::mount::{MsFlags, mount};

use super::site::{batch, found, has_wireguard, until_well};
use crate::{
    daemon::{Daemon, addresses, members_with, until, until_known, until_slowly, use_clear_text},
    doctor::faults,
    lab::{Lab, by_hand, inside, links},
    ping::answers,
    talk::{Call, serve_as},
    underlay::behind_nat,
};

const ANYWHERE: [(&str, &str); 2] =
    [("NETNODE_LISTEN", "0.0.0.0:7117"), ("NETNODE_PROFILE", "lan")];

pub(super) fn switch(daemon: &Daemon, on: bool, force: bool) -> Result<(), String> {
    let switched = daemon.ask(daemon.client.switch_wireguard(SwitchWireGuard { on, force }));
    switched.map(drop).map_err(|error| error.to_string())
}

pub(super) fn until_stage(daemons: &[Daemon], stage: Stage) {
    for daemon in daemons {
        until_slowly("all hosts follow", || {
            let hosts = daemon.ask(daemon.client.wireguard()).unwrap().hosts;
            let is_named =
                |name: &Option<String>| daemons.iter().any(|one| name.as_ref() == Some(&one.name));
            hosts
                .iter()
                .filter(|host| is_named(&host.node.name))
                .all(|host| host.is_up && host.stage == stage)
        });
    }
}

fn has_link(host: &Path) -> bool {
    links(host).contains(&"nn-wg".to_owned())
}

/// Stops the last host, and waits until the first knows that.
fn without_last(daemons: &mut [Daemon]) {
    daemons[2].kill();
    until("it has failed", || {
        let members = daemons[0].ask(daemons[0].client.members()).unwrap();
        members.iter().any(|member| member.state == MemberState::Failed)
    });
}

#[test]
fn toggling_wireguard_on_a_running_cluster_keeps_connections() {
    use_fast_detection();
    use_clear_text();
    let test = "toggling_wireguard_on_a_running_cluster_keeps_connections";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = members_with(&lab, &[ANYWHERE; 3]);
    // As in Vagrant, all hosts have the same address on their default route's interface, and the cluster uses another
    // interface.
    for host in &lab.hosts {
        let nat = "link add nat up type veth peer name nat-out\nlink set nat-out up\naddress add 10.0.2.15/24 dev nat";
        batch(&host.namespace, "ip", &format!("{nat}\nroute add default via 10.0.2.2"));
    }
    // IPv4 only: the lane `vm` runs this on a kernel without IPv6.
    let web = CreateNetwork { name: "web".into(), driver: "overlay".into(), ..Default::default() };
    daemons[0].ask(daemons[0].client.create_network(&web)).unwrap();
    until_known(&daemons, "web");
    let (near, far) = (lab.namespace("near"), lab.namespace("far"));
    daemons[0].attach_slowly("web", "near", &near);
    let server = addresses(&daemons[1].attach_slowly("web", "far", &far))[0];
    serve_as(&far, "0.0.0.0:80", "far");
    until("they talk", || answers(&near, server, 56));
    let mut call = Call::to(&near, (server, 80).into()).unwrap();

    let taken = inside(&lab.hosts[1].namespace, || UdpSocket::bind("0.0.0.0:7941").unwrap());
    let refused = switch(&daemons[0], true, true).unwrap_err();
    assert!(refused.contains("on host n1, UDP port 7941 is in use"), "{refused}");
    assert!(!lab.hosts.iter().any(|host| has_link(&host.namespace)));
    drop(taken);

    for (on, stage, mtu) in [(true, Stage::On, "mtu 1370 "), (false, Stage::Off, "mtu 1450 ")] {
        without_last(&mut daemons);
        let refused = switch(&daemons[0], on, false).unwrap_err();
        assert!(refused.contains("no response from host n2"), "{refused}");
        let gap = gap_during(&near, server, || {
            switch(&daemons[0], on, true).unwrap();
            // The absent host may still need the outside addresses.
            until_stage(&daemons[..2], if on { Stage::Both } else { Stage::Off });
            until("the MTU follows", || by_hand(&near, "ip link show eth0").contains(mtu));
            until("large packets pass", || answers(&near, server, 3_000));
        });
        println!("switched to {stage:?}: no answer for {:.1?}", gap.unwrap().0);
        call.goes_on().unwrap();
        daemons[2].start();
        until_stage(&daemons, stage);
        for (daemon, host) in daemons.iter().zip(&lab.hosts) {
            assert_eq!(has_link(&host.namespace), on);
            let address = daemon.ask(daemon.client.status()).unwrap().address;
            assert!(address.starts_with(&host.v4), "{address}");
        }
        until_well(&daemons[2]);
    }
}

#[test]
fn wireguard_is_not_enabled_if_a_host_cannot_create_its_interface() {
    let test = "wireguard_is_not_enabled_if_a_host_cannot_create_its_interface";
    let Some(lab) = Lab::new(test, 2) else { return };
    let why = "UDP port 7941 is in use";
    let _taken = inside(&lab.hosts[0].namespace, || UdpSocket::bind("0.0.0.0:7941").unwrap());
    let founder = Daemon::anywhere(&lab.hosts[0].namespace, "founder");
    let done = founder.netnode(&["init"]);
    assert!(done.code != Some(0) && done.stderr.contains(why), "{done:?}");
    assert!(done.stderr.contains("--no-encryption"), "{done:?}");
    assert!(!founder.state("").exists() && !has_link(&lab.hosts[0].namespace));

    use_clear_text();
    let daemons = members_with(&lab, &[ANYWHERE; 2]);
    let refused = switch(&daemons[1], true, false).unwrap_err();
    assert!(refused.contains(&format!("on host n0, {why}")), "{refused}");
    assert!(!daemons[0].ask(daemons[0].client.wireguard()).unwrap().on);
}

#[test]
fn turning_wireguard_on_resolves_the_findings_about_nat() {
    let test = "turning_wireguard_on_resolves_the_findings_about_nat";
    let Some(mut lab) = Lab::new(test, 2) else { return };
    let daemons = behind_nat(&mut lab);
    until("the switch is accepted", || switch(&daemons[0], true, false).is_ok());
    until_stage(&daemons, Stage::On);
    for daemon in &daemons {
        until("all is well", || faults(daemon).is_empty());
    }
}

#[test]
fn init_and_join_name_the_remedies_on_a_host_without_the_module_and_a_tun_device() {
    let test = "init_and_join_name_the_remedies_on_a_host_without_the_module_and_a_tun_device";
    let Some(lab) = Lab::new(test, 2) else { return };
    if has_wireguard(&lab) {
        return netdb_tests::skips::left_out(test, "this machine has the WireGuard module");
    }
    let (_first, token) = found(&lab.hosts[0].namespace, "first");
    // Only this test's mount namespace loses the device.
    mount(Some("none"), "/dev/net", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    let second = Daemon::anywhere(&lab.hosts[1].namespace, "second");
    for (words, opt_out) in
        [(&["init"][..], "--no-encryption"), (&["join", &token, "192.0.2.1:7117"], "wireguard off")]
    {
        let told = second.netnode(words).failed_with(1).unwrap().stderr;
        assert!(
            ["modprobe wireguard", "/dev/net/tun", opt_out].iter().all(|it| told.contains(it)),
            "{told}"
        );
    }
    second.once(&["init", "--no-encryption"]);
}

//! Tests what the diagnoses say about hosts behind NAT, in a cluster without WireGuard. The addresses exist only in the
//! lab's namespaces.

use std::path::Path;

use netdb_tests::effort::few_or_many;
use netnode_api::doctor::{Cause, WIREGUARD_ON};

use crate::{
    daemon::{Daemon, members_advertising, until, use_clear_text},
    doctor::first,
    lab::{Lab, by_hand},
};

fn run_all(namespace: &Path, commands: &[&str]) {
    for command in commands {
        by_hand(namespace, command);
    }
}

/// Starts a public host, and a host behind the NAT router that the lab's second host becomes.
pub(crate) fn behind_nat(lab: &mut Lab) -> Vec<Daemon> {
    let (home, router) = (lab.namespace("home"), lab.hosts[1].namespace.clone());
    by_hand(&lab.hosts[0].namespace, "ip address add 11.0.1.1/24 dev eth0");
    run_all(
        &router,
        &[
            "ip address add 11.0.1.2/24 dev eth0",
            &format!("ip link add lan up type veth peer name eth0 netns {}", home.display()),
            "ip address add 192.168.1.1/24 dev lan",
            "sysctl -qw net.ipv4.ip_forward=1",
            "nft add table ip nat",
            "nft add chain ip nat out { type nat hook postrouting priority 100 ; }",
            "nft add rule ip nat out oifname eth0 masquerade",
        ],
    );
    run_all(
        &home,
        &[
            "ip link set lo up",
            "ip link set eth0 up",
            "ip address add 192.168.1.2/24 dev eth0",
            "ip route add default via 192.168.1.1",
        ],
    );
    lab.hosts[1].namespace = home;
    use_clear_text();
    let daemons = members_advertising(lab, &["11.0.1.1:7117", "192.168.1.2:7117"]);
    // Gossip tries the router's address only after its packets to the advertised address have gone unanswered.
    until("the public host replies through the router", || {
        let members = daemons[0].ask(daemons[0].client.members()).unwrap();
        members.iter().any(|it| it.route.as_ref().is_some_and(|at| at.starts_with("11.0.1.2:")))
    });
    daemons
}

#[test]
fn doctor_names_wireguard_on_both_sides_of_a_nat_router() {
    let test = "doctor_names_wireguard_on_both_sides_of_a_nat_router";
    let Some(mut lab) = Lab::new(test, 2) else { return };
    let (daemons, signs) = (behind_nat(&mut lab), ["sends from 11.0.1.2", "this host may"]);
    // Each diagnosis waits for connections to time out, so only a long run checks both hosts.
    for (daemon, sign) in daemons.iter().zip(signs).take(few_or_many(1, 2)) {
        let what = first(daemon, Cause::Blocked).what;
        assert!(what.contains(sign) && what.contains(WIREGUARD_ON), "{what}");
    }
}

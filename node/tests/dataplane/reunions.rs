//! Hosts that have lost contact reconnect automatically, or after the command that `doctor` prints.

use std::fs;

use netnode_api::node::MemberState;

use crate::{
    daemon::{Daemon, until, until_slowly},
    hosts_off::{until_alive, warnings},
    lab::{Lab, by_hand},
};

/// A host that detects its own address, and retires old keys at once.
fn host(lab: &Lab, number: usize) -> Daemon {
    let mut daemon = Daemon::anywhere(&lab.hosts[number].namespace, &format!("n{number}"));
    daemon.set("NETNODE_KEY_RETIRE_AFTER", "1s");
    daemon
}

fn found(lab: &Lab) -> Daemon {
    let mut founder = host(lab, 0);
    founder.once(&["init"]);
    founder.start();
    founder
}

fn token(daemon: &Daemon) -> String {
    daemon.ask(daemon.client.token()).unwrap().text
}

fn join(lab: &Lab, number: usize, member: &Daemon) -> Daemon {
    let mut joiner = host(lab, number);
    joiner.once(&["join", &token(member), &address(member)]);
    joiner.start();
    until_alive(&joiner, 1 + alive_others(member, &joiner));
    // Create a network only to force a disk write, which also persists everything that the joining host has learnt
    // about the cluster.
    joiner.create("overlay", &format!("of-{}", joiner.name), false);
    joiner
}

/// The number of hosts that `member` sees as alive, not counting `joiner`.
fn alive_others(member: &Daemon, joiner: &Daemon) -> usize {
    let all = member.ask(member.client.members()).unwrap();
    let is_joiner = |name: Option<&str>| name.is_none_or(|name| name == joiner.name);
    all.iter().filter(|it| it.state == MemberState::Alive && !is_joiner(it.name.as_deref())).count()
}

fn address(daemon: &Daemon) -> String {
    daemon.ask(daemon.client.status()).unwrap().address
}

/// Replaces the cluster's key, and waits until the old one is gone.
fn rotate(daemon: &Daemon) {
    let keys = || daemon.ask(daemon.client.keys()).unwrap().keys;
    let before = keys().iter().map(|key| key.epoch).max();
    until_slowly("a rotation begins", || daemon.ask(daemon.client.rotate_keys()).is_ok());
    until_slowly("the old key is gone", || keys().iter().all(|key| Some(key.epoch) > before));
}

fn readdress(lab: &Lab, host: usize, address: &str) {
    by_hand(&lab.hosts[host].namespace, "ip -4 address flush dev eth0");
    by_hand(&lab.hosts[host].namespace, &format!("ip address add {address} dev eth0"));
}

#[test]
fn hosts_with_new_addresses_and_different_keys_find_each_other() {
    let test = "hosts_with_new_addresses_and_different_keys_find_each_other";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut server = found(&lab);
    let mut laptop = join(&lab, 1, &server);
    laptop.kill();
    rotate(&server);
    server.stop();
    readdress(&lab, 0, "192.0.2.11/24");
    readdress(&lab, 1, "192.0.2.12/24");
    server.start();
    laptop.start();
    until_slowly("they have met", || {
        let all = laptop.ask(laptop.client.members()).unwrap();
        all.iter().any(|it| it.state == MemberState::Alive && it.address.starts_with("192.0.2.11:"))
    });
}

#[test]
fn a_host_that_was_off_meets_a_host_that_joined_meanwhile() {
    let test = "a_host_that_was_off_meets_a_host_that_joined_meanwhile";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut desktop = found(&lab);
    let mut laptop = join(&lab, 1, &desktop);
    laptop.kill();
    until_alive(&desktop, 1);
    let _server = join(&lab, 2, &desktop);
    desktop.kill();
    laptop.start();
    until_slowly("it has caught up", || laptop.ask(laptop.client.network("of-n2")).is_ok());
}

#[test]
fn offline_host_rejoins_after_its_only_known_peer_was_replaced() {
    let test = "offline_host_rejoins_after_its_only_known_peer_was_replaced";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut old = found(&lab);
    let mut laptop = join(&lab, 1, &old);
    let id = laptop.ask(laptop.client.status()).unwrap().node;
    laptop.kill();
    until_alive(&old, 1);
    let new = join(&lab, 2, &old);
    old.ask(old.client.force_leave()).unwrap();
    old.ended();
    new.create("overlay", "later", false);
    rotate(&new);
    laptop.start();
    until_slowly("both say what to type", || {
        [&laptop, &new].map(warnings).iter().all(|it| it.contains("netnode join ADDRESS"))
    });
    let advice = warnings(&new);
    assert!(advice.split(|c: char| !c.is_alphabetic()).all(|word| word != "leave"), "{advice}");
    let own = new.netnode(&["join", &token(&new), &address(&new)]);
    assert!(own.stderr.contains("this host's own address"), "{}", own.describe());
    let told = laptop.once(&["join", &token(&new), &address(&new)]);
    assert!(told.contains("now connected to n2"), "{told}");
    until("the laptop has caught up", || laptop.ask(laptop.client.network("later")).is_ok());
    assert_eq!(laptop.ask(laptop.client.status()).unwrap().node, id);
    until_alive(&new, 2);
}

#[test]
fn the_first_host_restored_from_an_old_backup_tells_the_user_how_to_rejoin_the_cluster() {
    let test =
        "the_first_host_restored_from_an_old_backup_tells_the_user_how_to_rejoin_the_cluster";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut founder = found(&lab);
    founder.create("overlay", "web", false);
    founder.stop();
    let (store, backup) = (founder.state("netdb.redb"), founder.path("backup"));
    fs::copy(&store, &backup).unwrap();
    founder.start();
    let other = join(&lab, 1, &founder);
    rotate(&other);
    founder.kill();
    fs::copy(&backup, &store).unwrap();
    founder.start();
    let command = format!("netnode join {}", address(&other));
    until_slowly("it names the other host", || warnings(&founder).contains(&command));
    founder.once(&["join", &token(&other), &address(&other)]);
    until("it has caught up", || founder.ask(founder.client.network("of-n1")).is_ok());
    until("it has no warning", || !warnings(&founder).contains("is isolated"));
}

#[test]
fn docker0s_address_is_never_advertised_as_the_hosts_address() {
    let Some(lab) = Lab::new("docker0s_address_is_never_advertised_as_the_hosts_address", 1) else {
        return;
    };
    let namespace = &lab.hosts[0].namespace;
    by_hand(namespace, "ip link add docker0 up type bridge");
    by_hand(namespace, "ip address add 172.17.0.1/16 dev docker0");
    by_hand(namespace, "ip -4 address flush dev eth0");
    let mut daemon = host(&lab, 0);
    daemon.once(&["init", "--no-encryption"]);
    daemon.start();
    assert!(address(&daemon).starts_with("127.0.0.1:"), "{}", address(&daemon));
    daemon.create("overlay", "web", false);
    daemon.attach("web", "offline", &lab.namespace("offline"));
    for uplink in ["192.0.2.1", "192.0.2.7"] {
        readdress(&lab, 0, &format!("{uplink}/24"));
        until("it advertises its uplink", || address(&daemon).starts_with(uplink));
    }
}

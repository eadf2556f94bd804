//! Copies of a host's disk start on other machines, which report another firmware UUID.

use std::fs;

use netnode_api::doctor::Cause;

use super::site::{batch, findings, way};
use crate::{
    daemon::{Daemon, addresses, until, until_known},
    doctor::netdbctl_with_errors,
    lab::{Lab, by_hand, in_shell},
    ping::answers,
};

/// Counts all packets that arrive from the machines of the copies.
const COUNTER: &str = "table ip copies {
    counter received {}
    chain in {
        type filter hook prerouting priority -500;
        ip saddr { 192.0.2.3, 192.0.2.4 } counter name received
    }
}";

/// Creates a daemon named `name` on a host of the lab that has its own firmware UUID.
fn machine(lab: &Lab, host: usize, name: &str) -> Daemon {
    let mut daemon = Daemon::anywhere(&lab.hosts[host].namespace, name);
    let (root, uuid) =
        (daemon.path("root"), format!("4c4c4544-0042-3510-8052-b4c04f4d373{host}\n"));
    let folder = root.join("sys/class/dmi/id");
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join("product_uuid"), uuid).unwrap();
    daemon.set("NETDB_TEST_MACHINE", root.to_str().unwrap());
    daemon
}

/// Starts a copy of a stopped daemon's state on another host.
fn start_copy(lab: &Lab, host: usize, original: &Daemon) -> Daemon {
    let (mut copy, at) = (machine(lab, host, &original.name), &lab.hosts[host].namespace);
    let (from, to) = (original.state_dir().display(), copy.state_dir().display());
    let files = format!("find {from} -maxdepth 1 -type f ! -name location ! -name '*socket*'");
    in_shell(at, &format!("mkdir -m 700 {to} && {files} -exec cp -pt {to} {{}} +"));
    copy.start();
    copy
}

#[test]
fn a_copied_disk_stays_out_of_the_cluster_until_it_is_confirmed() {
    let test = "a_copied_disk_stays_out_of_the_cluster_until_it_is_confirmed";
    let Some(lab) = Lab::new(test, 4) else { return };
    let mut daemons = [machine(&lab, 0, "original"), machine(&lab, 1, "peer")];
    let token = daemons[0].once(&["init"]);
    daemons[0].start();
    daemons[1].once(&["join", &token, "192.0.2.1:7117"]);
    daemons[1].start();
    daemons[0].create("overlay", "web", false);
    until_known(&daemons, "web");
    let [original, peer] = &mut daemons;
    let server = addresses(&peer.attach("web", "server", &lab.namespace("server")))[0];
    let run = |host, on: &Daemon, words: &[&str]| {
        format!("{:?}", netdbctl_with_errors(&lab, host, on, words))
    };
    assert!(
        run(0, original, &["host", "confirm", "clone", "--yes"]).contains("nothing was changed")
    );
    original.stop();

    // Both copies run containers, but send nothing.
    batch(&lab.hosts[1].namespace, "nft", COUNTER);
    let (mut clone, mut restored) = (start_copy(&lab, 2, original), start_copy(&lab, 3, original));
    let client = lab.namespace("client");
    restored.attach("web", "client", &client);
    let [fault] = &findings(&clone)[..] else { panic!("one finding") };
    assert!(fault.is_fault && fault.cause == Cause::Copy);
    let refusal = clone.netnode(&["join", &token, "192.0.2.2:7117"]).stderr;
    for text in
        [run(2, &clone, &["status"]), run(2, &clone, &["leave", "--yes"]), refusal, clone.log()]
    {
        assert!(
            text.contains("host confirm restored") && text.contains("host confirm clone"),
            "{text}"
        );
    }

    // The clone discards the identity, and the original is still a member.
    original.start();
    assert!(run(2, &clone, &["host", "confirm", "clone", "--yes"]).contains("netdbctl join"));
    assert!(clone.ended().success());
    let names = fs::read_dir(clone.state_dir()).unwrap().map(|it| it.unwrap().file_name());
    let names = format!("{:?}", names.collect::<Vec<_>>());
    for secret in ["identity", "netdb.redb", "authority", "wireguard", "machine"] {
        assert!(!names.contains(secret), "{names}");
    }
    let old = lab.namespace("old");
    original.attach("web", "old", &old);
    until("the original reaches its peer", || answers(&old, server, 56));
    assert_eq!(way(peer, "original"), "direct 192.0.2.1:7941");
    let counter = by_hand(&lab.hosts[1].namespace, "nft list counter ip copies received");
    assert!(counter.contains("packets 0 "), "{counter}");

    // The original is lost, and the other copy takes its place permanently.
    original.kill();
    lab.set_connected(0, false);
    assert!(run(3, &restored, &["host", "confirm", "restored"]).contains("has taken"));
    until("the restored host reaches its peer", || answers(&client, server, 56));
    restored.stop();
    restored.start();
    assert!(run(3, &restored, &["host", "confirm", "restored"]).contains("nothing was changed"));
}

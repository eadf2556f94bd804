//! Hosts behind routers that let a direct way through, a laptop that moves, and a public host whose address changes.

use std::fs;

use netnode_api::wireguard::Stage;
use nix::mount::{MsFlags, mount};

use super::site::{
    Router, behind, found, join, lab, outage, plug, renumber, router, until_way, until_well,
};
use crate::{
    daemon::{addresses, until, until_known, until_slowly},
    lab::by_hand,
    ping::answers,
    talk::{Call, serve_as},
};

#[test]
fn hosts_find_direct_ways_through_routers_and_find_them_again() {
    let test = "hosts_find_direct_ways_through_routers_and_find_them_again";
    let Some(lab) = lab(test, 3) else { return };
    // The test's thread has mounts of its own.
    let names = tempfile::NamedTempFile::new().unwrap();
    fs::write(names.path(), "192.0.2.1 cloud.example.org\n").unwrap();
    mount(Some(names.path()), "/etc/hosts", None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    let (strict, open) = (router(&lab, 1, Router::Strict), router(&lab, 2, Router::Open));
    let hosts = [(strict, "home", 2), (strict, "laptop", 3), (open, "work", 4)];
    let hosts = hosts.map(|(router, name, last)| (behind(&lab, router, name, last), name));
    let (cloud, token) = found(&lab.hosts[0].namespace, "cloud");
    let mut daemons =
        hosts.each_ref().map(|(at, name)| join(at, name, &token, "cloud.example.org"));
    let [home, laptop, work] = &daemons;
    home.create("overlay", "web", false);
    until_known(&daemons, "web");
    let (near, far) = (lab.namespace("near"), lab.namespace("far"));
    home.attach_slowly("web", "near", &near);
    let server = addresses(&laptop.attach_slowly("web", "far", &far))[0];
    serve_as(&far, "0.0.0.0:80", "far");
    until_way(home, laptop, "direct 192.168.1.");
    until_way(home, work, "direct 192.0.2.");
    until_way(laptop, work, "direct 192.0.2.");
    until_well(laptop);
    let mut call = Call::to(&near, (server, 80).into()).unwrap();

    outage("the laptop has moved", &near, server, || {
        by_hand(strict, "ip link del port3");
        plug(&hosts[1].0, open, 9);
    });
    until("the connection goes on", || call.goes_on().is_ok());
    until_way(laptop, work, "direct 192.168.1.");

    by_hand(&hosts[0].0, "ip link del nn-wg");
    until("the link is made again", || answers(&near, server, 56));

    daemons[2].kill();
    fs::remove_file(daemons[2].state("wireguard.json")).unwrap();
    daemons[2].start();
    until_slowly("a host without its file is back", || {
        let hosts = cloud.ask(cloud.client.wireguard()).unwrap().hosts;
        let own = daemons[2].ask(daemons[2].client.status()).unwrap().address;
        own.starts_with("24") && hosts.iter().all(|host| host.is_up && host.stage == Stage::On)
    });

    renumber(&lab, 0, 101);
    fs::write(names.path(), "192.0.2.101 cloud.example.org\n").unwrap();
    for daemon in &daemons[..2] {
        until("the name leads to it", || {
            super::site::way(daemon, &cloud.name) == "direct 192.0.2.101:7941"
        });
    }
}

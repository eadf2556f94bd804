//! Direct paths: in one LAN, to a public host, and through two routers. They recover when a laptop moves, when a link or a
//! state file is lost, and when the public host's address changes.
//!
//! The order of the hosts' ids decides who dials first. `NETDB_SEED=0` to `5` chooses one of the six orders.

use std::{
    env, fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use netdb::NetDb;
use netnode_api::wireguard::Stage;
use tempfile::NamedTempFile;

use super::site::{
    Router, behind, found, outage, plug, private_hosts_file, renumber, router, until_path,
    until_well, way,
};
use crate::{
    daemon::{Daemon, addresses, until, until_known, until_slowly},
    lab::{Lab, by_hand},
    ping::answers,
    talk::{Call, serve_as},
};

/// The name by which the other hosts join the public host.
const CLOUD_NAME: &str = "cloud.example.org";

#[test]
fn hosts_establish_and_recover_direct_paths_through_nat() {
    let test = "hosts_establish_and_recover_direct_paths_through_nat";
    let Some(lab) = Lab::new(test, 3) else { return };
    let (strict, open) = (router(&lab, 1, Router::Strict), router(&lab, 2, Router::Open));
    let hosts = [(strict, "home", 2), (strict, "laptop", 3), (open, "work", 4)];
    let hosts = hosts.map(|(router, name, last)| (behind(&lab, router, name, last), name));
    let cloud = Cloud::found(&lab);
    let mut daemons = hosts.each_ref().map(|(at, name)| Daemon::anywhere(at, name));
    cloud.admit_in_order(&mut daemons);
    daemons.iter_mut().for_each(Daemon::start);
    let containers = Containers::attach(&lab, &daemons);
    let [home, laptop, work] = &mut daemons;
    until_path(home, laptop, "direct 192.168.1.");
    until_path(home, work, "direct 192.0.2.");
    until_path(laptop, work, "direct 192.0.2.");
    until_well(laptop);
    assert_eq!(home.ask(home.client.token()).unwrap().address, format!("{CLOUD_NAME}:7117"));
    containers.survive_move(&hosts[1].0, strict, open);
    until_path(laptop, work, "direct 192.168.1.");
    containers.survive_loss_of_link(&hosts[0].0);
    cloud.readmit_without_state(work);
    cloud.change_address(&lab, &daemons[..2]);
}

/// The public host, which founds the cluster and has a host name.
struct Cloud {
    daemon: Daemon,
    token: String,
    hosts_file: NamedTempFile,
}

impl Cloud {
    fn found(lab: &Lab) -> Self {
        let hosts_file = private_hosts_file(&format!("192.0.2.1 {CLOUD_NAME}\n"));
        let (daemon, token) = found(&lab.hosts[0].namespace, "cloud");
        Self { daemon, token, hosts_file }
    }

    /// Joins three hosts, then reassigns their state directories so that their node IDs have the order that
    /// `NETDB_SEED` selects. By default the third host has the highest ID, so both other hosts would dial it first.
    fn admit_in_order(&self, daemons: &mut [Daemon; 3]) {
        let mut states = daemons.each_ref().map(|daemon| {
            daemon.once(&["join", &self.token, &format!("{CLOUD_NAME}:7117")]);
            (NetDb::stored_id(daemon.state_dir()).unwrap(), daemon.state_dir().to_owned())
        });
        states.sort();
        let order: usize = env::var("NETDB_SEED").map_or(0, |seed| seed.parse().unwrap());
        states[..2].rotate_left(order % 2);
        states.rotate_left(order / 2 % 3);
        for (daemon, (_, state)) in daemons.iter_mut().zip(states) {
            daemon.set_state_dir(state);
        }
    }

    /// Restarts a member without its WireGuard state, and checks that the member keeps using WireGuard.
    fn readmit_without_state(&self, member: &mut Daemon) {
        member.kill();
        fs::remove_file(member.state("wireguard.json")).unwrap();
        member.start();
        let hosts = member.ask(member.client.wireguard()).unwrap().hosts;
        let own = hosts.iter().find(|host| host.node.name.as_ref() == Some(&member.name));
        assert_eq!(own.map(|own| own.stage), Some(Stage::On), "{hosts:?}");
        until_path(member, &self.daemon, "direct");
        until_slowly("a host without its file is back", || {
            let hosts = self.daemon.ask(self.daemon.client.wireguard()).unwrap().hosts;
            hosts.iter().all(|host| host.is_up && host.stage == Stage::On)
        });
    }

    /// Changes the public address, and waits until these members have found it by the host name.
    fn change_address(&self, lab: &Lab, members: &[Daemon]) {
        renumber(lab, 0, 101);
        fs::write(&self.hosts_file, format!("192.0.2.101 {CLOUD_NAME}\n")).unwrap();
        for member in members {
            until("the name leads to it", || {
                way(member, &self.daemon.name) == "direct 192.0.2.101:7941"
            });
        }
    }
}

/// A client container on the first host, and a server container on the second.
struct Containers {
    client: PathBuf,
    server: IpAddr,
}

impl Containers {
    fn attach(lab: &Lab, daemons: &[Daemon]) -> Self {
        daemons[0].create("overlay", "web", false);
        until_known(daemons, "web");
        let (client, far) = (lab.namespace("near"), lab.namespace("far"));
        daemons[0].attach_slowly("web", "near", &client);
        let server = addresses(&daemons[1].attach_slowly("web", "far", &far))[0];
        serve_as(&far, "0.0.0.0:80", "far");
        Self { client, server }
    }

    /// Moves the server's host from port 3 of one router to another router. An open connection must survive.
    fn survive_move(&self, laptop: &Path, from: &Path, to: &Path) {
        until("the containers reach each other", || answers(&self.client, self.server, 56));
        let mut call = Call::to(&self.client, (self.server, 80).into()).unwrap();
        outage("the laptop has moved", &self.client, self.server, || {
            by_hand(from, "ip link del port3");
            plug(laptop, to, 9);
        });
        until("the connection goes on", || call.goes_on().is_ok());
    }

    fn survive_loss_of_link(&self, host: &Path) {
        by_hand(host, "ip link del nn-wg");
        until("the link is made again", || answers(&self.client, self.server, 56));
    }
}

//! Direct paths that need no hole punching: in one LAN, and to a public host. They recover when a laptop moves, when a link
//! or a state file is lost, and when the public host's address changes.

use std::{
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
};

use netnode_api::wireguard::Stage;
use nix::mount::{MsFlags, mount};
use tempfile::NamedTempFile;

use super::site::{
    Router, behind, found, join, lab, outage, plug, renumber, router, until_way, until_well, way,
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
fn hosts_in_one_lan_talk_directly_and_recover_from_changes() {
    let test = "hosts_in_one_lan_talk_directly_and_recover_from_changes";
    let Some(lab) = lab(test, 3) else { return };
    let (strict, open) = (router(&lab, 1, Router::Strict), router(&lab, 2, Router::Open));
    let cloud = Cloud::found(&lab);
    let (at_home, at_laptop) = (behind(&lab, strict, "home", 2), behind(&lab, strict, "laptop", 3));
    let mut daemons = [cloud.join(&at_home, "home"), cloud.join(&at_laptop, "laptop")];
    let containers = Containers::attach(&lab, &daemons);
    let [home, laptop] = &mut daemons;
    until_way(home, laptop, "direct 192.168.1.");
    until_well(laptop);
    containers.survive_move(&at_laptop, strict, open);
    containers.survive_loss_of_link(&at_home);
    cloud.readmit_without_state(laptop);
    cloud.change_address(&lab, &daemons[..1]);
}

/// The public host, which founds the cluster and has a host name.
pub(super) struct Cloud {
    daemon: Daemon,
    token: String,
    hosts_file: NamedTempFile,
}

impl Cloud {
    pub(super) fn found(lab: &Lab) -> Self {
        // The test's thread has mounts of its own.
        let hosts_file = NamedTempFile::new().unwrap();
        fs::write(&hosts_file, format!("192.0.2.1 {CLOUD_NAME}\n")).unwrap();
        mount(Some(hosts_file.path()), "/etc/hosts", None::<&str>, MsFlags::MS_BIND, None::<&str>)
            .unwrap();
        let (daemon, token) = found(&lab.hosts[0].namespace, "cloud");
        Self { daemon, token, hosts_file }
    }

    pub(super) fn join(&self, host: &Path, name: &str) -> Daemon {
        join(host, name, &self.token, CLOUD_NAME)
    }

    /// Restarts a member without its WireGuard state, and waits until the member is back.
    pub(super) fn readmit_without_state(&self, member: &mut Daemon) {
        member.kill();
        fs::remove_file(member.state("wireguard.json")).unwrap();
        member.start();
        until_slowly("a host without its file is back", || {
            let hosts = self.daemon.ask(self.daemon.client.wireguard()).unwrap().hosts;
            let own = member.ask(member.client.status()).unwrap().address;
            own.starts_with("24") && hosts.iter().all(|host| host.is_up && host.stage == Stage::On)
        });
    }

    /// Changes the public address, and waits until these members have found it by the host name.
    pub(super) fn change_address(&self, lab: &Lab, members: &[Daemon]) {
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
pub(super) struct Containers {
    client: PathBuf,
    server: IpAddr,
}

impl Containers {
    pub(super) fn attach(lab: &Lab, daemons: &[Daemon]) -> Self {
        daemons[0].create("overlay", "web", false);
        until_known(daemons, "web");
        let (client, far) = (lab.namespace("near"), lab.namespace("far"));
        daemons[0].attach_slowly("web", "near", &client);
        let server = addresses(&daemons[1].attach_slowly("web", "far", &far))[0];
        serve_as(&far, "0.0.0.0:80", "far");
        Self { client, server }
    }

    /// Moves the server's host from port 3 of one router to another router. An open connection must survive.
    pub(super) fn survive_move(&self, laptop: &Path, from: &Path, to: &Path) {
        until("the containers reach each other", || answers(&self.client, self.server, 56));
        let mut call = Call::to(&self.client, (self.server, 80).into()).unwrap();
        outage("the laptop has moved", &self.client, self.server, || {
            by_hand(from, "ip link del port3");
            plug(laptop, to, 9);
        });
        until("the connection goes on", || call.goes_on().is_ok());
    }

    pub(super) fn survive_loss_of_link(&self, host: &Path) {
        by_hand(host, "ip link del nn-wg");
        until("the link is made again", || answers(&self.client, self.server, 56));
    }
}

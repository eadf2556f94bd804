//! Tests `netnode join` on an existing member that can't reach any other member.

use super::site::{found, join, renumber, until_path};
use crate::{
    daemon::until,
    hosts_off::warnings,
    lab::{Lab, by_hand},
};

#[test]
fn rerunning_join_reconnects_a_member_after_the_public_hosts_address_has_changed() {
    let test = "rerunning_join_reconnects_a_member_after_the_public_hosts_address_has_changed";
    let Some(lab) = Lab::new(test, 2) else { return };
    let (mut cloud, token) = found(&lab.hosts[0].namespace, "cloud");
    let mut laptop = join(&lab.hosts[1].namespace, "laptop", &token, "192.0.2.1");
    until_path(&laptop, &cloud, "direct");
    laptop.stop();
    cloud.stop();
    // Both hosts reboot, and keep none of their addresses.
    for host in &lab.hosts {
        by_hand(&host.namespace, "ip link del nn-wg");
        by_hand(&host.namespace, "ip -6 address flush dev eth0 scope global");
    }
    renumber(&lab, 0, 31);
    renumber(&lab, 1, 32);
    cloud.start();
    laptop.start();
    until("it is cut off", || warnings(&laptop).contains("netnode join"));
    laptop.once(&["join", &token, "192.0.2.31:7117"]);
    until_path(&laptop, &cloud, "direct");
}

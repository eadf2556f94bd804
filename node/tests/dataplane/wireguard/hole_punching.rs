//! Direct paths between hosts behind two different NAT routers. An attempt is only made every 40 s, so this is for long runs.

use super::{
    direct::{Cloud, Containers},
    site::{Router, behind, lab, router, until_way, until_well},
};

#[test]
fn hosts_find_direct_ways_through_routers_and_find_them_again() {
    let test = "hosts_find_direct_ways_through_routers_and_find_them_again";
    let Some(lab) = lab(test, 3) else { return };
    let (strict, open) = (router(&lab, 1, Router::Strict), router(&lab, 2, Router::Open));
    let hosts = [(strict, "home", 2), (strict, "laptop", 3), (open, "work", 4)];
    let hosts = hosts.map(|(router, name, last)| (behind(&lab, router, name, last), name));
    let cloud = Cloud::found(&lab);
    let mut daemons = hosts.each_ref().map(|(at, name)| cloud.join(at, name));
    let containers = Containers::attach(&lab, &daemons);
    let [home, laptop, work] = &mut daemons;
    until_way(home, laptop, "direct 192.168.1.");
    until_way(home, work, "direct 192.0.2.");
    until_way(laptop, work, "direct 192.0.2.");
    until_well(laptop);
    containers.survive_move(&hosts[1].0, strict, open);
    until_way(laptop, work, "direct 192.168.1.");
    containers.survive_loss_of_link(&hosts[0].0);
    cloud.readmit_without_state(work);
    cloud.change_address(&lab, &daemons[..2]);
}

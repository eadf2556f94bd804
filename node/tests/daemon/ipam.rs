//! IPAM: usage reports, and the ranges of nodes that leave, are lost or are reinstalled.

use std::collections::BTreeMap;

use netdb_tests::blocking::use_fast_detection;
use netnode_cli::{Io, terminal::Terminal};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::harness::{Host, run_ctl, text, until};

/// The usage of a pool, as a host reports it.
fn space(host: &Host, name: &str) -> Value {
    let usage: Value = serde_json::from_str(&host.ok("ipam usage --json")).unwrap();
    let spaces = usage["spaces"].as_array().unwrap();
    spaces.iter().find(|space| space["space"] == name).unwrap().clone()
}

/// The nodes that hold VNIs.
fn holders(host: &Host) -> Vec<String> {
    let nodes = space(host, "VNI")["nodes"].as_array().unwrap().clone();
    let holders = nodes.iter().filter(|node| node["holds"] != "0");
    holders.map(|node| node["node"]["name"].as_str().unwrap_or("?").to_owned()).collect()
}

pub(crate) fn state(host: &Host, name: &str) -> String {
    let members: Value = serde_json::from_str(&host.ok("members --json")).unwrap();
    let members = members.as_array().unwrap();
    let found = members.iter().find(|member| member["name"] == name);
    found.map_or_else(String::new, |member| member["state"].as_str().unwrap().to_owned())
}

/// Starts a cluster of hosts with these names.
pub(crate) fn cluster(names: &[&str]) -> Vec<Host> {
    let mut hosts = vec![Host::running(names[0])];
    for name in &names[1..] {
        hosts.push(Host::joined(name, &hosts[0]));
    }
    until("all know all", || {
        hosts.iter().all(|host| host.ok("members").matches("\talive\t").count() == names.len())
    });
    hosts
}

/// The number of VNIs that each node holds, by node ID.
fn shares(host: &Host) -> BTreeMap<String, u64> {
    let share = |node: &Value| {
        let id = node["node"]["id"].as_str().unwrap().to_owned();
        (id, node["holds"].as_str().unwrap().parse().unwrap())
    };
    let usage = space(host, "VNI");
    usage["nodes"].as_array().unwrap().iter().map(share).filter(|(_, count)| *count > 0).collect()
}

fn node_id(host: &Host) -> String {
    let status: Value = serde_json::from_str(&host.ok("status --json")).unwrap();
    status["node"].as_str().unwrap().to_owned()
}

#[test]
fn a_new_network_has_free_addresses_even_if_the_creating_host_crashes_and_restarts() {
    let mut host = Host::running("one");
    for round in 1..=10 {
        let subnets = [format!("10.9.{round}.0/29"), format!("fd09:{round}::/125")];
        let [v4, v6] = &subnets;
        host.ok(&format!("network create --subnet {v4} --subnet {v6} web{round}"));
        host.signal(Signal::SIGKILL);
        host.ended();
        host.start(&[]);
        for subnet in &subnets {
            until("its addresses are here", || {
                let usage: Value = serde_json::from_str(&host.ok("ipam usage --json")).unwrap();
                let spaces = usage["spaces"].as_array().unwrap();
                spaces.iter().any(|space| space["space"] == **subnet && space["free"] != "0")
            });
        }
    }
}

#[test]
fn ipam_usage_aggregates_all_nodes() {
    let hosts = cluster(&["one", "two"]);
    hosts[0].ok("network create --subnet 10.9.0.0/29 web");
    until("two has it", || hosts[1].ctl("network inspect web").code == 0);
    // The second host gets the usage by querying the node that owns the address ranges.
    until("its addresses can be given", || space(&hosts[1], "10.9.0.0/29")["free"] == "5");
    let web = space(&hosts[1], "10.9.0.0/29");
    assert_eq!(
        (&web["size"], &web["used"], &web["percent"]),
        (&"5".into(), &"0".into(), &0.into())
    );
    assert_eq!(web["network"], "web");
    let vni = space(&hosts[1], "VNI");
    assert_eq!(vni["used"], "1");
    let pool = space(&hosts[1], "10.0.0.0/8 in /20");
    assert_eq!((&pool["size"], &pool["used"]), (&"4096".into(), &"1".into()));
    let table = hosts[1].ok("ipam usage web --nodes");
    // Sum over all nodes, because the second node may have received some of the addresses by now.
    let held = table.lines().skip(1).map(|line| line.split('\t').nth(4).unwrap().parse::<u8>());
    assert_eq!(held.map(Result::unwrap).sum::<u8>(), 8, "{table}");
    assert!(table.contains("\nweb\t10.9.0.0/29\tone\t0\t"), "{table}");
    assert_eq!(hosts[0].ctl("ipam usage mail").code, 3);
}

#[test]
fn a_leaving_node_transfers_its_allocation_ranges_to_the_remaining_nodes() {
    let mut hosts = cluster(&["one", "two", "three"]);
    hosts[0].ok("network create web");
    let mut one = hosts.remove(0);
    let left: Value = serde_json::from_str(&one.ok("leave --yes --force --json")).unwrap();
    assert!(one.ended().success(), "{}", one.log());
    assert_eq!((&left["ranges_left"], &left["warnings"]), (&0.into(), &Value::Array(vec![])));
    assert!(left["ranges_handed_over"].as_u64().unwrap() >= 4, "{left}");
    until("others hold all of it", || {
        let all = space(&hosts[0], "VNI");
        let holders = holders(&hosts[0]);
        all["ranges"] != 0 && !holders.is_empty() && !holders.contains(&"one".to_owned())
    });
    let log = one.log();
    assert!(!log.contains("timed out transferring"), "{log}");
}

#[test]
fn hosts_that_leave_concurrently_transfer_their_allocation_ranges_to_the_remaining_host() {
    let mut hosts = cluster(&["one", "two", "three", "four"]);
    hosts[0].ok("network create --subnet 10.9.0.0/28 web");
    until("all hold some", || holders(&hosts[0]).len() == 4);
    let mut one = hosts.remove(0);
    std::thread::scope(|scope| {
        for host in &mut hosts {
            scope.spawn(|| {
                let left: Value = serde_json::from_str(&host.ok("leave --yes --json")).unwrap();
                assert_eq!(left["ranges_left"], 0, "{left}");
                assert!(host.ended().success(), "{}", host.log());
            });
        }
    });
    until("one has all", || holders(&one) == ["one"]);
    one.stop();
}

#[test]
fn a_host_whose_only_peer_has_left_can_create_networks_after_a_restart() {
    let mut hosts = cluster(&["one", "two"]);
    let (mut two, mut one) = (hosts.remove(1), hosts.remove(0));
    two.ok("leave --yes");
    assert!(two.ended().success(), "{}", two.log());
    until("two has left", || state(&one, "two") == "left");
    let doctor = one.ctl("doctor");
    assert!(!doctor.out.contains("cut-off"), "{doctor:?}");
    one.stop();
    one.start(&[]);
    one.ok("network create web");
    assert_eq!(one.ok("members").lines().count(), 2);
}

#[test]
fn last_node_leaves_without_warnings() {
    leave_without_warnings(Host::running("one"));
}

#[test]
fn a_node_without_privileges_leaves_without_warnings() {
    let mut host = Host::bare("one");
    host.init();
    if nix::unistd::geteuid().is_root() {
        host.set_launcher(&["setpriv", "--bounding-set=-all", "--inh-caps=-all"]);
    }
    host.start(&[]);
    leave_without_warnings(host);
}

fn leave_without_warnings(mut host: Host) {
    let left = host.ctl("leave --yes");
    assert_eq!((left.code, &*left.err), (0, ""));
    assert!(host.ended().success());
}

#[test]
fn ranges_of_a_lost_host_are_taken_over_by_live_nodes() {
    use_fast_detection();
    let mut hosts = cluster(&["one", "two", "three"]);
    hosts[0].ok("network create web");
    until("two has the network", || hosts[1].ctl("network inspect web").code == 0);
    let refused = hosts[1].ctl("ipam reclaim --yes one");
    assert_eq!(refused.code, 5, "{refused:?}");
    assert!(refused.err.contains("host one: the host is alive"), "{}", refused.err);
    for host in [0, 2] {
        hosts[host].signal(Signal::SIGKILL);
        hosts[host].ended();
    }
    until("both are down", || {
        state(&hosts[1], "one") == "failed" && state(&hosts[1], "three") == "failed"
    });
    until("it is logged by name", || hosts[1].log().contains("host is down name=\"three\""));
    let refused = hosts[1].ctl("ipam reclaim --yes one");
    assert!(refused.err.contains("other hosts are also unreachable: three"), "{}", refused.err);
    hosts[2].start(&[]);
    until("three is back", || state(&hosts[1], "three") == "alive");
    // Without a terminal, the command needs --yes.
    let unasked = hosts[1].ctl("ipam reclaim one");
    assert_eq!(unasked.code, 2, "{unasked:?}");
    assert!(unasked.err.contains("--yes"), "{}", unasked.err);
    // On a terminal, the command states its assumptions and asks for confirmation.
    let (mut out, mut err) = (Vec::new(), Vec::new());
    let terminal = Terminal { interactive: true, ..Terminal::default() };
    let mut io = Io { out: &mut out, err: &mut err, input: &mut "n\n".as_bytes(), terminal };
    assert_eq!(run_ctl(&hosts[1].socket(), "ipam reclaim one", &mut io), 1);
    let asked = text(&err);
    for part in ["Is one permanently down?", "VNI\tone", "[y/N]", "no changes were made"] {
        assert!(asked.contains(part), "{part} in {asked}");
    }
    assert!(holders(&hosts[1]).contains(&"one".to_owned()));
    let done = hosts[1].ctl("ipam reclaim --yes one");
    assert_eq!(done.code, 0, "{done:?}");
    assert!(
        done.err.contains("waiting until all remaining hosts")
            && done.err.ends_with("have been reclaimed\n")
    );
    assert!(done.out.contains("-\tVNI\tone\t") && done.out.contains("web\t10.0.16.0/20\tone\t"));
    assert!(!holders(&hosts[1]).contains(&"one".to_owned()));
    until("all take it for gone", || (1..3).all(|host| state(&hosts[host], "one") == "left"));
    // A node that was declared permanently lost must not delay the takeover of another failed node's ranges.
    hosts[2].signal(Signal::SIGKILL);
    hosts[2].ended();
    until("three is down", || state(&hosts[1], "three") == "failed");
    let done = hosts[1].ctl("ipam reclaim --yes three");
    assert_eq!(done.code, 0, "{done:?}");
    hosts[2].start(&[]);
    until("three is back", || state(&hosts[1], "three") == "alive");
    // If the node does return, it is an ordinary member without ranges, and requests a share.
    hosts[0].start(&[]);
    until("all know all", || {
        hosts.iter().all(|host| host.ok("members").matches("\talive\t").count() == 3)
    });
    until("it has seen what is not its own any more", || {
        // The returning node may already have received a new share of the VNIs, so allow it up to half of them.
        let all = shares(&hosts[0]);
        let own = all.get(&node_id(&hosts[0])).copied().unwrap_or(0);
        all == shares(&hosts[1]) && own <= all.values().sum::<u64>().div_ceil(2)
    });
    // Once the node has returned, its "lost" mark is removed. If it goes down again, it must be shown as failed.
    until("it is not called lost any more", || {
        !hosts[1].ok("table dump --network _cluster").lines().any(|row| row.contains("\tlost\t"))
    });
    hosts[0].signal(Signal::SIGKILL);
    hosts[0].ended();
    until("it is down", || state(&hosts[1], "one") == "failed");
}

#[test]
fn ipam_reclaim_can_declare_a_node_lost_even_if_it_owns_no_address_ranges() {
    use_fast_detection();
    let mut hosts = cluster(&["one", "two"]);
    hosts[1].signal(Signal::SIGKILL);
    hosts[1].ended();
    until("it is down", || state(&hosts[0], "two") == "failed");
    let done = hosts[0].ctl("ipam reclaim --yes two");
    assert_eq!(done.code, 0, "{done:?}");
    until("it is gone", || state(&hosts[0], "two") == "left");
    hosts[0].signal(Signal::SIGKILL);
    hosts[0].ended();
    hosts[0].start(&[]);
    // The restarted host must learn from its stored state that the other node was declared lost.
    until("that is known after a start as well", || {
        state(&hosts[0], "one") == "alive" && !hosts[0].ok("members").contains("failed")
    });
}

#[test]
fn status_warns_when_most_hosts_have_failed_and_one_ipam_reclaim_removes_them_all() {
    use_fast_detection();
    let mut hosts = cluster(&["one", "two", "three", "four", "five"]);
    until("all speak the last version", || hosts[0].ctl("upgrade finish").code == 0);
    hosts[0].stop();
    // Set a short expiry time, because `status` only reports immediately that a host is in the minority if the host can
    // expire within an hour.
    hosts[0].start(&["--max-members", "5", "--give-up-after", "1h"]);
    until("it is back", || {
        state(&hosts[0], "five") == "alive" && state(&hosts[1], "one") == "alive"
    });
    hosts[2..].iter().for_each(|host| host.signal(Signal::SIGKILL));
    let status = || format!("{:?}", hosts[0].ctl("status"));
    until("three are missed", || {
        let seen = ["two", "three", "four", "five"].map(|name| state(&hosts[0], name));
        seen == ["alive", "failed", "failed", "failed"] && status().contains("reclaim HOST")
    });
    until("they are given up", || hosts[0].ctl("ipam reclaim --failed --yes").code == 0);
    until("it is no minority", || {
        let status = status();
        !status.contains("minority") && !status.contains("reclaim HOST")
    });
    let six = Host::joined("six", &hosts[0]);
    until("a new host has their place", || state(&hosts[0], "six") == "alive");
    until("it gets numbers", || six.ctl("network create web").code == 0);
}

#[test]
fn doctor_reports_a_dead_host_as_down_even_if_another_host_uses_its_address() {
    use_fast_detection();
    let mut hosts = cluster(&["one", "two"]);
    let status: Value = serde_json::from_str(&hosts[1].ok("status --json")).unwrap();
    let mut three = Host::joined("three", &hosts[0]);
    three.stop();
    hosts[1].signal(Signal::SIGKILL);
    hosts[1].ended();
    three.start(&["--listen", status["address"].as_str().unwrap()]);
    until("three has its place", || {
        ["two", "three"].map(|name| state(&hosts[0], name)) == ["failed", "alive"]
    });
    let told = hosts[0].ctl("doctor").out;
    let note = "note down: host two cannot be reached, and another host now uses the same address";
    assert!(told.contains(note), "{told}");
}

#[test]
fn a_reinstalled_host_reclaims_the_allocation_ranges_of_its_previous_installation() {
    use_fast_detection();
    let mut hosts = cluster(&["one", "two"]);
    // Wait until both hosts own VNIs. Otherwise, host `two` could request its share before or after the takeover, and
    // change the expected counts.
    until("both hold some", || hosts.iter().all(|host| holders(host).len() == 2));
    let old = node_id(&hosts[0]);
    let held = shares(&hosts[1])[&old];
    hosts[0].signal(Signal::SIGKILL);
    hosts[0].ended();
    until("it is down", || state(&hosts[1], "one") == "failed");
    let mut reinstalled = Host::bare("one");
    let line = hosts[1].ok("join");
    let mut words: Vec<&str> = line.split_whitespace().skip(1).collect();
    words.extend(["--replace", "one"]);
    let joined = reinstalled.netnode(&words);
    assert_eq!(joined.code, Some(0), "{joined:?}");
    reinstalled.start(&[]);
    let new = node_id(&reinstalled);
    until("it holds what its old node held", || {
        let all = shares(&reinstalled);
        !all.contains_key(&old) && all.get(&new).is_some_and(|count| *count >= held)
    });
    until("it is over", || !reinstalled.path("state").join("replaces").exists());
    assert!(
        reinstalled.log().contains("finished taking over the address ranges"),
        "{}",
        reinstalled.log()
    );
    until("its old node is gone", || {
        [&reinstalled, &hosts[1]].iter().all(|host| {
            let members: Value = serde_json::from_str(&host.ok("members --json")).unwrap();
            let all = members.as_array().unwrap().iter();
            all.filter(|member| member["state"] == "left").count() == 1
        })
    });
}

#[test]
fn subnet_pool_is_fixed_at_cluster_creation() {
    let mut one = Host::bare("one");
    let wrong = one.netnode(&["init", "--subnet-pool", "10.0.0.0/8"]);
    let told = wrong.stderr;
    assert_eq!(wrong.code, Some(2), "{told}");
    assert!(told.contains("--subnet-pool") && told.contains("for example 10.0.0.0/8/20"), "{told}");
    let made = one.netnode(&["init", "--subnet-pool", "172.20.0.0/14/24"]);
    assert_eq!(made.code, Some(0), "{made:?}");
    // Changing the subnet pool after the cluster was created has no effect, and causes a warning.
    one.start(&["--subnet-pool", "10.0.0.0/8/20"]);
    let told = "ignoring subnet_pool = 10.0.0.0/8/20: this setting was fixed at 172.20.0.0/14/24";
    assert!(one.log().contains(told), "{}", one.log());
    let two = Host::joined("two", &one);
    assert_eq!(space(&one, "172.20.0.0/14 in /24")["size"], "1024");
    until("two has heard", || two.ok("ipam usage").contains("172.20.0.0/14 in /24"));
    until("two is given one", || two.ctl("network create web").code == 0);
    assert!(two.ok("network inspect web").contains("subnet       172.2"));
}

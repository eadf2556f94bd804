//! The packet filter: what it accepts, what it blocks, and that it is restored.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use netdb_tests::skips;
use netnode_kernel::Kernel;
use netnode_plan::{
    cow_map::CowMap,
    host::{
        desired::Desired,
        firewall::{Backs, Bind, Bridge, Egress, Front, HostFirewall, Protocol},
        links::{Kind, Link, Mark, Netns, Port, Route, Setting},
    },
    records::{EndpointId, NetworkId},
};

use crate::{
    lab::{Host, Lab, UNDERLAY_MTU, by_hand, inside, link, settle_one},
    ping::answers,
    reconciler::SteppedReconciler,
    silence::{is_blocked, is_refused, is_silent},
    talk::{ask, ask_udp, serve},
};

/// Two bridges on the first host, an endpoint behind each, and a second host outside.
struct Site {
    lab: Lab,
    /// Endpoint n has the addresses `10.n.0.2` and `fdn::2`.
    boxes: [PathBuf; 2],
    wanted: Desired,
}

impl Site {
    /// Prints a message and returns `None` if namespaces are unavailable.
    fn new(test: &str) -> Option<Self> {
        let mut lab = Lab::new(test, 2)?;
        if Command::new("nft").arg("--version").output().is_err() {
            skips::left_out(test, "nft is not installed");
            return None;
        }
        let boxes = ["one", "two"].map(|name| lab.namespace(name));
        inside(&lab.hosts[0].namespace, || {
            for setting in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
                fs::write(format!("/proc/sys/net/{setting}"), "1").unwrap();
            }
        });
        let mut wanted = Desired::default();
        let mut firewall = HostFirewall::default();
        for (number, sandbox) in (1..).zip(&boxes) {
            plug(&mut wanted, number, sandbox);
            let subnets = [format!("10.{number}.0.0/24"), format!("fd0{number}::/64")];
            let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
            let bridge = Bridge { subnets, egress: Egress::Masqueraded };
            firewall.bridges.insert(link(&format!("br{number}")), bridge);
            serve(sandbox, "[::]:80");
        }
        wanted.add_host_firewall(firewall);
        serve(&lab.hosts[1].namespace, "[::]:80");
        settle_one(&mut lab.hosts[0].kernel, &wanted);
        Some(Self { lab, boxes, wanted })
    }

    fn host(&self) -> &Path {
        &self.lab.hosts[0].namespace
    }

    fn outside(&self) -> &Path {
        &self.lab.hosts[1].namespace
    }

    fn firewall(&mut self) -> &mut HostFirewall {
        self.wanted.firewalls.host_mut().unwrap()
    }

    fn publish(&mut self, bind: &Bind, port: u16, number: u8) {
        let back = Backs {
            v4: vec![format!("10.{number}.0.2:80").parse().unwrap()],
            v6: vec![format!("[fd0{number}::2]:80").parse().unwrap()],
            hash_seed: None,
        };
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let front = Front { bind: bind.clone(), protocol, port, count: 1 };
            self.firewall().published.insert(front, back.clone());
        }
    }

    fn settle(&mut self) -> usize {
        settle_one(&mut self.lab.hosts[0].kernel, &self.wanted).steps
    }

    fn rules(&self) -> String {
        shown(self.host(), "ruleset")
    }

    fn nft(&self, rule: &str) {
        by_hand(self.host(), &format!("nft {rule}"));
    }
}

/// A bridge of the host, and an endpoint behind it.
pub(crate) fn plug(wanted: &mut Desired, number: u8, sandbox: &Path) {
    let network = NetworkId([number; 16]);
    let (name, place) = (format!("br{number}"), Netns::Sandbox(sandbox.to_str().unwrap().into()));
    let mut bridge = Link::new(Mark::network(network), Kind::Bridge, UNDERLAY_MTU)
        .with(Setting::RouteLocalnet, 1);
    bridge.addresses = addresses(number, 1);
    let mark = Mark::endpoint(network, EndpointId([number; 16]));
    let kind = Kind::Veth { peer_at: place.clone(), peer: link("eth0") };
    let mut port = Link::new(mark, kind, UNDERLAY_MTU);
    port.port_of = Some((link(&name), Port { hairpin: true, ..Port::LEARNING }));
    let mut end = Link::new(mark, Kind::VethEnd, UNDERLAY_MTU);
    end.addresses = addresses(number, 2);
    // The kernel gives an IPv6 route without a metric the metric 1024.
    for (to, via, metric) in
        [("0.0.0.0/0", format!("10.{number}.0.1"), 0), ("::/0", format!("fd0{number}::1"), 1024)]
    {
        let (to, via) = (to.parse().unwrap(), Some(via.parse().unwrap()));
        end.routes.insert(Route { to, via, metric });
    }
    let links = [(link(&name), bridge), (link(&format!("port{number}")), port)];
    wanted.links.update(Netns::Host, |there| there.extend(links));
    wanted.links.insert(place, [(link("eth0"), end)].into());
}

fn addresses(number: u8, last: u8) -> std::collections::BTreeSet<ipnet::IpNet> {
    [format!("10.{number}.0.{last}/24"), format!("fd0{number}::{last}/64")]
        .iter()
        .map(|text| text.parse().unwrap())
        .collect()
}

#[test]
fn outbound_traffic_is_masqueraded_and_inbound_traffic_is_blocked() {
    let Some(mut site) =
        Site::new("outbound_traffic_is_masqueraded_and_inbound_traffic_is_blocked")
    else {
        return;
    };
    let outside = site.outside().to_owned();
    // Hosts outside have no route back to the subnets, so packets are masqueraded.
    assert_eq!(ask(&site.boxes[0], "192.0.2.2:80"), Some("::ffff:192.0.2.1".into()));
    assert_eq!(ask(&site.boxes[0], "[2001:db8::2]:80"), Some("2001:db8::1".into()));
    // The host and the endpoints can reach each other.
    assert!(answers(site.host(), "10.1.0.2".parse().unwrap(), 8));
    assert!(answers(&site.boxes[0], "10.1.0.1".parse().unwrap(), 8));
    // Endpoints on other bridges can't reach these endpoints, nor can an outside host that has a route to them.
    by_hand(&outside, "ip route add 10.1.0.0/24 via 192.0.2.1");
    by_hand(&outside, "ip route add fd01::/64 via 2001:db8::1");
    for from in [&site.boxes[1], &outside] {
        assert!(is_silent(from, "10.1.0.2".parse().unwrap()));
        assert!(is_silent(from, "fd01::2".parse().unwrap()));
        assert!(is_blocked(from, "10.1.0.2:80"));
    }
    // An internal network has no egress, but still reaches the host.
    site.firewall().bridges.get_mut(&link("br1")).unwrap().egress = Egress::Closed;
    site.settle();
    assert!(
        is_blocked(&site.boxes[0], "192.0.2.2:80")
            && is_blocked(&site.boxes[0], "[2001:db8::2]:80")
    );
    assert!(answers(&site.boxes[0], "10.1.0.1".parse().unwrap(), 8));
    assert!(ask(&site.boxes[1], "192.0.2.2:80").is_some());
}

#[test]
fn published_ports_forward_to_endpoints() {
    let Some(mut site) = Site::new("published_ports_forward_to_endpoints") else { return };
    site.publish(&Bind::Any, 8080, 1);
    site.publish(&Bind::Address("192.0.2.1".parse().unwrap()), 8081, 1);
    site.publish(&Bind::Address("127.0.0.1".parse().unwrap()), 8082, 1);
    site.publish(&Bind::Link(link("eth0")), 8083, 2);
    assert_eq!(site.settle(), 2, "one transaction, and a look at what goes on already");
    let outside = site.outside();
    for (to, from) in [
        ("192.0.2.1:8080", "::ffff:192.0.2.2"),
        ("[2001:db8::1]:8080", "2001:db8::2"),
        ("192.0.2.1:8081", "::ffff:192.0.2.2"),
        ("192.0.2.1:8083", "::ffff:192.0.2.2"),
        ("[2001:db8::1]:8083", "2001:db8::2"),
    ] {
        // Endpoints see the client's address.
        assert_eq!(ask(outside, to).as_deref(), Some(from), "{to}");
        assert_eq!(ask_udp(outside, to).as_deref(), Some(from), "{to}");
    }
    assert!(is_refused(outside, "[2001:db8::1]:8081"), "bound to another address");
    assert!(is_refused(outside, "192.0.2.1:8082"), "bound to another address");
    assert!(is_refused(&site.boxes[0], "192.0.2.1:8083"), "bound to a link");
    // The published ports must also be reachable from the host itself and from the endpoints of both bridges, including
    // the publishing endpoint.
    for to in ["192.0.2.1:8080", "127.0.0.1:8080", "127.0.0.1:8082", "[2001:db8::1]:8080"] {
        assert!(ask(site.host(), to).is_some(), "{to}");
    }
    for from in &site.boxes {
        for to in ["192.0.2.1:8080", "[2001:db8::1]:8080"] {
            assert!(ask(from, to).is_some() && ask_udp(from, to).is_some(), "{from:?} to {to}");
        }
    }
    // Simulate a LAN neighbour that routes packets for 127.0.0.1 to the host, to try to reach ports that are published
    // only on loopback.
    let outside = site.outside().to_owned();
    by_hand(&outside, "ip address del 127.0.0.1/8 dev lo");
    by_hand(&outside, "ip route add 127.0.0.1 via 192.0.2.1");
    inside(&outside, || {
        fs::write("/proc/sys/net/ipv4/conf/eth0/route_localnet", "1").unwrap();
    });
    assert!(is_blocked(&outside, "127.0.0.1:8082"));
    site.nft("flush chain inet netnode guard");
    assert!(ask(&outside, "127.0.0.1:8082").is_some(), "but for the guard, it would be open");
    site.firewall().published.clear();
    site.settle();
    assert!(is_refused(site.outside(), "192.0.2.1:8080"));
}

#[test]
fn external_changes_to_netnodes_firewall_are_repaired_and_other_programs_rules_are_kept() {
    let test =
        "external_changes_to_netnodes_firewall_are_repaired_and_other_programs_rules_are_kept";
    let Some(mut site) = Site::new(test) else { return };
    site.nft("add table ip netnode");
    site.nft("add table inet theirs");
    site.publish(&Bind::Any, 8080, 1);
    site.settle();
    assert_eq!(site.settle(), 0, "a second look finds nothing to do");
    let ours = shown(site.host(), "table inet netnode");
    for part in [
        "hook forward priority filter + 5; policy accept",
        "ip saddr 10.1.0.0/24 oifname != \"br1\" masquerade",
        "tcp . 8080 . none : 10.1.0.2 . 80",
        "fib daddr type local jump publish",
    ] {
        assert!(ours.contains(part), "{part} is not in\n{ours}");
    }
    for harm in [
        "flush ruleset",
        "delete table inet netnode",
        "flush chain inet netnode forward",
        "flush map inet netnode ports-v4-slots",
        "insert rule inet netnode forward accept",
        "add rule inet netnode forward counter",
        "add chain inet netnode forward { policy drop; }",
        "add chain inet netnode more",
        "add element inet netnode bridges { eth0 }",
        "add table inet netnode { flags dormant; }",
    ] {
        site.nft(harm);
        assert!(site.settle() > 0, "{harm}");
        assert_eq!(site.settle(), 0, "{harm}");
        assert_eq!(shown(site.host(), "table inet netnode"), ours, "{harm}");
        assert!(ask(site.outside(), "192.0.2.1:8080").is_some());
    }
    // An administrator's own rules come first, and stay whatever else changes.
    site.nft("add rule inet netnode user meta l4proto tcp ct original proto-dst 8080 drop");
    assert_eq!(site.settle(), 0);
    assert!(is_blocked(site.outside(), "192.0.2.1:8080"));
    for change in [
        "add rule inet netnode user ip saddr { 203.0.113.1, 203.0.113.9 } drop",
        "add set inet netnode banned { type ipv4_addr ; flags interval ; elements = { 203.0.113.0/24 } ; } ; \
         add chain inet netnode more ; add rule inet netnode more ip saddr @banned drop ; \
         add rule inet netnode user tcp dport vmap { 22 : goto more, 23 : drop }",
        "add set inet netnode floods { type ipv4_addr ; flags dynamic, timeout ; timeout 1m ; } ; \
         insert rule inet netnode user update @floods { ip saddr limit rate over 100/second } drop",
    ] {
        site.nft(change);
        assert_eq!(site.settle(), 0, "{change}");
    }
    site.nft("add rule inet netnode forward ip saddr { 203.0.113.1, 203.0.113.9 } drop");
    assert!(site.settle() > 0);
    assert!(is_blocked(site.outside(), "192.0.2.1:8080"));
    site.nft("flush chain inet netnode user");
    site.settle();
    assert_eq!(shown(site.host(), "table inet netnode"), ours);
    assert!(ask(site.outside(), "192.0.2.1:8080").is_some());
    site.nft("add table inet theirs");
    site.nft("add table ip netnode");
    let theirs = "table inet theirs {\n}\ntable ip netnode {\n}\n";
    // With an empty desired state, all of netnode's rules are removed, and only the other program's tables remain.
    site.wanted.firewalls.insert(Netns::Host, HostFirewall::default().into());
    site.wanted.links = CowMap::new();
    site.settle();
    assert_eq!(site.rules(), theirs);
}

/// Returns the output of `nft list`. For a single table, sorts its chains and sets, because `nft` prints them in the
/// order of their creation.
fn shown(host: &Path, what: &str) -> String {
    let text = by_hand(host, &format!("nft list {what}"));
    let parts = text.split_once("{\n").and_then(|(name, rest)| {
        let mut parts: Vec<&str> = rest.strip_suffix("\n}\n")?.split("\n\n").collect();
        parts.sort_unstable();
        Some(format!("{name}{{\n{}\n}}\n", parts.join("\n\n")))
    });
    parts.filter(|_| text.contains("\n\n")).unwrap_or(text)
}

#[test]
fn flushed_ruleset_is_restored_immediately() {
    let Some(mut site) = Site::new("flushed_ruleset_is_restored_immediately") else { return };
    site.publish(&Bind::Any, 8080, 1);
    site.settle();
    let before = site.rules();
    let Host { kernel, namespace: host, .. } = site.lab.hosts.remove(0);
    let reconciler = SteppedReconciler::start(kernel, site.wanted.clone());
    assert_eq!(reconciler.next_comparison(), Some(0));
    for harm in ["flush ruleset", "delete table inet netnode", "flush chain inet netnode forward"] {
        by_hand(&host, &format!("nft {harm}"));
        assert!(reconciler.next_comparison().is_some_and(|steps| steps > 0), "{harm}");
        assert_eq!(shown(&host, "ruleset"), before);
    }
    // Neither netnode's own nftables changes nor another program's unrelated changes may trigger a further
    // reconciliation.
    by_hand(&host, "nft add table inet theirs");
    assert_eq!(reconciler.next_comparison(), None);
    reconciler.stop();
}

#[test]
fn an_nftables_update_fails_after_a_concurrent_change_and_is_planned_again() {
    let Some(mut site) =
        Site::new("an_nftables_update_fails_after_a_concurrent_change_and_is_planned_again")
    else {
        return;
    };
    site.publish(&Bind::Any, 8080, 1);
    let seen = site.lab.hosts[0].kernel.firewall(&Netns::Host).unwrap();
    let seen = [(Netns::Host, seen)].into();
    let links = [(Netns::Host, BTreeMap::new())].into();
    let actions =
        netnode_plan::host::reconcile::plan_filters(&site.wanted.firewalls, &seen, &links);
    site.nft("add table inet theirs");
    let failures = site.lab.hosts[0].kernel.act(&actions);
    assert_eq!(failures.len(), 1, "{failures:?}");
    assert!(!site.rules().contains("8080"));
    site.settle();
    assert!(site.rules().contains("8080"));
}

//! Encrypted overlays: traffic is encrypted, clear text is refused, and the keys outlive a netnode. The lane `vm` has
//! a kernel with IPsec for it.

use std::{net::IpAddr, path::Path};

use netdb_tests::skips;
use netnode_api::{endpoints::Endpoint, networks::CreateNetwork};
use netnode_kernel::has_ipsec;
use netnode_plan::records::Family;

use crate::{
    attacks::{HIGH, LOW},
    daemon::{Daemon, addresses, members, members_over, until, until_known, use_clear_text},
    frames::Forgery,
    lab::{Lab, by_hand},
    ping::{HEADERS_V4, answers, assert_no_loss_during},
    silence::is_silent,
};

/// The MTU of an encrypted overlay over an underlay with 1,500 bytes, by IPv4 and by IPv6.
const MTU: usize = 1416;
const MTU_OVER_V6: usize = 1396;

pub(crate) fn create(daemons: &[Daemon], name: &str, encrypted: bool) {
    let wanted = CreateNetwork {
        name: name.into(),
        driver: "overlay".into(),
        options: encrypted.then(|| ("encrypted".into(), String::new())).into_iter().collect(),
        ..CreateNetwork::default()
    };
    daemons[0].ask(daemons[0].client.create_network(&wanted)).unwrap();
    until_known(daemons, name);
}

/// The packets that a host's rule has counted; the rule is found by its comment.
fn counted(host: &Path, comment: &str) -> u64 {
    let rules = by_hand(host, "nft list table ip counts");
    let line = rules.lines().find(|line| line.contains(comment)).unwrap();
    let packets = line.split("packets ").nth(1).and_then(|rest| rest.split(' ').next());
    packets.unwrap().parse().unwrap()
}

/// Counts packets from the first host, as they arrive on the wire.
fn count_arrivals(host: &Path) {
    let rules = [
        "add table ip counts",
        "add chain ip counts wire { type filter hook prerouting priority -400; }",
        "add rule ip counts wire ip saddr != 192.0.2.1 return",
        // Don't count the test packets that the host injects to check its own firewall, because they never crossed the
        // wire.
        "add rule ip counts wire udp sport >= 61440 return",
        "add rule ip counts wire ip protocol esp counter comment \"sealed\"",
        "add rule ip counts wire udp dport 4789-4790 meta ipsec missing counter comment \"clear\"",
    ];
    for rule in rules {
        by_hand(host, &format!("nft {rule}"));
    }
}

/// Sends unencrypted pings to an endpoint from a host outside the cluster, using the correct VNI and addresses but no
/// IPsec keys. Returns the number of pings that arrive.
fn intrude(daemon: &Daemon, lab: &Lab, network: &str, port: u16, to: (&Path, &Endpoint)) -> u64 {
    let vni = daemon.ask(daemon.client.network(network)).unwrap().network.options["vni"].clone();
    let (intruder, (sandbox, endpoint)) = (&lab.hosts[2].namespace, to);
    let IpAddr::V4(address) = addresses(endpoint)[0] else { panic!("IPv4 comes first") };
    let [a, b, c, _] = address.octets();
    for command in [
        format!("ip link add {network} type vxlan id {vni} remote 192.0.2.2 dstport {port}"),
        format!("ip link set {network} up"),
        format!("ip address add {a}.{b}.{c}.250/20 dev {network}"),
        format!("ip neighbour add {address} lladdr {} dev {network}", endpoint.mac),
    ] {
        by_hand(intruder, &command);
    }
    for rule in [
        "add table ip counts",
        "add chain ip counts in { type filter hook prerouting priority 0; }",
        "add rule ip counts in icmp type echo-request counter comment \"asked\"",
    ] {
        by_hand(sandbox, &format!("nft {rule}"));
    }
    let before = counted(sandbox, "asked");
    assert!(is_silent(intruder, address.into()));
    by_hand(intruder, &format!("ip link delete {network}"));
    counted(sandbox, "asked") - before
}

#[test]
fn encrypted_overlays_send_and_accept_no_clear_text() {
    use_clear_text();
    let test = "encrypted_overlays_send_and_accept_no_clear_text";
    let Some(lab) = Lab::new(test, 3) else { return };
    let mut daemons = members(&lab, 2);
    create(&daemons, "secret", true);
    let [here, there, open] = ["here", "there", "open"].map(|name| lab.namespace(name));
    if !has_ipsec(Family::V4).unwrap() {
        let refused = daemons[0].publish("secret", "here", &here, &[]).unwrap_err();
        let told = "the network is encrypted, but this host's kernel does not support IPsec";
        assert!(refused.to_string().contains(told), "{refused}");
        return skips::left_to_vm(test, "this kernel has no IPsec");
    }
    create(&daemons, "plain", false);
    count_arrivals(&lab.hosts[1].namespace);
    let endpoint = daemons[0].attach_slowly("secret", "here", &here);
    let other = daemons[1].attach_slowly("secret", "there", &there);
    let to = addresses(&other)[0];
    assert!(answers(&here, to, MTU - HEADERS_V4));
    assert!(counted(&lab.hosts[1].namespace, "sealed") > 0);
    assert_eq!(intrude(&daemons[0], &lab, "secret", 4790, (&there, &other)), 0);
    let plain = daemons[1].attach_slowly("plain", "open", &open);
    assert_eq!(intrude(&daemons[0], &lab, "plain", 4789, (&open, &plain)), 0);
    assert_no_loss_during(&here, to, |_| {
        daemons[0].kill();
        daemons[0].start();
        daemons[0].until_ready(&endpoint);
    });
    // Flush this host's IPsec state, as a reboot would. The other host's keys become useless, so both must agree on new
    // keys.
    by_hand(&lab.hosts[0].namespace, "ip xfrm policy flush");
    by_hand(&lab.hosts[0].namespace, "ip xfrm state flush");
    until("new keys were agreed on", || answers(&here, to, 56));
    assert_eq!(counted(&lab.hosts[1].namespace, "clear"), 0);
    let keys = || by_hand(&lab.hosts[1].namespace, "ip xfrm state").matches("src 192").count();
    // The old keys are removed once the new ones are in use.
    until("each direction has one left", || answers(&here, to, 56) && keys() == 2);
    // Add a default-drop firewall that has no rule for IPsec.
    let host = &lab.hosts[1].namespace;
    by_hand(host, "nft add table inet fw");
    by_hand(
        host,
        "nft add chain inet fw input { type filter hook input priority 0 ; policy drop ; }",
    );
    by_hand(host, "nft add rule inet fw input meta l4proto { tcp, udp } th dport 7117 accept");
    until("the endpoint says so", || {
        let all = daemons[1].ask(daemons[1].client.endpoints()).unwrap();
        let mut degraded = all.iter().flat_map(|endpoint| &endpoint.degraded);
        degraded.any(|why| why.contains("(IP protocol 50) is blocked by inet fw/input"))
    });
    by_hand(host, "nft delete table inet fw");
    for (daemon, name) in daemons.iter().zip(["here", "there"]) {
        daemon.ask(daemon.client.detach_endpoint("secret", name)).unwrap();
    }
    let policies = || by_hand(&lab.hosts[0].namespace, "ip xfrm policy");
    until("nothing is left to protect", || policies().trim().is_empty());
}

#[test]
fn unprivileged_users_cannot_inject_frames_into_an_encrypted_overlay() {
    use_clear_text();
    let test = "unprivileged_users_cannot_inject_frames_into_an_encrypted_overlay";
    let Some(lab) = Lab::new(test, 2) else { return };
    if !has_ipsec(Family::V4).unwrap() {
        return skips::left_to_vm(test, "this kernel has no IPsec");
    }
    let mut daemons = members(&lab, 2);
    create(&daemons, "secret", true);
    let [here, there] = ["here", "there"].map(|name| lab.namespace(name));
    daemons[0].attach_slowly("secret", "here", &here);
    let victim = daemons[1].attach_slowly("secret", "there", &there);
    assert!(answers(&here, addresses(&victim)[0], 56));
    let host = &lab.hosts[0].namespace;
    let forgery = Forgery::new((&daemons[0], host), "secret", 4790, (&there, &victim));
    assert!(forgery.arrives(host, LOW), "root of a host can send it");
    assert!(!forgery.arrives(host, HIGH), "a user");
    assert!(![LOW, HIGH].iter().any(|port| forgery.arrives(&here, *port)), "a container");
    // The IPsec policies also hold without the daemon and its packet filter.
    daemons[0].kill();
    by_hand(host, "nft flush ruleset");
    assert!(forgery.arrives(host, LOW) && !forgery.arrives(host, HIGH), "without a packet filter");
}

/// Docker accepted clear text (CVE-2023-28840), also on overlays with a single endpoint (CVE-2023-28842).
#[test]
fn an_encrypted_overlay_with_one_endpoint_accepts_no_clear_text_either() {
    use_clear_text();
    let test = "an_encrypted_overlay_with_one_endpoint_accepts_no_clear_text_either";
    let Some(lab) = Lab::new(test, 3) else { return };
    if !has_ipsec(Family::V4).unwrap() {
        return skips::left_to_vm(test, "this kernel has no IPsec");
    }
    let daemons = members(&lab, 2);
    create(&daemons, "secret", true);
    let [here, there] = ["here", "there"].map(|name| lab.namespace(name));
    let only = daemons[1].attach_slowly("secret", "there", &there);
    for port in [4789, 4790] {
        assert_eq!(intrude(&daemons[1], &lab, "secret", port, (&there, &only)), 0, "alone, {port}");
    }
    daemons[0].attach_slowly("secret", "here", &here);
    assert!(answers(&here, addresses(&only)[0], 56));
    for port in [4789, 4790] {
        assert_eq!(intrude(&daemons[1], &lab, "secret", port, (&there, &only)), 0, "{port}");
    }
}

/// Docker sent clear text if the kernel lacked a module for its rules (CVE-2023-28841).
#[test]
fn no_cleartext_is_sent_when_keys_rules_or_policies_are_missing() {
    use_clear_text();
    let test = "no_cleartext_is_sent_when_keys_rules_or_policies_are_missing";
    let Some(lab) = Lab::new(test, 2) else { return };
    if !has_ipsec(Family::V4).unwrap() {
        return skips::left_to_vm(test, "this kernel has no IPsec");
    }
    let mut daemons = members(&lab, 2);
    create(&daemons, "secret", true);
    count_arrivals(&lab.hosts[1].namespace);
    let [here, there] = ["here", "there"].map(|name| lab.namespace(name));
    daemons[0].attach_slowly("secret", "here", &here);
    let other = daemons[1].attach_slowly("secret", "there", &there);
    let to = addresses(&other)[0];
    assert!(answers(&here, to, 56));
    // Kill the daemon, so that it can't repair the damage.
    daemons[0].kill();
    for missing in ["ip xfrm state flush", "nft flush ruleset"] {
        by_hand(&lab.hosts[0].namespace, missing);
        assert!(is_silent(&here, to), "{missing}");
    }
    daemons[0].start();
    let rules = || by_hand(&lab.hosts[0].namespace, "nft list ruleset");
    until("all of it is there again", || answers(&here, to, 56) && rules().contains("clear-out"));
    daemons[0].kill();
    by_hand(&lab.hosts[0].namespace, "ip xfrm policy flush");
    assert!(is_silent(&here, to), "the packet filter alone");
    assert_eq!(counted(&lab.hosts[1].namespace, "clear"), 0);
}

#[test]
fn encryption_works_over_an_ipv6_underlay() {
    use_clear_text();
    let test = "encryption_works_over_an_ipv6_underlay";
    let Some(lab) = Lab::new(test, 2) else { return };
    if !has_ipsec(Family::V6).unwrap() {
        return skips::left_to_vm(test, "this kernel has no IPsec");
    }
    let daemons = members_over(&lab, 2, true);
    create(&daemons, "secret", true);
    let [here, there] = ["here", "there"].map(|name| lab.namespace(name));
    daemons[0].attach_slowly("secret", "here", &here);
    let other = daemons[1].attach_slowly("secret", "there", &there);
    assert!(answers(&here, addresses(&other)[0], MTU_OVER_V6 - HEADERS_V4));
    let states = by_hand(&lab.hosts[1].namespace, "ip -s xfrm state");
    assert!(states.contains("src 2001:db8::1 dst 2001:db8::2"), "{states}");
}

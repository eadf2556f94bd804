//! Tests of the detection of paths that bypass policy rules. `tests/tests/engines/policy_exposure.rs` compares `reach`
//! with real connections.

use alloc::vec;

use netdb_gossip_core::identity::Name;

use super::*;
use crate::records::{Driver, NetworkOptions, NetworkRecord, StoredRule};

const SHOP: NetworkId = NetworkId([1; 16]);
const BACK: NetworkId = NetworkId([2; 16]);

/// A catalog with the networks `shop` and `back`, and with these stored ingress rules on `shop`.
fn catalog(rules: &[(&str, &str)]) -> Catalog {
    let record = |name| NetworkRecord {
        name: Name::new(name).unwrap(),
        driver: Driver::Overlay,
        subnets: Vec::new(),
        options: NetworkOptions::default(),
        created_us: 0,
    };
    let mut catalog = Catalog::new([(SHOP, record("shop")), (BACK, record("back"))], []);
    for (subject, rule) in rules {
        let (subject, rule) = (subject.to_string(), rule.to_string());
        let direction = Direction::Ingress;
        catalog.handle_rule(StoredRule { network: SHOP, subject, direction, rule }, true);
    }
    catalog
}

fn overlay(network: (NetworkId, &Catalog), allow: Option<&str>, egress: Option<&str>) -> Overlay {
    let [allow, egress] = [allow, egress].map(|it| it.map(Into::into));
    let labels = PolicyLabels { allow, egress, ..PolicyLabels::default() };
    let identity = Identity::new(&Name::new("db").unwrap(), None, Some(&labels));
    Overlay::new(network, "db".into(), identity, &labels).unwrap()
}

fn db(allow: Option<&str>, ports: &str) -> Container {
    Container {
        overlays: vec![overlay((SHOP, &catalog(&[])), allow, None)],
        published: ports.split_whitespace().map(|it| it.parse().unwrap()).collect(),
        ..Container::default()
    }
}

fn kinds(containers: &[Container]) -> Vec<&'static str> {
    gaps(containers).iter().map(|it| it.kind).collect()
}

#[test]
fn a_published_port_is_reported_as_a_policy_bypass_only_if_it_defeats_an_ingress_rule() {
    for (allow, ports, expected) in [
        ("web:5432", "5432:5432", Some("published-port")),
        ("web", "15432:5432/udp", Some("published-port")),
        ("none", "80:80", Some("published-port")),
        ("web:5005", "5000-5010:5000-5010", Some("published-port")),
        ("nas.lan:80", "80:80", Some("published-port")),
        ("192.168.1.0/24:8080", "8080:80", Some("host-port")),
        ("192.168.1.0/24:9001", "9001:9000", Some("host-port")),
        ("192.168.1.0/24:9000", "9001:9000", None),
        ("192.168.1.0/24:81", "81:80 8081:81", None),
        ("web:5432, any:5432", "5432:5432", None),
        ("web:5432", "127.0.0.1:5432:5432 [::1]:5432:5432", None),
        ("web:5432", "5432:5432/udp", None),
        ("prometheus:2019", "80:80 443:443", None),
        ("web:5432, 1o.0.0.0/8", "5432:5432", None),
    ] {
        assert_eq!(kinds(&[db(Some(allow), ports)]), expected.as_slice(), "{allow}: {ports}");
    }
    let text = &gaps(&[db(Some("192.168.1.0/24:8080"), "8080:80")])[0].text;
    assert!(text.ends_with("write `192.168.1.0/24:80`"), "{text}");
}

#[test]
fn a_public_proxy_on_an_isolated_network_is_not_reported_as_a_policy_bypass() {
    let overlays = vec![overlay((SHOP, &catalog(&[("any", "none")])), None, None)];
    assert_eq!(kinds(&[Container { overlays, ..db(None, "80:80") }]), [""; 0]);
}

#[test]
fn a_server_restricted_on_one_overlay_is_reported_as_exposed_on_its_other_overlay() {
    let catalog = catalog(&[("db", "web:5432")]);
    let [mut shop, back] = [SHOP, BACK].map(|id| overlay((id, &catalog), None, None));
    // On every network after its first, a Compose service is named with that network as a suffix, so `db` is `db.shop`
    // here.
    shop.subject = "db.shop".into();
    let overlays = vec![shop, back];
    let [Gap { text, .. }] = &gaps(&[Container { overlays, ..Container::default() }])[..] else {
        panic!("expected one gap");
    };
    assert!(text.contains("`netdbctl policy allow back none db`"), "{text}");
}

#[test]
fn a_docker_network_that_bypasses_policies_is_reported_separately_for_ingress_and_egress() {
    let (host, anywhere) = (Some(Exit::Host), Some(Exit::Anywhere));
    for (allow, egress, exit, expected) in [
        (Some("web"), Some("none"), anywhere, &[Direction::Ingress, Direction::Egress][..]),
        (Some("web"), Some("none"), None, &[Direction::Ingress]),
        (None, Some("host"), anywhere, &[Direction::Egress]),
        (None, Some("host:22"), host, &[Direction::Egress]),
        (None, Some("host"), host, &[]),
        (Some("any"), Some("any"), anywhere, &[]),
        (None, None, anywhere, &[]),
    ] {
        let container = Container {
            overlays: vec![overlay((SHOP, &catalog(&[])), allow, egress)],
            other_networks: vec![OtherNetwork { name: "bridge".into(), exit }],
            ..Container::default()
        };
        let found: Vec<_> = gaps(&[container]).iter().map(|it| it.direction).collect();
        assert_eq!(found, expected, "{allow:?} {egress:?} {exit:?}");
    }
}

#[test]
fn a_port_published_via_a_docker_bridge_is_reported_as_bypassing_a_source_address_rule() {
    let mut container = db(Some("192.168.1.0/24:80"), "8080:80");
    container.docker_ports.push("8081:80".parse().unwrap());
    assert_eq!(kinds(&[container.clone()]), [""; 0]);
    container
        .other_networks
        .push(OtherNetwork { name: "bridge".into(), exit: Some(Exit::Anywhere) });
    let found = gaps(&[container]);
    assert!(matches!(&found[..], [_, it] if it.text.contains("as 8081:80/tcp")), "{found:?}");
}

#[test]
fn replicas_with_different_policy_rules_are_reported_unless_only_the_spelling_differs() {
    let on = |host: &str, allow| Container { host: host.into(), ..db(allow, "") };
    assert_eq!(kinds(&[on("a", Some("web:80,api")), on("b", Some("API web:80/tcp"))]), [""; 0]);
    let found = gaps(&[on("a", Some("web:80")), on("b", None)]);
    assert!(matches!(&found[..], [it] if it.text.contains("on b have no netnode.allow")));
    assert_eq!(kinds(&[on("a", Some("web:80")), on("b", Some("web"))]), ["replicas-differ"; 2]);
}

#[test]
fn a_policy_rule_that_restricts_only_one_replica_of_a_service_is_reported() {
    let catalog = catalog(&[("db-1.a", "none")]);
    let replica = |name: &str| {
        let identity = Identity([Group::Name(name.into())].into());
        let overlay =
            Overlay::new((SHOP, &catalog), "shop_db".into(), identity, &PolicyLabels::default());
        Container { overlays: overlay.into_iter().collect(), ..Container::default() }
    };
    let found = gaps(&["db-1.a", "db-1.b"].map(replica));
    assert!(
        matches!(&found[..], [it] if it.text.ends_with("the command for shop_db")),
        "{found:?}"
    );
}

#[test]
fn a_rule_with_a_space_instead_of_a_colon_before_its_port_is_reported() {
    let check = |list| {
        detached_port(Direction::Ingress, &entries(list).map(Into::into).collect::<Vec<_>>())
    };
    assert!(check("proxy:80, web 5432").unwrap().ends_with("Write \"web:5432\""));
    assert_eq!([check("web api"), check("web:80 5432"), check("5432")], [None, None, None]);
}

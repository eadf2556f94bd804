//! Tests of the detection of gaps in policy rules.

use alloc::vec;

use netdb_gossip_core::identity::Name;

use super::*;
use crate::{
    access::Group,
    records::{Driver, NetworkOptions, NetworkRecord, StoredRule},
};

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
fn a_rule_that_names_only_the_hosts_side_of_a_published_port_is_a_mistake() {
    for (allow, ports, is_mistake) in [
        ("192.168.1.0/24:8080", "8080:80", true),
        ("any:9005", "9000-9010:5000-5010", true),
        ("192.168.1.0/24:9000", "9001:9000", false),
        ("192.168.1.0/24:81", "81:80 8081:81", false),
        ("prometheus:8080, any:80", "8080:80", false),
        ("web:5432", "5432:5432", false),
        ("web:8080", "8080:80/udp 127.0.0.1:8080:80", false),
    ] {
        let container = db(Some(allow), ports);
        let mistake = label_mistake(&container.overlays[0].labels, &container.published);
        assert_eq!(mistake.is_some(), is_mistake, "{allow}: {ports}");
        assert_eq!(kinds(&[container]), is_mistake.then_some("host-port").as_slice());
    }
    let text = &gaps(&[db(Some("192.168.1.0/24:8080"), "8080:80")])[0].text;
    assert!(text.ends_with("write `192.168.1.0/24:80`"), "{text}");
}

#[test]
fn a_published_port_is_closed_by_own_rules_and_by_network_wide_rules_that_name_it() {
    for (allow, for_all, expected) in [
        (Some("web"), "none", &[80, 9100][..]),
        (Some("any:80"), "none", &[9100]),
        (Some("192.0.2.0/24"), "none", &[]),
        (None, "none", &[]),
        (None, "monitor:9100", &[9100]),
        (None, "monitor", &[80, 9100]),
    ] {
        let overlays = vec![overlay((SHOP, &catalog(&[("any", for_all)])), allow, None)];
        let container = Container { overlays, ..db(None, "80:80 9100:9100 127.0.0.1:81:81") };
        let closed: Vec<_> = container.closed_ports().iter().map(|it| it.to).collect();
        assert_eq!(closed, expected, "{allow:?} {for_all}");
        assert_eq!(kinds(&[container]), [""; 0]);
    }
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
            other_networks: vec![OtherNetwork { name: "bridge".into(), exit, is_projects: false }],
            ..Container::default()
        };
        let found: Vec<_> = gaps(&[container]).iter().map(|it| it.direction).collect();
        assert_eq!(found, expected, "{allow:?} {egress:?} {exit:?}");
    }
}

#[test]
fn the_rule_project_admits_only_a_bridge_of_the_containers_own_project() {
    for (allow, is_projects, is_gap) in
        [("project", true, false), ("project", false, true), ("project:80, any:80", true, true)]
    {
        let other_networks = vec![OtherNetwork { name: "default".into(), exit: None, is_projects }];
        let found = kinds(&[Container { other_networks, ..db(Some(allow), "") }]);
        assert_eq!(found, is_gap.then_some("other-network").as_slice(), "{allow}");
    }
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

//! Tests of the rule syntax and of the decisions.

use alloc::string::ToString;

use proptest::prelude::*;

use super::*;
use crate::records::StoredRule;

const NETWORK: NetworkId = NetworkId([1; 16]);
const HTTP: Option<(Protocol, u16)> = Some((Protocol::Tcp, 80));

fn workload(
    service: &str,
    allow: Option<&str>,
    egress: Option<&str>,
    catalog: &Catalog,
) -> Workload {
    let labels = PolicyLabels {
        project: service.split_once('_').map(|(project, _)| project.into()),
        services: [service.into()].into(),
        allow: allow.map(Into::into),
        egress: egress.map(Into::into),
        is_pending: false,
    };
    let identity = Identity::new(&Name::new("container").unwrap(), None, Some(&labels));
    Workload::new(identity, Some(&labels), NETWORK, catalog)
}

#[test]
fn ingress_rules_match_services_projects_and_addresses() {
    let (catalog, address) = (Catalog::default(), "10.0.0.9".parse().unwrap());
    // Each case gives the ingress rules, and whether they allow each of three clients: `shop_web`, `blog_web` and an
    // external client of a published port.
    for (rules, expected) in [
        ("", [false, false, false]),
        ("Web:80", [true, false, false]),
        ("web:80/udp web:81-90", [false, false, false]),
        ("blog_web", [false, true, false]),
        ("project", [true, false, false]),
        ("10.0.0.0/24:80", [true, true, true]),
        ("web, 192.0.2.0/24:80", [true, false, false]),
        ("192.0.2.0/24:22", [false, false, false]),
        ("192.0.2.0/24, any:80", [true, true, true]),
        ("web, 192.0.2.l:80", [true, false, false]),
        ("lan:80", [false, false, false]),
    ] {
        let db = workload("shop_db", Some(rules), None, &catalog);
        let [shop, blog] =
            ["shop_web", "blog_web"].map(|it| workload(it, None, None, &catalog).identity);
        let all = [
            Connection::Peer(&shop, address),
            Connection::Peer(&blog, address),
            Connection::Published(address),
        ];
        assert_eq!(all.map(|it| db.allows(it, HTTP)), expected, "{rules}");
    }
}

#[test]
fn host_lan_and_internet_egress_rules_match_disjoint_addresses() {
    let host = ["192.0.2.1/24".parse().unwrap()];
    let all = ["192.0.2.1", "192.0.2.9", "fd00::1", "203.0.113.1", "169.254.1.1"];
    for (rules, expected) in [
        ("none", 0..0),
        ("interent", 0..0),
        ("host", 0..1),
        ("lan", 1..3),
        ("internet:80", 3..4),
        ("any", 0..5),
    ] {
        let job = workload("job", None, Some(rules), &Catalog::default());
        for (index, to) in all.iter().map(|it| it.parse().unwrap()).enumerate() {
            let connection =
                Connection::Outbound { to, zone: Zone::of(to, &host, &[]), name: None };
            assert_eq!(job.allows(connection, HTTP), expected.contains(&index), "{rules}: {to}");
        }
    }
}

#[test]
fn dns_lookups_are_limited_to_domains_allowed_by_labels_or_stored_egress_rules() {
    let mut catalog = Catalog::default();
    for (subject, rule) in [("job", "*.example.org:443"), ("job2", "internet")] {
        let rule = StoredRule {
            network: NETWORK,
            subject: subject.into(),
            direction: Direction::Egress,
            rule: rule.into(),
        };
        catalog.handle_rule(StoredRule::from_key(&rule.key()).unwrap(), true);
    }
    let job = workload("job", None, Some("example.com"), &catalog);
    assert!(job.may_resolve("A.b.example.org.") && job.may_resolve("example.com"));
    for name in ["example.org", "badexample.org", "www.example.com"] {
        assert!(!job.may_resolve(name), "{name}");
    }
    assert_eq!(workload("web", None, None, &catalog).egress, None);
}

proptest! {
    #[test]
    fn egress_rules_round_trip_through_printing_and_parsing(
        text in r"(lan|\*\.a\.b|\[?fd00::1(/8)?\]?|10\.1\.1\.1(/9)?|\PC{0,4})(:[0-9]{1,5}(-[0-9]{1,5})?(/udp)?)?"
    ) {
        if let Ok(rule) = text.parse::<Rule<Target>>() {
            prop_assert_eq!(rule.to_string().parse(), Ok(rule));
        }
    }
}

//! Tests of deriving policy labels from tracked connections.

use proptest::prelude::*;

use super::*;
use crate::access::{Rules, entries};

const NETWORK: NetworkId = NetworkId([1; 16]);
const HTTPS: Option<(Protocol, u16)> = Some((Protocol::Tcp, 443));

fn classify(from: &str, to: &str, is_picked_up: bool) -> Option<String> {
    let sandbox = Sandbox {
        overlays: [("10.0.0.2".parse().unwrap(), NETWORK)].into(),
        gateway: Vec::new(),
        docker_gateway: ["172.18.0.1/16".parse().unwrap()].into(),
        resolvers: ["192.168.1.1:53".parse().unwrap()].into(),
        listening: [50_000].into(),
    };
    let [from, to]: [SocketAddr; 2] = [from, to].map(|it| it.parse().unwrap());
    let (protocol, back) = (Protocol::Tcp.number(), from.ip());
    let flow = Flow { protocol, from: back, front: to, to, back, is_answered: true };
    let (peer, port) =
        sandbox.classify(Tracked { flow, source_port: from.port(), is_picked_up })?;
    Some(match peer {
        Peer::Client(_, address) => format!("from {}", Rule::on(address, port)),
        Peer::Destination(address) => format!("to {}", Rule::on(address, port)),
    })
}

#[test]
fn policy_learning_records_only_connections_that_policy_rules_would_filter() {
    for (from, to, expected) in [
        ("10.0.0.3:900", "10.0.0.2:50000", Some("from 10.0.0.3:50000")),
        ("172.18.0.2:40000", "203.0.113.1:443", Some("to 203.0.113.1:443")),
        ("172.18.0.2:40000", "172.18.0.1:22", Some("to 172.18.0.1:22")),
        // An outgoing connection within the network is recorded on the server's host, and not here.
        ("10.0.0.2:40000", "10.0.0.3:80", None),
        ("10.0.0.2:40000", "10.0.0.2:80", None),
        ("127.0.0.1:40000", "127.0.0.11:53", None),
        ("172.18.0.2:40000", "192.168.1.1:53", None),
        // Neither an external client of a published port nor a probe from netnode is recorded.
        ("203.0.113.1:40000", "172.18.0.2:80", None),
        ("10.0.0.3:64000", "10.0.0.2:80", None),
    ] {
        assert_eq!(classify(from, to, false).as_deref(), expected, "{from} to {to}");
    }
}

#[test]
fn direction_of_a_connection_tracked_mid_stream_is_inferred_from_the_listening_port() {
    for (client, server, expected) in [
        ("10.0.0.3:900", "10.0.0.2:50000", Some("from 10.0.0.3:50000")),
        ("172.18.0.2:900", "203.0.113.1:443", Some("to 203.0.113.1:443")),
        ("10.0.0.2:40000", "10.0.0.3:5432", None),
    ] {
        for (from, to) in [(client, server), (server, client)] {
            assert_eq!(classify(from, to, true).as_deref(), expected, "{from} to {to}");
        }
    }
}

#[test]
fn suggested_rule_adds_the_compose_project_to_cross_project_or_reserved_client_names() {
    let of =
        |project: &str, name: &str| Subject { project: Some(project.into()), name: name.into() };
    for (client, expected) in [
        (of("shop", "Web"), "web"),
        (of("blog", "web"), "blog_web"),
        (of("shop", "any"), "shop_any"),
        (of("shop", "none"), "shop_none"),
    ] {
        assert_eq!(client.name_for(&of("shop", "db")).unwrap(), expected);
    }
    assert_eq!(Subject { project: None, name: "project".into() }.name_for(&of("a", "b")), None);
}

#[test]
fn suggested_rules_cover_observed_connections_and_notes_list_what_to_check() {
    let address = "203.0.113.1".parse().unwrap();
    let mut facts = BTreeSet::from([Fact::Running]);
    assert_eq!(Labels::new(&facts).egress.unwrap(), NONE);
    facts.extend([Fact::inbound("web", HTTPS), Fact::inbound("monitor", None)]);
    facts.extend(Fact::outbound((address, Zone::Internet), &["API.example.org"], HTTPS));
    facts.extend(Fact::outbound((address, Zone::Host), &[], HTTPS));
    facts.extend(["api.example.org", "cdn.example.org"].into_iter().filter_map(Fact::resolved));
    facts.extend([Fact::Published("any:80".into()), Fact::Allow("web\" }".into())]);
    let Labels { allow, egress, notes } = Labels::new(&facts);
    assert_eq!([allow, egress.unwrap()], ["any:80, web:443", "api.example.org:443, host:443"]);
    let expected =
        ["port 80 is published", "pings, from monitor", "resolved cdn.example.org without"];
    assert!(
        notes.len() == 3 && notes.iter().zip(expected).all(|(it, part)| it.contains(part)),
        "{notes:?}"
    );
    facts.insert(Fact::LeadsOut("bridge".into()));
    assert_eq!(Labels::new(&facts).egress, None);
}

#[test]
fn policy_suggestion_prefers_domains_to_ips_and_never_allows_a_client_by_its_ip() {
    let to = ("203.0.113.1".parse().unwrap(), Zone::Internet);
    let mut facts: BTreeSet<_> = Fact::outbound(to, &[], HTTPS).into_iter().collect();
    facts.insert(Fact::Stranger("10.0.0.9:443".into()));
    let Labels { allow, egress, notes } = Labels::new(&facts);
    assert_eq!((&*allow, egress.as_deref(), notes.len()), (NONE, Some("203.0.113.1:443"), 2));
    facts.extend(Fact::outbound(to, &["example.org"], HTTPS));
    facts.insert(Fact::inbound("job", HTTPS));
    let Labels { allow, egress, notes } = Labels::new(&facts);
    assert_eq!((&*allow, egress.as_deref(), notes.len()), ("job:443", Some("example.org:443"), 0));
}

proptest! {
    #[test]
    fn crafted_dns_name_cannot_widen_a_suggested_egress_rule(
        name in r"(any|internet|none|\*|a|example|org|1|::|/0|[.,: \n\x22\\]|\PC){1,6}"
    ) {
        let address = "203.0.113.1".parse().unwrap();
        let facts = Fact::outbound((address, Zone::Internet), &[&name], HTTPS);
        let label = Labels::new(&facts.into_iter().collect()).egress.unwrap();
        prop_assert_eq!(entries(&label).count(), 1);
        let rule = Rules::<Target>::parse([&*label]).unwrap().valid.pop_first().unwrap();
        prop_assert_eq!(rule.ports, Rule::on((), HTTPS).ports);
        let is_exact = match rule.peer {
            Target::Block(block) => block == IpNet::from(address),
            Target::Domain(_) => !label.contains('*'),
            _ => false,
        };
        prop_assert!(is_exact, "{}", label);
    }
}

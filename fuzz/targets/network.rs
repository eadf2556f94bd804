//! Fuzzes the decoders of network, endpoint and service records, and of the messages that nodes exchange about them.
//! Every decoded value must be valid, and must survive another round of encoding and decoding.
#![no_main]
#![allow(clippy::expect_used)]

use std::fmt::Debug;

use libfuzzer_sys::fuzz_target;
use netdb_core::view::OwnerState;
use netdb_fuzz::seeds;
use netdb_gossip_core::identity::{Name, NodeId};
use netnode_plan::{
    host::ipsec::{Answer, Question},
    numbers::{
        ring::{Ask, Reply, Report, Row, State, key, parse_key},
        spaces::SpaceId,
        usage,
    },
    records::{
        self, AliasesRecord, Backend, Driver, EndpointId, EndpointRecord, Mac, MeshRecord,
        NetworkId, NetworkOptions, NetworkRecord, Parent, PeerRecord, Pool, Protocol, PublishMode,
        PublishedPort, Record, RoutesRecord, ServiceMode, ServiceRecord, Subnet,
    },
    tables::backends::{self, Serving},
};

fuzz_target!(init: seeds::plant(seeds), |input: &[u8]| {
    stable::<NetworkRecord>(input);
    stable::<EndpointRecord>(input);
    stable::<AliasesRecord>(input);
    stable::<PeerRecord>(input);
    stable::<ServiceRecord>(input);
    stable::<RoutesRecord>(input);
    stable::<MeshRecord>(input);
    stable::<Pool>(input);
    numbers(input);
    if let Ok((_, all)) = backends::answered(input) {
        // A list of backends is truncated to fit its message, so the decoded list must be a prefix of the original.
        let (whole, told) = backends::answered(&backends::answer(&all)).expect("an answer");
        assert!(all.starts_with(&told) && whole == (told.len() == all.len()));
    }
    if let Ok(question) = Question::decode(input) {
        assert_eq!(Question::decode(&question.encode()), Ok(question));
    }
    if let Ok(answer) = Answer::decode(input) {
        assert_eq!(Answer::decode(&answer.encode()), Ok(answer));
    }
    if let Ok(text) = std::str::from_utf8(input) {
        // Also fuzz the parsers of options that users type, such as the parent interface and the MAC address.
        if let Ok(parent) = Parent::new(text) {
            assert_eq!(parent.name.as_str(), text);
        }
        if let Ok(mac) = text.parse::<Mac>() {
            assert_eq!(mac.to_string().parse(), Ok(mac));
        }
    }
});

/// Round-trips the formats of the number allocator: its range rows, requests, replies and usage reports.
fn numbers(input: &[u8]) {
    if let Ok(row) = Row::decode(input) {
        assert_eq!(Row::decode(&row.encode()), Ok(row));
    }
    if let Some((space, start)) = parse_key(input) {
        assert_eq!(key(space, start), input);
    }
    if let Ok(ask) = Ask::decode(input) {
        assert_eq!(Ask::decode(&ask.encode()), Ok(ask));
    }
    if let Ok(reply) = Reply::decode(input) {
        assert_eq!(Reply::decode(&reply.encode()), Ok(reply));
    }
    if let Ok(spaces) = usage::asked(input) {
        assert_eq!(usage::asked(&usage::question(&spaces)), Ok(spaces));
    }
    if let Ok(reports) = usage::answered(input) {
        assert_eq!(usage::answered(&usage::answer(&reports)), Ok(reports));
    }
}

fn stable<T: Record + PartialEq + Debug>(bytes: &[u8]) {
    let Ok(record) = records::decode::<T>(bytes) else { return };
    assert!(record.check().is_ok());
    assert_eq!(records::decode::<T>(&records::encode(&record)).as_ref(), Ok(&record));
}

fn seeds() -> Vec<Vec<u8>> {
    let name = |text| Name::new(text).expect("a name");
    let subnet = |text: &str| Subnet::of(text.parse().expect("a subnet"));
    let mut network = NetworkRecord {
        name: name("web"),
        driver: Driver::Overlay,
        subnets: vec![subnet("10.0.0.0/24"), subnet("fd00::/64")],
        options: NetworkOptions { mtu: Some(1450), vni: Some(4096), ..NetworkOptions::default() },
        created_us: 1_700_000_000_000_000,
    };
    let overlay = records::encode(&network);
    network.driver = Driver::Macvlan;
    network.options.vni = None;
    network.options.parent = Parent::new("eth0.41").ok();
    network.subnets.truncate(1);
    for subnet in &mut network.subnets {
        subnet.gateway = "10.0.0.1".parse().ok();
        subnet.range = "10.0.0.128/25".parse().ok();
        subnet.aux.extend("10.0.0.2".parse().ok().map(|address| (name("nas"), address)));
    }
    let tunnels = vec!["192.0.2.1".parse().expect("an address")];
    let endpoint = EndpointRecord {
        network: NetworkId([1; 16]),
        name: name("api-1"),
        aliases: vec![name("api")],
        addresses: vec!["10.0.0.3/24".parse().expect("an address")],
        mac: Mac::random([7; 6]),
        netns: "box".into(),
        tunnels: tunnels.clone(),
        moves: 1,
        mtu: 1450,
        backend: Some(Backend { weight: 7, ..Backend::new(name("api"), name("api.1")) }),
    };
    let alias = "api.example.net".to_owned().try_into().expect("an alias");
    let (id, node) = (EndpointId([2; 16]), NodeId([3; 16]));
    let serving = Serving::new(id, node, OwnerState::Alive, endpoint.clone()).expect("a backend");
    let pool: Pool = "10.0.0.0/8/20".parse().expect("a pool");
    let routes = ["10.1.0.0/16", "10.2.0.0/24"].map(|route| route.parse().expect("a route"));
    vec![
        overlay,
        records::encode(&network),
        records::encode(&endpoint),
        records::encode(&AliasesRecord { parts: 2, aliases: vec![alias] }),
        records::encode(&PeerRecord { tunnels, mtu: 1450 }),
        records::encode(&service(ServiceMode::Vip, PublishMode::Ingress)),
        records::encode(&service(ServiceMode::DnsRr, PublishMode::Host)),
        records::encode(&RoutesRecord::new(routes, &[pool])),
        records::encode(&pool),
        backends::answer(&[serving.clone(), serving]),
        Question { from: [192, 0, 2, 1].into(), uses: Some(300), knows: vec![400] }.encode(),
        Answer::of_random([7; 4], [7; 20]).encode(),
        records::encode(&MeshRecord { v4: 1, v6: 0 }),
        Row { end: 256, version: 3, holder: node, state: State::Promised(node), free_bits: 7 }
            .encode(),
        key(b"vni", 4096),
        Ask::Share { least: 1, most: 128 }.encode(),
        Reply::Confirmed { start: 128, version: 4 }.encode(),
        usage::question(&[SpaceId::Subnet(NetworkId([1; 16]), 0)]),
        usage::answer(&[Some(Report { used: 3, free: 9 }), None]),
        b"eth0.41".to_vec(),
        b"02:00:5e:10:00:ff".to_vec(),
    ]
}

fn service(mode: ServiceMode, publish: PublishMode) -> ServiceRecord {
    let vips = ["10.0.0.9", "fd00::9"].map(|vip| vip.parse().expect("an address"));
    let port = PublishedPort {
        protocol: Protocol::Udp,
        published: 8080,
        target: 80,
        mode: publish,
        bind: "192.0.2.1".parse().ok(),
        count: 1,
    };
    ServiceRecord {
        vips: if mode == ServiceMode::Vip { vips.to_vec() } else { vec![] },
        ports: vec![port],
        labels: [("tier".into(), "front".into())].into(),
        created_us: 1_700_000_000_000_000,
        ..ServiceRecord::new(Name::new("web").expect("a name"), NetworkId([1; 16]), mode)
    }
}

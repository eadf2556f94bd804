//! Round-trip tests for the encoder and decoder, which need no kernel.

use std::collections::BTreeMap;

use netnode_plan::{
    host::{
        firewall::{
            Backs, Bandwidth, Bind, Bridge, Edit, Egress, Elements, Field, Firewall, Front,
            HostFirewall, Layer, Limited, Mesh, Protocol, SandboxFirewall, Set, Table,
        },
        lb::{Balance, Spread},
        links::{Mark, SeenLink},
    },
    records::{Mac, NetworkId},
};

use super::{
    MAX_READ_ATTEMPTS, body, decode, encode, family,
    numbers::{INET, NETDEV},
    read_elements,
};
use crate::linux::attributes::AttributeReader;

fn firewall() -> Firewall {
    let name = |text: &str| text.parse().unwrap();
    let subnets = ["10.1.0.0/24".parse().unwrap(), "fd01::/64".parse().unwrap()].into();
    let bridge = Bridge { subnets, egress: Egress::Masqueraded };
    let to = Backs {
        v4: vec!["10.1.0.2:80".parse().unwrap()],
        v6: vec!["[fd01::2]:80".parse().unwrap()],
        hash_seed: None,
    };
    let binds =
        [Bind::Any, Bind::Link(name("eth0")), Bind::Address("2001:db8::1".parse().unwrap())];
    let hashed = Backs { v4: to.v4.repeat(2), v6: to.v6.repeat(2), hash_seed: Some(1) };
    let ports = [(53, 1, &to), (54, 1, &hashed), (80, 10, &to), (80, 20, &hashed)];
    let with = |bind: Bind| {
        ports.map(|(port, count, to)| {
            (Front { bind: bind.clone(), protocol: Protocol::Udp, port, count }, to.clone())
        })
    };
    let published = binds.into_iter().flat_map(with).collect();
    let tunnels = [4789].into();
    let mut balance = Balance::default();
    for (vip, to) in [("10.1.0.9", "10.1.0.2"), ("fd01::9", "fd01::2")] {
        let weights = [(to.parse().unwrap(), 1)].into();
        balance.put(vip.parse().unwrap(), Some(Spread::new(&[], &weights, BTreeMap::new())));
    }
    balance.put("10.1.0.8".parse().unwrap(), Some(Spread::default()));
    let balances = [(NetworkId([1; 16]), balance)].into();
    let nodes = [(Mac([2, 0, 0, 0, 0, 1]), 1)].into();
    let hosts = [("192.0.2.1", "10.1.0.1"), ("2001:db8::1", "fd01::1")];
    let hosts = hosts.map(|(host, node)| (host.parse().unwrap(), node.parse().unwrap())).into();
    let mesh = Some(Mesh {
        link: name("mesh0"),
        addresses: ["10.255.0.1".parse().unwrap(), "fd00::1".parse().unwrap()].into(),
        nodes,
        hosts,
        masquerades: true,
    });
    let bridges = [(name("br1"), bridge)].into();
    let sealed = [4790].into();
    let others = ["192.0.2.2", "2001:db8::2"].map(|host| host.parse().unwrap());
    let frames = [(4096, others.into())].into();
    let others = HostFirewall {
        vxlan_port: Some(4789),
        wireguard: Some([(Protocol::Udp, 4789)].into()),
        ..HostFirewall::default()
    };
    let bandwidth = Bandwidth { ingress_bps: Some(8000), egress_bps: Some(8000) };
    let limits = [(name("mesh0"), Limited { bandwidth, links: vec![name("mesh0")] })].into();
    let sandbox = SandboxFirewall { balances, limits, ..SandboxFirewall::default() };
    HostFirewall { sandbox, bridges, published, tunnels, frames, sealed, mesh, ..others }.into()
}

#[test]
fn rules_chains_and_sets_round_trip_through_netlink() {
    let mark = Some(Mark::UNFINISHED);
    let links = [("mesh0".parse().unwrap(), SeenLink { mark, ..SeenLink::default() })].into();
    let tables = firewall().tables(&links);
    assert_eq!(tables.len(), 2);
    for (layer, table) in tables {
        is_read_as_written(layer, table);
    }
}

fn is_read_as_written(layer: Layer, table: Table) {
    for (name, chain) in table.chains {
        let edit = Edit::AddChain(name.clone(), chain.base.clone());
        let messages = encode::edit(layer, &edit);
        let read = body(&messages[0].body).and_then(|read| decode::chain(family(layer), read));
        assert_eq!(read, Some((name.clone(), chain.base)));
        let messages = encode::edit(layer, &Edit::SetRules(name.clone(), chain.rules.clone()));
        let read = messages
            .iter()
            .filter(|message| message.kind & 0xff == super::numbers::NEWRULE)
            .filter_map(|message| body(&message.body).and_then(decode::rule));
        let written: Vec<_> = chain.rules.into_iter().map(|rule| (name.clone(), rule)).collect();
        assert_eq!(read.collect::<Vec<_>>(), written);
    }
    for (name, mut set) in table.sets {
        let add = if set.value == [Field::Chain] { Edit::AddJumps } else { Edit::AddElements };
        let edit = add(name.clone(), set.elements.clone());
        let messages = encode::edit(layer, &edit);
        let read = messages.iter().filter_map(|message| body(&message.body).map(decode::elements));
        assert_eq!(read.flatten().collect::<Elements>(), set.elements);
        set.elements.clear();
        let messages = encode::edit(layer, &Edit::AddSet(name.clone(), set.clone()));
        assert_eq!(body(&messages[0].body).and_then(decode::set), Some((name, set)));
    }
}

#[test]
fn large_element_lists_are_split_to_fit_netlink_length_fields() {
    let elements: Elements = (0_u32..2000).map(|n| (vec_of(n, 24), vec_of(n, 20))).collect();
    let edit = Edit::AddElements("ports-v6".into(), elements.clone());
    let messages = encode::edit(Layer::Packets, &edit);
    assert!(messages.len() > 1 && messages.iter().all(|m| m.body.len() < usize::from(u16::MAX)));
    let read = messages.iter().filter_map(|message| body(&message.body).map(decode::elements));
    assert_eq!(read.flatten().collect::<Elements>(), elements);
}

fn vec_of(number: u32, length: usize) -> Vec<u8> {
    let mut bytes = number.to_be_bytes().to_vec();
    bytes.resize(length, 0);
    bytes
}

#[test]
fn decoding_truncated_messages_never_panics() {
    let tables = firewall().tables(&BTreeMap::new());
    let rules = tables[&Layer::Packets].chains["publish"].rules.clone();
    for message in encode::edit(Layer::Packets, &Edit::SetRules("publish".into(), rules)) {
        for length in 0..message.body.len() {
            let read = AttributeReader(&message.body[..length]);
            let _ = (decode::rule(read), decode::set(read));
            let _ = [INET, NETDEV].map(|family| decode::chain(family, read));
            decode::elements(read).for_each(drop);
        }
    }
}

/// Builds the netlink messages of a set dump, with `each` elements per message.
fn dump_messages(elements: &Elements, each: usize) -> Vec<Vec<u8>> {
    let elements: Vec<_> = elements.iter().collect();
    let parts = elements.chunks(each).flat_map(|part| {
        let part = part.iter().map(|(key, value)| ((*key).clone(), (*value).clone())).collect();
        encode::edit(Layer::Packets, &Edit::AddElements("ports-v4".into(), part))
    });
    parts.map(|message| message.body).collect()
}

#[test]
fn an_nftables_set_is_read_again_until_two_dumps_have_the_same_elements() {
    let all: Elements = (0_u32..900).map(|n| (vec_of(n, 8), vec_of(n, 8))).collect();
    let mut looks = [300..400, 0..0, 0..0].into_iter().map(|lost| {
        let is_told = |(key, _): &(&Vec<u8>, &Vec<u8>)| {
            !lost.contains(&u32::from_be_bytes(key[..4].try_into().unwrap()))
        };
        let left = all.iter().filter(is_told).map(|(k, v)| (k.clone(), v.clone())).collect();
        Ok(dump_messages(&left, 200))
    });
    let mut set = Set::default();
    read_elements(&mut set, || looks.next().unwrap()).unwrap();
    assert_eq!((set.elements == all, looks.next().is_some()), (true, false));
    // A dump that fits in one message is accepted without a second dump. If a dump needs several messages and differs
    // every time, reading fails.
    let mut set = Set::default();
    let mut times = 0;
    let mut look = |each| {
        times += 1;
        let few = all.iter().skip(times).map(|(k, v)| (k.clone(), v.clone())).take(400).collect();
        Ok(dump_messages(&few, each))
    };
    read_elements(&mut set, || look(400)).unwrap();
    assert_eq!(set.elements.len(), 400);
    assert!(read_elements(&mut set, || look(100)).is_err());
    assert_eq!(times, 1 + MAX_READ_ATTEMPTS);
}

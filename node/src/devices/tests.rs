//! Tests of the list of devices and its file.

use std::num::NonZeroU16;

use netdb::Name;
use netnode_api::devices::Key;
use serde_json::{Value, json};

use super::{file::Stored, registry::Registry, *};

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn key(number: u16) -> Key {
    let mut key = Key([1; 32]);
    key.0[1..3].copy_from_slice(&number.to_le_bytes());
    key
}

/// A request for networks with the subnets 10.N.0.0/16. Network 9 has the subnet of network 1.
fn request(device: &str, number: u16, networks: &[u8]) -> NewDevice {
    let grant = |&id: &u8| {
        let subnet = format!("10.{}.0.0/16", id % 8).parse().unwrap();
        Grant::new(NetworkId([id; 16]), name(&format!("net{id}")), vec![subnet])
    };
    let networks = networks.iter().map(grant).collect();
    NewDevice { name: name(device), public_key: key(number), networks, endpoint: None, port: None }
}

/// Adds a device on a host where another program uses port 7950.
fn add(to: &mut Registry, new: &NewDevice) -> Result<(), Refusal> {
    let mut changed = to.clone();
    changed
        .add(new, (next_epoch(&to.removals, new.public_key), Key([9; 32])), |port| port != 7950)?;
    *to = changed;
    Ok(())
}

fn summary(all: &Registry) -> Vec<String> {
    let networks =
        |it: &Device| it.networks.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(",");
    all.devices()
        .map(|(tunnel, it)| format!("{} {} {}", tunnel.port, it.name, networks(it)))
        .collect()
}

#[test]
fn the_shared_wireguard_tunnel_keeps_its_port_and_endpoint_after_all_devices_are_removed() {
    let all = &mut Registry::default();
    add(all, &NewDevice { endpoint: Some("home:443".into()), ..request("laptop", 1, &[2]) })
        .unwrap();
    add(all, &request("laptop", 1, &[1])).unwrap();
    add(all, &request("phone", 257, &[3])).unwrap();
    assert_eq!(summary(all), ["7951 laptop net2,net1", "7951 phone net3"]);
    let tunnel = all.tunnels[0].clone();
    let [laptop, phone] = &tunnel.devices[..] else { panic!() };
    assert!(
        laptop.address != phone.address && tunnel.gateway_of(laptop) != tunnel.gateway_of(phone)
    );
    all.discard(|_, _| true);
    add(all, &request("tablet", 3, &[4])).unwrap();
    assert_eq!((all.tunnels[0].port, all.tunnels[0].endpoint.as_deref()), (7951, Some("home:443")));
}

#[test]
fn adding_a_device_fails_on_name_key_subnet_or_port_conflicts_and_at_the_device_limit() {
    let all = &mut Registry::default();
    add(all, &request("laptop", 1, &[1])).unwrap();
    assert!(matches!(add(all, &request("laptop", 2, &[1])), Err(Refusal::Exists { .. })));
    assert_eq!(add(all, &request("phone", 1, &[1])), Err(Refusal::KeyInUse(name("laptop"))));
    assert_eq!(
        add(all, &request("laptop", 1, &[9])),
        Err(Refusal::Overlap(name("net1"), name("net9")))
    );
    let on_port = |port, new| NewDevice { port: NonZeroU16::new(port), ..new };
    assert_eq!(add(all, &on_port(443, request("laptop", 1, &[2]))), Err(Refusal::OtherPort(7951)));
    assert_eq!(add(all, &on_port(7950, request("phone", 2, &[2]))), Err(Refusal::PortInUse));
    for number in 2..=1024 {
        all.add(&request(&format!("d{number}"), number, &[1]), (0, key(0)), |_| true).unwrap();
    }
    assert_eq!(add(all, &request("last", 2000, &[1])), Err(Refusal::Full));
}

#[test]
fn removing_a_device_revokes_all_earlier_access_but_not_access_granted_later() {
    let all = &mut Registry::default();
    add(all, &request("phone", 1, &[1])).unwrap();
    let removals: BTreeSet<_> =
        all.tunnels[0].devices[0].removals(|_| true, true).into_iter().collect();
    let mut backup = all.clone();
    // In this copy of the registry, the phone loses its network and is then granted another. The host that built
    // `removals` knows of neither change.
    backup.removals.extend(backup.tunnels[0].devices[0].removals(|_| true, false));
    add(&mut backup, &request("phone", 1, &[2])).unwrap();
    let apply =
        |all: &mut Registry| all.discard(|device, grant| grant.is_removed(device, &removals));
    apply(&mut backup);
    assert_eq!(summary(&backup), [""; 0]);
    backup.removals.clone_from(&removals);
    add(&mut backup, &request("phone", 1, &[1])).unwrap();
    apply(&mut backup);
    assert_eq!(summary(&backup), ["7951 phone net1"]);
}

#[test]
fn a_file_of_release_0_2_0_keeps_its_device_tunnels() {
    let gateway = |id: u8, port: u16| {
        json!({
            "network": NetworkId([id; 16]), "network_name": format!("net{id}"), "private_key": key(port), "port": port,
            "endpoint": null, "devices": { "laptop": { "public_key": key(1), "address": "198.19.65.1" } },
        })
    };
    let old = json!({ "gateways": [gateway(1, 7950), gateway(2, 7951)] });
    let read =
        |file: &Value| Registry::from(serde_json::from_value::<Stored>(file.clone()).unwrap());
    let mut all = read(&old);
    assert_eq!(summary(&all), ["7950 laptop net1", "7951 laptop net2"]);
    add(&mut all, &request("laptop", 1, &[2, 3])).unwrap();
    add(&mut all, &request("phone", 2, &[3])).unwrap();
    let new = serde_json::to_value(Stored::from(&all)).unwrap();
    assert_eq!(new["gateways"], json!([]), "release 0.5.0 requires the field");
    assert_eq!(
        summary(&read(&new)),
        ["7950 laptop net1", "7951 laptop net2,net3", "7951 phone net3"]
    );
}

//! Tests which redirects a container gets for each combination of interfaces.

use alloc::{format, string::String, vec};

use super::*;

const GATEWAY_NETWORK: NetworkId = NetworkId([9; 16]);

fn addresses(text: &str) -> Vec<IpAddr> {
    text.split_whitespace().map(|it| it.parse().unwrap()).collect()
}

/// An endpoint on network `n`, and its interface, which has the index `n`.
fn overlay(n: u8) -> (OverlayEndpoint, ContainerLink) {
    let (mark, own) = (Mark::network(NetworkId([n; 16])), format!("10.0.{n}.2 fd00:{n}::2"));
    let gateways = addresses(&format!("10.0.{n}.1 fd00:{n}::1"));
    let link = ContainerLink { index: n.into(), mark: Some(mark), ..ContainerLink::default() };
    (OverlayEndpoint { mark, addresses: addresses(&own), gateways }, link)
}

fn bridge(index: u32, own: &str, host: &str) -> ContainerLink {
    let (addresses, host_addresses) = (addresses(own), addresses(host));
    ContainerLink { index, addresses, host_addresses, ..ContainerLink::default() }
}

fn dockers_gateway() -> ContainerLink {
    ContainerLink { is_dockers_gateway: true, ..bridge(20, "172.18.0.2", "172.18.0.1") }
}

fn plan(networks: &[u8], ipv6_exit: Option<NetworkId>, more: &[ContainerLink]) -> Redirects {
    let (overlays, mut links): (Vec<_>, Vec<_>) = networks.iter().copied().map(overlay).unzip();
    links.extend_from_slice(more);
    let published = 80..=81;
    Container { overlays, ipv6_exit, ports: Some(vec![published]) }.redirects(&links)
}

fn routes(redirects: &Redirects) -> Vec<String> {
    redirects.routes.iter().map(|(to, link)| format!("{to} {link}")).collect()
}

#[test]
fn the_first_overlay_gets_multicast_and_ports_and_every_gateway_leads_to_the_host() {
    let planned = plan(&[2, 1], None, &[bridge(5, "172.19.0.2", "172.19.0.1"), dockers_gateway()]);
    let expected = ["10.0.1.1/32 20", "10.0.2.1/32 20", "224.0.0.0/4 2", "255.255.255.255/32 2"];
    assert_eq!(routes(&planned), expected);
    assert!(planned.gateways.into_values().eq(addresses("172.18.0.1 172.18.0.1")));
    let PortRedirect { link, from, to, .. } = planned.ports.unwrap();
    assert_eq!((link, vec![from, to]), (20, addresses("172.18.0.2 10.0.2.2")));
}

#[test]
fn multicast_stays_on_a_lan_interface_or_on_dockers_own_bridge() {
    let lan = ContainerLink { index: 30, is_on_lan: true, ..ContainerLink::default() };
    assert_eq!(routes(&plan(&[1], None, &[dockers_gateway(), lan])), ["10.0.1.1/32 20"]);
    let planned = plan(&[1], None, &[bridge(5, "172.19.0.2", "172.19.0.1")]);
    assert_eq!((routes(&planned), planned.ports), (vec!["10.0.1.1/32 5".into()], None));
}

#[test]
fn a_gateway_link_is_used_only_for_the_connections_that_it_may_carry() {
    let link = bridge(7, "10.9.0.2 fd09::2", "10.9.0.1 fd09::1");
    let link = [ContainerLink { mark: Some(Mark::network(GATEWAY_NETWORK)), ..link }];
    assert_eq!(plan(&[1], None, &link), Redirects::default());
    assert_eq!(routes(&plan(&[1], Some(GATEWAY_NETWORK), &link)), ["fd00:1::1/128 7"]);
}

#[test]
fn a_container_that_has_the_gateway_address_keeps_it() {
    assert!(plan(&[1], None, &[dockers_gateway(), bridge(5, "10.0.1.1", "")]).gateways.is_empty());
}

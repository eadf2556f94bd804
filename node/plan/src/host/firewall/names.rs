//! Redirects DNS queries for a gateway address to the resolver inside the sandbox.
//!
//! | map or chain | purpose |
//! | --- | --- |
//! | `names-v4`, `names-v6` | map UDP and TCP port 53 of the gateways to the resolver |
//! | `names` | redirects the sandbox's own queries |
//! | `names-routed` | translates queries that the sandbox routes for nested containers to the sandbox's address |
//! | `names-source`, `names-in` | rewrite routed queries to a loopback source and the resolver's address, after routing |
//! | `names-back` | restores the sandbox's address in responses, before conntrack sees them |
//!
//! The receiving socket therefore still identifies the sandbox, and nothing has to listen on the gateway,
//! which doesn't exist on an overlay.
//!
//! Routed queries need the extra steps because Linux doesn't route between a link and loopback without
//! `route_localnet`, which would expose the container's loopback to its neighbours.

use alloc::{collections::BTreeMap, vec, vec::Vec};
use core::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;

use super::{
    Ct, Expr, Family, Field, Hook, Kind, Rule, SandboxFirewall, Set, Table, Target, Verdict,
    render::{
        DSTNAT, FIRST, RAW, SRCNAT, address, address_field, chain, dnat_by_map, encode_protocol,
        encode_socket_addr, equals, family, load, load_key, match_source, port, set_name,
    },
};
use crate::records::{NetworkRecord, Protocol};

const NAMES_MAP: &str = "names";
/// Port of DNS (RFC 1035, section 4.2).
const DNS_PORT: u16 = 53;
/// The source address that the resolver sees on DNS queries from containers nested in the sandbox.
pub const ROUTED_QUERIES: Ipv4Addr = Ipv4Addr::new(127, 110, 110, 53);
/// The connection mark of DNS queries from nested containers.
const ROUTED_MARK: u32 = 0x6e6e_0135;
/// Offsets of the addresses in an IPv4 header.
const SOURCE_OFFSET: u32 = 12;
const DESTINATION_OFFSET: u32 = 16;

/// Maps each gateway address of a network to `at`, the sandbox's resolver, so that DNS queries to a gateway can be
/// redirected there. Includes only gateways that netnode provides and that have the resolver's IP version.
pub fn routers(record: &NetworkRecord, at: SocketAddr) -> BTreeMap<IpAddr, SocketAddr> {
    // Don't redirect queries to a macvlan network's gateway, which is a real router and may run its own DNS server.
    if record.driver.is_on_wire() {
        return BTreeMap::new();
    }
    let routers = record.subnets.iter().filter_map(|subnet| subnet.gateway);
    routers.filter(|router| Family::of(*router) == Family::of(at.ip())).map(|r| (r, at)).collect()
}

fn key_fields(family: Family) -> [Field; 3] {
    [address_field(family), Field::Protocol, Field::Port]
}

/// Adds the redirection of DNS queries to a table.
pub(super) fn render(firewall: &SandboxFirewall, table: &mut Table) {
    for family in Family::BOTH {
        let mut map = Set::new(&key_fields(family), &[address_field(family), Field::Port]);
        for (router, at) in &firewall.names {
            if [*router, at.ip()].map(Family::of) == [family; 2] {
                for protocol in [Protocol::Udp, Protocol::Tcp] {
                    let key =
                        [address(*router), encode_protocol(protocol), port(DNS_PORT)].concat();
                    map.elements.insert(key, encode_socket_addr(*at));
                }
            }
        }
        table.sets.insert(set_name(NAMES_MAP, family), map);
    }
    let rule = |of| {
        let (mut rule, _) = load_key(of, &key_fields(of));
        rule.extend(dnat_by_map(set_name(NAMES_MAP, of), of));
        rule
    };
    let rules: Vec<Rule> = Family::BOTH.map(rule).into();
    table.add_chain("names", chain(Kind::Nat, Hook::Output, DSTNAT, rules));
    render_nested_queries(firewall, table);
}

/// Adds the chains for queries of containers and virtual machines inside of the sandbox, by IPv4.
fn render_nested_queries(firewall: &SandboxFirewall, table: &mut Table) {
    let of = Family::V4;
    let own = || firewall.own_addresses.iter().filter(|net| net.addr().is_ipv4());
    let resolver = firewall.names.values().find(|at| at.is_ipv4());
    let (Some(at), Some(via)) = (resolver, own().next().map(IpNet::addr)) else { return };
    let constant = |ip: IpAddr| Expr::Immediate(address(ip), FIRST);
    let write = |offset, ip| vec![constant(ip), Expr::WriteV4 { offset, from: FIRST }];
    let (mark, routed) = (ROUTED_MARK.to_ne_bytes(), IpAddr::V4(ROUTED_QUERIES));
    // Don't redirect queries whose source is in the sandbox's own subnets. They come from neighbours rather than nested
    // containers, and a neighbour must not resolve names on the sandbox's other networks.
    let pass = |net| [family(of), match_source(net), vec![Expr::Verdict(Verdict::Accept)]].concat();
    let [look_up, translate] = dnat_by_map(set_name(NAMES_MAP, of), of);
    let (mut lead, _) = load_key(of, &key_fields(of));
    lead.extend([look_up, Expr::Immediate(mark.into(), FIRST)]);
    lead.extend([Expr::Put(Target::ConnectionMark, FIRST), constant(via), translate]);
    let lead = own().map(pass).chain([lead]).collect();
    let marked = || [family(of), vec![Expr::Ct(Ct::Mark, FIRST), equals(mark.into())]].concat();
    let hide = [marked(), vec![constant(routed), Expr::SnatV4(FIRST)]].concat();
    let deliver = [marked(), write(DESTINATION_OFFSET, at.ip())].concat();
    let is_answer = vec![load(Field::V4, FIRST), equals(address(routed))];
    let back = [family(of), is_answer, write(SOURCE_OFFSET, via)].concat();
    table.add_chain("names-routed", chain(Kind::Nat, Hook::Prerouting, DSTNAT, lead));
    table.add_chain("names-source", chain(Kind::Nat, Hook::Input, SRCNAT, vec![hide]));
    table.add_chain("names-in", chain(Kind::Filter, Hook::Input, SRCNAT, vec![deliver]));
    table.add_chain("names-back", chain(Kind::Filter, Hook::Output, RAW, vec![back]));
}

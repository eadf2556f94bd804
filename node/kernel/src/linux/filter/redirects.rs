//! Installs the NAT rules of a Docker container's [redirects](netnode_plan::host::redirects).
//!
//! Each kind of redirect has its own table, because a kernel may lack the `socket` expression that only the ports need.
//! The name of a table's chain holds a hash of its rules, so that a current table is never replaced.

use std::{collections::BTreeMap, io, net::IpAddr};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::{
    host::{
        firewall::{Expr, Header, Hook, Kind, Meta, Protocol, Verdict},
        redirects::PortRedirect,
    },
    records::{Family, octets},
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction, has_chain, has_table, remove_table, table_named},
    encode::register,
    headers::{DESTINATION_PORT, IpHeader, V4, V6},
    numbers::NEWTABLE,
};
use crate::linux::{attributes::Attributes, socket::Socket};

const GATEWAY_TABLE: &str = "netnode-gateway";
const PORTS_TABLE: &str = "netnode-ports";
/// A priority after the container's own NAT rules, and after netnode's rules for DNS queries to a gateway.
const PRIORITY: i32 = -90;
/// `NFTA_SOCKET_KEY`, `NFTA_SOCKET_DREG` and `NFT_SOCKET_TRANSPARENT`.
const SOCKET_KEY: u16 = 1;
const SOCKET_DREG: u16 = 2;
const SOCKET_TRANSPARENT: u32 = 0;

/// Translates the namespace's own connections to each key of `gateways` to its value.
pub(in super::super) fn translate_gateways(
    socket: &mut Socket,
    gateways: &BTreeMap<IpAddr, IpAddr>,
) -> io::Result<()> {
    for (family, header) in [(Family::V4, V4), (Family::V6, V6)] {
        let pairs = gateways.iter().filter(|(at, _)| family.has(at));
        let rules = pairs.map(|(from, to)| translate(match_destination(*from), *to));
        put_table(socket, (header.family, GATEWAY_TABLE), Hook::Output, rules.collect())?;
    }
    Ok(())
}

/// Installs the rules of `redirect`, or removes them.
pub(in super::super) fn translate_ports(
    socket: &mut Socket,
    redirect: Option<&PortRedirect>,
) -> io::Result<()> {
    let rules = redirect.map_or_default(port_rules);
    put_table(socket, (V4.family, PORTS_TABLE), Hook::Prerouting, rules)
}

fn port_rules(PortRedirect { link, from, to, ports }: &PortRedirect) -> Vec<RuleBuilder> {
    let arriving =
        || {
            match_destination(*from)
                .match_meta(Meta::InIndex, true, &link.to_ne_bytes())
                .match_meta(Meta::Protocol, true, &[Protocol::Tcp.number()])
        };
    // Leave a connection unchanged if a socket accepts it. The expression matches only if there is such a socket, so
    // accept both values of the property that it loads.
    let has_listener = [0, 1].map(|is_transparent| {
        let key = Attributes::default().number(SOCKET_KEY, SOCKET_TRANSPARENT);
        let found = arriving().raw(("socket", key.number(SOCKET_DREG, register(SCRATCH))));
        found.compare(true, &[is_transparent]).expr(&Expr::Verdict(Verdict::Accept))
    });
    let published = ports.iter().map(|range| {
        let in_range = Expr::Between { from: SCRATCH, first: *range.start(), last: *range.end() };
        let port = arriving().load(Header::Transport, DESTINATION_PORT, 2, SCRATCH);
        translate(port.expr(&in_range), *to)
    });
    has_listener.into_iter().chain(published).collect()
}

fn match_destination(address: IpAddr) -> RuleBuilder {
    RuleBuilder::default().match_address(IpHeader::of(address).destination, true, &octets(address))
}

fn translate(matches: RuleBuilder, to: IpAddr) -> RuleBuilder {
    let dnat = Expr::Dnat { family: Family::of(to), address: SCRATCH, port: None };
    matches.expr(&Expr::Immediate(octets(to), SCRATCH)).expr(&dnat)
}

/// Makes a table consist of one NAT chain with `rules`. Without rules, removes the table.
fn put_table(
    socket: &mut Socket,
    (family, table): (u8, &'static str),
    hook: Hook,
    rules: Vec<RuleBuilder>,
) -> io::Result<()> {
    let exists = has_table(socket, family, table);
    if rules.is_empty() {
        return if exists { remove_table(socket, family, table) } else { Ok(()) };
    }
    let chain = format!("redirect-{:016x}", fingerprint(&rules));
    if exists && has_chain(socket, family, table, &chain) {
        return Ok(());
    }
    // Don't delete a table needlessly while the container starts, because the kernel then waits for a grace period.
    let start = if exists { Transaction::replacing_table } else { Transaction::new };
    let mut transaction = start(family, table);
    transaction.push(NEWTABLE, NLM_F_CREATE, table_named(table));
    transaction.add_base_chain(&chain, Kind::Nat, hook, PRIORITY);
    for rule in rules {
        transaction.append_rule(&chain, rule);
    }
    transaction.commit(socket)
}

/// The 64-bit FNV-1a hash of the encoded rules.
fn fingerprint(rules: &[RuleBuilder]) -> u64 {
    let bytes = rules.iter().flat_map(|it| RuleBuilder::default().then(it).build("", "").end());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

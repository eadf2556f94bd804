//! The rules that keep service ports closed on public addresses.
//!
//! They test a connection's destination instead of listing the host's addresses, so an address that appears later is
//! never open for a moment. `publish` first sends the ports in `private-ports-v4` and `private-ports-v6`, and the
//! ranges, to the chain `publish-private`. That chain returns for a private address, and otherwise ends the translation.

use alloc::{collections::BTreeSet, vec, vec::Vec};
use core::net::IpAddr;

use ipnet::IpNet;

use super::{
    Expr, Family, Field, Front, HostFirewall, Rule, Set, Table, Verdict,
    render::{
        FIRST, address_field, encode_protocol, family, family_of, load, load_key, match_protocol,
        match_subnet, port, rule, set_name,
    },
};
use crate::host::reach::{is_private, private_blocks};

const CHAIN: &str = "publish-private";
const SET: &str = "private-ports";

/// The published ports that are open only on private addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrivatePorts {
    /// The ports, for each IP version. Two services can share a port in different versions.
    pub fronts: BTreeSet<(Family, Front)>,
    /// The private addresses that count as public.
    pub behind_nat: Vec<IpNet>,
}

impl PrivatePorts {
    /// Whether these rules close the port with this protocol number at an address of the host.
    pub fn closes(&self, protocol: u8, address: IpAddr, port: u16) -> bool {
        let has_port = |(of, front): &(Family, Front)| {
            of.has(&address) && front.protocol.number() == protocol && front.offset(port).is_some()
        };
        self.fronts.iter().any(has_port) && !is_private(address, &self.behind_nat)
    }
}

/// Adds the chain and the sets to `table`, and returns the first rules of the chain `publish`.
pub(super) fn render(host: &HostFirewall, table: &mut Table) -> Vec<Rule> {
    let (PrivatePorts { fronts, behind_nat }, mut jumps) = (&host.private, Vec::new());
    if fronts.is_empty() {
        return jumps;
    }
    let (key, jump) = ([Field::Protocol, Field::Port], || Verdict::Jump(CHAIN.into()));
    for of in Family::BOTH {
        let fronts = fronts.iter().filter(|it| it.0 == of).map(|(_, front)| front);
        let (ranges, singles): (Vec<_>, Vec<_>) = fronts.partition(|it| it.is_range());
        let singles =
            singles.iter().map(|it| [encode_protocol(it.protocol), port(it.port)].concat());
        table.sets.insert(set_name(SET, of), Set::of(&key, singles));
        let lookup = Expr::Lookup { set: set_name(SET, of), key: FIRST, into: None };
        jumps.push(rule(&[load_key(of, &key).0, vec![lookup]], jump()));
        for range in ranges {
            let (first, last) = (range.port, range.numbers().last());
            let within = vec![load(Field::Port, FIRST), Expr::Between { from: FIRST, first, last }];
            jumps.push(rule(&[family(of), match_protocol(range.protocol), within], jump()));
        }
    }
    let to = |block: IpNet, verdict| {
        let of = family_of(&block);
        rule(&[family(of), match_subnet(&block, load(address_field(of), FIRST))], verdict)
    };
    // Other nodes forward connections to the same port numbers, and the ingress network may have any subnet.
    let of_mesh = host.mesh.iter().flat_map(|it| &it.addresses);
    let mut rules: Vec<_> = of_mesh.map(|at| to((*at).into(), Verdict::Return)).collect();
    rules.extend(behind_nat.iter().map(|block| to(*block, Verdict::Accept)));
    rules.extend(private_blocks().map(|block| to(block, Verdict::Return)));
    rules.push(rule(&[], Verdict::Accept));
    table.add_regular_chain(CHAIN, rules);
    jumps
}

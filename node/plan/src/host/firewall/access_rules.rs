//! The parts of rules that the policies of the host and of overlays have in common.

use alloc::{format, vec, vec::Vec};

use super::{
    Ct, Expr, Rule, Verdict,
    render::{FIRST, ct_has, equals, protocol, rule},
    state,
};
use crate::{access::Ports, records::EndpointId};

/// The kind of connection that was denied. The log prefix holds it together with the ID of the restricted endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum DeniedPath {
    /// A connection to the endpoint over its network.
    Overlay,
    /// A connection to one of the container's published ports.
    Published,
    /// A connection to an external destination.
    Outbound,
    /// An outbound connection from the container to a port that its own host publishes. DNAT has already changed the
    /// logged packet's destination to the container behind that port.
    Translated,
}

impl DeniedPath {
    /// Parses the prefix of a logged packet.
    pub fn parse(prefix: &str) -> Option<(EndpointId, Self)> {
        let (name, id) = prefix.split_once(' ')?;
        id.parse().ok().zip(name.parse().ok())
    }
}

/// Matches connections whose `port` is among `ports`. `None` matches all connections.
pub(super) fn match_ports(ports: Option<Ports>, port: Ct) -> Vec<Expr> {
    let Some(Ports { protocol: of, first, last }) = ports else { return Vec::new() };
    // Use a plain comparison for a single port, because the kernel evaluates it faster than a range expression.
    let in_range = if first == last {
        equals(first.to_be_bytes().into())
    } else {
        Expr::Between { from: FIRST, first, last }
    };
    vec![protocol(FIRST), equals(vec![of.number()]), Expr::Ct(port, FIRST), in_range]
}

pub(super) fn count_attempts() -> Rule {
    [ct_has(Ct::State, state::NEW), vec![Expr::counter()]].concat()
}

pub(super) fn log_attempts(id: EndpointId, path: DeniedPath) -> Rule {
    let log = Expr::Log(format!("{path} {id}"));
    [ct_has(Ct::State, state::NEW), vec![Expr::WithinLogRate, log]].concat()
}

/// The rules of a chain that denies inbound connections.
pub(super) fn drop_attempts(id: EndpointId, path: DeniedPath, lacks_log: bool) -> Vec<Rule> {
    let log = (!lacks_log).then(|| log_attempts(id, path));
    [count_attempts()].into_iter().chain(log).chain([rule(&[], Verdict::Drop)]).collect()
}

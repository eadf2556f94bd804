//! Decodes `nf_tables` messages into the planner's types. Constructs that our tables never use become
//! `Other`.

use netnode_plan::{
    host::firewall::{
        Base, Ct, Expr, Field, HALF_CLOSED, Header, Hook, Kind, Meta, Refusal, Register, Rule, Set,
        Target, Verdict,
    },
    records::{Family, LinkName},
};

use super::{
    denied,
    encode::{concat_len, concat_type_id, field_type_id},
    numbers::{LIST_ELEM, NETDEV, chain, data, expr, object, rule, set, verdict},
};
use crate::linux::attributes::AttributeReader;

/// Maximum number of fields in a set's key. The key's type is a 32-bit number with 6 bits per field.
const MAX_KEY_FIELDS: usize = 5;

/// A chain's name, and its hook if it is a base chain.
pub(super) fn chain(family: u8, read: AttributeReader<'_>) -> Option<(String, Option<Base>)> {
    let name = read.text(chain::NAME)?.to_owned();
    let Some(hook) = read.nested(chain::HOOK) else { return Some((name, None)) };
    let kind = match read.text(chain::TYPE) {
        Some("filter") => Kind::Filter,
        Some("nat") => Kind::Nat,
        Some("route") => Kind::Route,
        _ => Kind::Other,
    };
    let priority = hook.signed(chain::PRIORITY)?;
    let drops = read.signed(chain::POLICY) == Some(verdict::DROP);
    let hook = if family == NETDEV { netdev_hook(hook)? } else { inet_hook(hook)? };
    Some((name, Some(Base { kind, hook, priority, drops })))
}

fn inet_hook(hook: AttributeReader<'_>) -> Option<Hook> {
    let number = hook.number(chain::HOOKNUM)?;
    Some(match number {
        0 => Hook::Prerouting,
        1 => Hook::Input,
        2 => Hook::Forward,
        3 => Hook::Output,
        4 => Hook::Postrouting,
        _ => Hook::Other(number),
    })
}

/// Decodes the hook of a `netdev` chain. Anything but an egress hook on a single link becomes `Other`.
fn netdev_hook(hook: AttributeReader<'_>) -> Option<Hook> {
    let number = hook.number(chain::HOOKNUM)?;
    let link = hook.text(chain::DEVICE).and_then(|name| LinkName::new(name).ok());
    let egress = link.filter(|_| number == chain::EGRESS).map(Hook::Egress);
    Some(egress.unwrap_or(Hook::Other(number)))
}

/// A set's name and definition, without its elements.
pub(super) fn set(read: AttributeReader<'_>) -> Option<(String, Set)> {
    let name = read.text(set::NAME)?.to_owned();
    let flags = read.number(set::FLAGS).unwrap_or(0);
    let key = fields(read.number(set::KEY_TYPE)?, read.number(set::KEY_LEN)?);
    let value = match flags & !(set::FIXED | set::TIMED) {
        0 => Vec::new(),
        set::MAP if read.number(set::DATA_TYPE) == Some(data::VERDICT_TYPE) => vec![Field::Chain],
        set::MAP => fields(
            read.number(set::DATA_TYPE).unwrap_or(0),
            read.number(set::DATA_LEN).unwrap_or(0),
        ),
        _ => vec![Field::Other],
    };
    Some((name, Set { key, value, is_timed: flags & set::TIMED != 0, ..Set::default() }))
}

fn fields(mut number: u32, length: u32) -> Vec<Field> {
    let of = number;
    let known = [
        Field::V4,
        Field::V6,
        Field::Mac,
        Field::Protocol,
        Field::Port,
        Field::Link,
        Field::Mark,
        Field::Number,
    ];
    let mut fields = Vec::new();
    while number != 0 && fields.len() < MAX_KEY_FIELDS {
        let field = known.into_iter().find(|field| field_type_id(*field) == number & 0x3f);
        fields.insert(0, field.unwrap_or(Field::Other));
        number >>= 6;
    }
    let whole = concat_type_id(&fields) == of && concat_len(&fields) == length;
    if whole { fields } else { vec![Field::Other] }
}

/// Decodes the set elements in one dump message.
pub(super) fn elements(read: AttributeReader<'_>) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    let list = read.nested(set::LIST_ELEMENTS).map(AttributeReader::all).into_iter().flatten();
    let element = |(_, bytes)| {
        let element = AttributeReader(bytes);
        let key = element.nested(set::ELEM_KEY)?.get(data::VALUE)?.to_vec();
        let value = element.nested(set::ELEM_DATA).and_then(element_value);
        // netnode never creates set elements with flags (catch-all elements or interval ends). Give such an element a
        // placeholder value, so that it differs from every desired element.
        let plain = element.number(set::ELEM_FLAGS).unwrap_or(0) == 0;
        Some((key, if plain { value.unwrap_or_default() } else { b"other".to_vec() }))
    };
    list.filter_map(element)
}

/// Decodes the keys in one dump message, each with whether it ends an interval.
pub(super) fn keys(read: AttributeReader<'_>) -> impl Iterator<Item = (Vec<u8>, bool)> {
    let list = read.nested(set::LIST_ELEMENTS).map(AttributeReader::all).into_iter().flatten();
    list.filter_map(|(_, bytes)| {
        let element = AttributeReader(bytes);
        let key = element.nested(set::ELEM_KEY)?.get(data::VALUE)?.to_vec();
        Some((key, element.number(set::ELEM_FLAGS) == Some(set::INTERVAL_END)))
    })
}

/// Decodes the value of a map element. A jump is represented by the name of its chain.
fn element_value(read: AttributeReader<'_>) -> Option<Vec<u8>> {
    match read.nested(data::VERDICT).and_then(verdict) {
        Some(Verdict::Jump(chain)) => Some(chain.into()),
        _ => read.get(data::VALUE).map(Vec::from),
    }
}

/// Decodes a rule and the name of its chain.
pub(super) fn rule(read: AttributeReader<'_>) -> Option<(String, Rule)> {
    let chain = read.text(rule::CHAIN)?.to_owned();
    let list = read.nested(rule::EXPRESSIONS).map(AttributeReader::all).into_iter().flatten();
    let list = list.filter(|(kind, _)| *kind == LIST_ELEM);
    let expression = |(_, bytes)| {
        let read = AttributeReader(bytes);
        let name = read.text(expr::NAME).unwrap_or_default();
        let inner = read.nested(expr::DATA).unwrap_or(AttributeReader(&[]));
        expression(name, inner).unwrap_or_else(|| Expr::Other(name.to_owned()))
    };
    Some((chain, list.map(expression).collect()))
}

fn expression(name: &str, read: AttributeReader<'_>) -> Option<Expr> {
    let at = |kind| read.number(kind).and_then(register);
    Some(match name {
        "meta" => meta(read)?,
        "ct" => conntrack(read)?,
        "fib" => match (read.number(expr::FIB_RESULT)?, read.number(expr::FIB_FLAGS)?) {
            (expr::ADDRTYPE, expr::DADDR) => Expr::DestinationType(at(expr::FIB_DREG)?),
            (expr::RESULT_OIF, expr::SADDR_AND_IIF) => Expr::ReversePath(at(expr::FIB_DREG)?),
            _ => return None,
        },
        "payload" => payload(read)?,
        "bitwise" => mask(read)?,
        "limit" if denied::is_rate_limit(read) => Expr::WithinLogRate,
        "limit" => rate_limit(read)?,
        "log" if denied::is_log(read) => Expr::Log(read.text(expr::LOG_PREFIX)?.to_owned()),
        "range" => port_range(read)?,
        "target" => Expr::Other(read.text(expr::TARGET_NAME)?.to_owned()),
        "match" => Expr::Other(read.text(expr::MATCH_NAME)?.to_owned()),
        "hash" => hash(read)?,
        "cmp" => {
            let equal = match read.number(expr::CMP_OP)? {
                expr::EQ => true,
                expr::NEQ => false,
                _ => return None,
            };
            let value = read.nested(expr::CMP_DATA)?.get(data::VALUE)?.to_vec();
            Expr::Compare { from: at(expr::CMP_SREG)?, equal, value }
        }
        "lookup" => {
            let (set, key) = (read.text(expr::LOOKUP_SET)?.to_owned(), at(expr::LOOKUP_SREG)?);
            match (read.number(expr::LOOKUP_FLAGS).unwrap_or(0), read.number(expr::LOOKUP_DREG)) {
                (0, Some(0)) => Expr::Dispatch { map: set, key },
                (0, into) => Expr::Lookup { set, key, into: into.and_then(register) },
                (expr::LOOKUP_INVERT, None) => Expr::NotIn { set, key },
                _ => return None,
            }
        }
        _ => return other_expression(name, read),
    })
}

fn rate_limit(read: AttributeReader<'_>) -> Option<Expr> {
    let wide = |kind| read.get(kind)?.try_into().ok().map(u64::from_be_bytes);
    let how =
        [expr::LIMIT_BURST, expr::LIMIT_TYPE, expr::LIMIT_FLAGS].map(|kind| read.number(kind));
    let is_ours = how == [expr::BURST, expr::LIMIT_PKT_BYTES, expr::LIMIT_INVERT].map(Some);
    (is_ours && wide(expr::LIMIT_UNIT)? == 1).then_some(Expr::OverRate(wide(expr::LIMIT_RATE)?))
}

fn port_range(read: AttributeReader<'_>) -> Option<Expr> {
    let port = |kind| read.nested(kind)?.get(data::VALUE)?.try_into().ok().map(u16::from_be_bytes);
    let (first, last) = (port(expr::RANGE_FROM)?, port(expr::RANGE_TO)?);
    let from = register(read.number(expr::RANGE_SREG)?)?;
    (read.number(expr::RANGE_OP)? == expr::EQ).then_some(Expr::Between { from, first, last })
}

fn hash(read: AttributeReader<'_>) -> Option<Expr> {
    let (from, into) = (read.number(expr::HASH_SREG)?, read.number(expr::HASH_DREG)?);
    let plain = from == into
        && read.number(expr::HASH_TYPE) == Some(expr::JENKINS)
        && read.number(expr::HASH_OFFSET).unwrap_or(0) == 0;
    Some(Expr::Hash {
        at: register(from).filter(|_| plain)?,
        length: read.number(expr::HASH_LEN)?,
        modulus: read.number(expr::HASH_MODULUS)?,
        seed: read.number(expr::HASH_SEED)?,
    })
}

fn meta(read: AttributeReader<'_>) -> Option<Expr> {
    let at = |kind| read.number(kind).and_then(register);
    match (Meta::from_repr(read.number(expr::META_KEY)?)?, at(expr::META_SREG)) {
        (meta, None) => Some(Expr::Meta(meta, at(expr::META_DREG)?)),
        (Meta::Mark, Some(from)) => Some(Expr::Put(Target::Mark, from)),
        (Meta::Priority, Some(from)) => Some(Expr::Put(Target::Priority, from)),
        _ => None,
    }
}

fn conntrack(read: AttributeReader<'_>) -> Option<Expr> {
    let at = |kind| read.number(kind).and_then(register);
    let (key, direction) = (read.number(expr::CT_KEY)?, read.get(expr::CT_DIRECTION));
    if let Some(from) = at(expr::CT_SREG) {
        let target = match (key, direction) {
            (expr::CT_MARK, None) => Target::ConnectionMark,
            (expr::CT_LABELS, None) => Target::ConnectionLabels,
            (expr::CT_ZONE, Some([expr::ORIGINAL])) => Target::OriginalZone,
            _ => return None,
        };
        return Some(Expr::Put(target, from));
    }
    let what = match (key, direction) {
        (expr::CT_STATE, _) => Ct::State,
        (expr::CT_STATUS, _) => Ct::Status,
        (expr::CT_LABELS, _) => Ct::Labels,
        (expr::CT_MARK, _) => Ct::Mark,
        (expr::CT_KEY_DIRECTION, _) => Ct::Direction,
        (expr::CT_DST_IP, Some([expr::ORIGINAL])) => Ct::Destination(Family::V4),
        (expr::CT_DST_IP6, Some([expr::ORIGINAL])) => Ct::Destination(Family::V6),
        (expr::CT_PROTO_DST, Some([expr::ORIGINAL])) => Ct::DestinationPort,
        (expr::CT_SRC_IP, Some([expr::ORIGINAL])) => Ct::Source(Family::V4),
        (expr::CT_SRC_IP6, Some([expr::ORIGINAL])) => Ct::Source(Family::V6),
        (expr::CT_SRC_IP, Some([expr::REPLY])) => Ct::ReplySource(Family::V4),
        (expr::CT_SRC_IP6, Some([expr::REPLY])) => Ct::ReplySource(Family::V6),
        (expr::CT_PROTO_SRC, Some([expr::REPLY])) => Ct::ReplySourcePort,
        _ => return None,
    };
    Some(Expr::Ct(what, at(expr::CT_DREG)?))
}

fn payload(read: AttributeReader<'_>) -> Option<Expr> {
    let at = |kind| read.number(kind).and_then(register);
    let base = Header::from_repr(read.number(expr::PAYLOAD_BASE)?)?;
    let (offset, length) = (read.number(expr::PAYLOAD_OFFSET)?, read.number(expr::PAYLOAD_LEN)?);
    if let Some(from) = at(expr::PAYLOAD_SREG) {
        let sums = read.number(expr::PAYLOAD_CSUM_TYPE).unwrap_or(0);
        let summed = read.number(expr::PAYLOAD_CSUM_FLAGS).unwrap_or(0) == expr::PSEUDO_HEADER;
        let is_v4 = read.number(expr::PAYLOAD_CSUM_OFFSET) == Some(expr::V4_CHECKSUM);
        if is_v4 && summed && (base, length, sums) == (Header::Network, 4, expr::CSUM_INET) {
            return Some(Expr::WriteV4 { offset, from });
        }
        return (sums == 0).then_some(Expr::Write { base, offset, length, from, summed });
    }
    Some(Expr::Payload { base, offset, length, into: at(expr::PAYLOAD_DREG)? })
}

/// Decodes verdicts, NAT and the other remaining expressions.
fn other_expression(name: &str, read: AttributeReader<'_>) -> Option<Expr> {
    Some(match name {
        "nat" => nat(read)?,
        "masq" => {
            let ports = read.get(expr::MASQ_REG_PROTO_MIN).is_some();
            let plain = read.number(expr::MASQ_FLAGS).unwrap_or(0) == 0 && !ports;
            plain.then_some(Expr::Masquerade)?
        }
        "dup" => Expr::CopyTo(read.number(expr::DUP_SREG_ADDR).and_then(register)?),
        "notrack" => Expr::Untracked,
        "objref" if read.text(object::REF_NAME) == Some(HALF_CLOSED) => Expr::KeepHalfClosed,
        "immediate" => {
            let inner = read.nested(expr::IMMEDIATE_DATA)?;
            match read.number(expr::IMMEDIATE_DREG)? {
                0 => Expr::Verdict(verdict(inner.nested(data::VERDICT)?)?),
                into => Expr::Immediate(inner.get(data::VALUE)?.to_vec(), register(into)?),
            }
        }
        "rt" => {
            let into = read.number(expr::RT_DREG).and_then(register)?;
            match read.number(expr::RT_KEY)? {
                expr::TCPMSS => Expr::RouteSegment(into),
                expr::XFRM => Expr::RouteSecured(into),
                _ => return None,
            }
        }
        "byteorder" => Expr::ToNetwork(to_network_order(read)?),
        "exthdr" => Expr::WriteSegment(set_tcp_mss(read)?),
        "counter" | "log" => Expr::Aside(name.to_owned()),
        "numgen" => {
            let what = (read.number(expr::NUMGEN_TYPE)?, read.number(expr::NUMGEN_OFFSET));
            let plain = what.0 == expr::RANDOM && what.1.unwrap_or(0) == 0;
            let into = read.number(expr::NUMGEN_DREG).and_then(register).filter(|_| plain)?;
            Expr::Random { modulus: read.number(expr::NUMGEN_MODULUS)?, into }
        }
        "reject" => Expr::Reject(reject_kind(read)),
        _ => return None,
    })
}

/// Converts a kernel register number to an offset in 32-bit words.
fn register(number: u32) -> Option<Register> {
    let word = match number {
        1..=4 => (number - 1) * 4,
        8..=23 => number - 8,
        _ => return None,
    };
    u8::try_from(word).ok().map(Register)
}

fn mask(read: AttributeReader<'_>) -> Option<Expr> {
    let at = |kind| read.number(kind).and_then(register);
    let value = |kind| read.nested(kind)?.get(data::VALUE);
    let (from, into) = (at(expr::BITWISE_SREG)?, at(expr::BITWISE_DREG)?);
    let (mask, flipped) = (value(expr::BITWISE_MASK)?, value(expr::BITWISE_XOR)?);
    if from != into {
        return None;
    }
    if flipped.iter().all(|byte| *byte == 0) {
        return Some(Expr::Mask(into, mask.to_vec()));
    }
    let sets = mask.iter().map(|byte| !byte).eq(flipped.iter().copied());
    sets.then(|| Expr::SetBits(into, flipped.to_vec()))
}

/// Decodes a `byteorder` expression that converts 16 bits to network order in place, and returns its
/// register.
fn to_network_order(read: AttributeReader<'_>) -> Option<Register> {
    let numbers = [expr::ORDER_OP, expr::ORDER_LEN, expr::ORDER_SIZE];
    let how = numbers.map(|kind| read.number(kind));
    let (from, into) = (read.number(expr::ORDER_SREG)?, read.number(expr::ORDER_DREG)?);
    let plain = from == into && how == [Some(expr::HTON), Some(2), Some(2)];
    register(from).filter(|_| plain)
}

/// Decodes an `exthdr` expression that sets the TCP MSS option, and returns its source register.
fn set_tcp_mss(read: AttributeReader<'_>) -> Option<Register> {
    let numbers = [expr::EXTHDR_OP, expr::EXTHDR_OFFSET, expr::EXTHDR_LEN];
    let how = numbers.map(|kind| read.number(kind));
    let plain = read.get(expr::EXTHDR_TYPE) == Some(&[expr::MAXSEG])
        && how == [Some(expr::TCP_OPTION), Some(expr::MAXSEG_OFFSET), Some(2)]
        && read.number(expr::EXTHDR_FLAGS).unwrap_or(0) == 0;
    read.number(expr::EXTHDR_SREG).and_then(register).filter(|_| plain)
}

fn nat(read: AttributeReader<'_>) -> Option<Expr> {
    let at = |kind| read.number(kind).and_then(register);
    // The kernel reports a register for each end of the address and port ranges. In our rules, both ends use the same
    // register.
    let (address, port) = (at(expr::NAT_REG_ADDR_MIN)?, at(expr::NAT_REG_PROTO_MIN));
    let ends =
        (at(expr::NAT_REG_ADDR_MAX).unwrap_or(address), at(expr::NAT_REG_PROTO_MAX).or(port));
    let flags = if port.is_some() { expr::ADDRESS_AND_PORT } else { expr::ADDRESS };
    let plain = ends == (address, port) && read.number(expr::NAT_FLAGS) == Some(flags);
    let number = read.number(expr::NAT_FAMILY)?;
    let families = Family::BOTH.into_iter();
    let family = families.filter(|_| plain).find(|family| u32::from(family.number()) == number)?;
    match (read.number(expr::NAT_TYPE)?, family, port) {
        (expr::DNAT, ..) => Some(Expr::Dnat { family, address, port }),
        (expr::SNAT, Family::V4, None) => Some(Expr::SnatV4(address)),
        _ => None,
    }
}

fn reject_kind(read: AttributeReader<'_>) -> Refusal {
    match (read.number(expr::REJECT_TYPE), read.get(expr::REJECT_CODE)) {
        (Some(expr::TCP_RST), _) => Refusal::Reset,
        (Some(expr::ICMPX_UNREACH), Some([expr::ICMPX_PORT_UNREACH])) => Refusal::Unreachable,
        (Some(expr::ICMPX_UNREACH), Some([expr::ICMPX_ADMIN_PROHIBITED])) => Refusal::Prohibited,
        _ => Refusal::Other,
    }
}

fn verdict(read: AttributeReader<'_>) -> Option<Verdict> {
    let chain = || read.text(data::CHAIN).map(str::to_owned);
    Some(match read.signed(data::CODE)? {
        verdict::ACCEPT => Verdict::Accept,
        verdict::DROP => Verdict::Drop,
        verdict::CONTINUE => Verdict::Continue,
        verdict::RETURN => Verdict::Return,
        verdict::JUMP => Verdict::Jump(chain()?),
        verdict::GOTO => Verdict::Goto(chain()?),
        _ => Verdict::Other,
    })
}

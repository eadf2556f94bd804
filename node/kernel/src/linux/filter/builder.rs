//! Builds nftables rules, and the transactions that create auxiliary tables.
//!
//! Every rule is encoded by [`RuleBuilder`]. Reconciled rules consist only of the planner's [`Expr`], because they
//! are read back and compared. The DNS and counting tables also use expressions that `Expr` lacks.

use std::io;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::host::firewall::{
    Base, Expr, Field, Header, Hook, Kind, Meta, Protocol, Register,
};

use super::{
    batch_delimiter, encode, message,
    numbers::{
        BATCH_BEGIN, BATCH_END, DELTABLE, GETCHAIN, GETTABLE, LIST_ELEM, NEWCHAIN, NEWRULE, NEWSET,
        NEWTABLE, chain, expr, rule, set, table,
    },
};
use crate::linux::{
    attributes::Attributes,
    socket::{RawMessage, Socket},
};

/// The register that matches and port rewrites use.
pub(super) const SCRATCH: Register = Register(0);

/// The encoded expressions of a rule. In matches, `equal` selects between `==` and `!=`.
#[derive(Default)]
pub(super) struct RuleBuilder(Attributes);

impl RuleBuilder {
    pub(super) fn from_exprs(expressions: &[Expr]) -> Self {
        expressions.iter().fold(Self::default(), Self::expr)
    }

    pub(super) fn expr(self, expression: &Expr) -> Self {
        self.raw(encode::expression(expression))
    }

    /// Appends an expression, given as its kernel name and attributes.
    pub(super) fn raw(self, (name, data): (&str, Attributes)) -> Self {
        Self(self.0.nest_with(LIST_ELEM, |item| item.text(expr::NAME, name).nest(expr::DATA, data)))
    }

    /// Appends all expressions of another rule.
    pub(super) fn then(self, other: &Self) -> Self {
        Self(self.0.append(&other.0))
    }

    pub(super) fn load(self, base: Header, offset: u32, length: u32, into: Register) -> Self {
        self.expr(&Expr::Payload { base, offset, length, into })
    }

    /// Compares [`SCRATCH`] with a value.
    pub(super) fn compare(self, equal: bool, value: &[u8]) -> Self {
        self.expr(&Expr::Compare { from: SCRATCH, equal, value: value.into() })
    }

    pub(super) fn match_meta(self, key: Meta, equal: bool, value: &[u8]) -> Self {
        self.expr(&Expr::Meta(key, SCRATCH)).compare(equal, value)
    }

    /// Matches an address, or its leading bytes, at an offset in the IP header.
    pub(super) fn match_address(self, offset: u32, equal: bool, prefix: &[u8]) -> Self {
        let length = u32::try_from(prefix.len()).unwrap_or_default();
        self.load(Header::Network, offset, length, SCRATCH).compare(equal, prefix)
    }

    /// Matches the port at an offset in the transport header.
    pub(super) fn match_port(self, offset: u32, equal: bool, port: u16) -> Self {
        self.load(Header::Transport, offset, 2, SCRATCH).compare(equal, &port.to_be_bytes())
    }

    /// Matches the bytes at an offset in the transport header.
    pub(super) fn match_transport(self, offset: u32, value: &[u8]) -> Self {
        let length = u32::try_from(value.len()).unwrap_or_default();
        self.load(Header::Transport, offset, length, SCRATCH).compare(true, value)
    }

    /// Overwrites a port in the packet that an ICMP error quotes.
    pub(super) fn set_quoted_port(self, offset: u32, port: u16) -> Self {
        self.expr(&Expr::Immediate(port.to_be_bytes().into(), SCRATCH)).write_summed(offset, 2)
    }

    /// Overwrites a UDP or TCP port with a constant.
    pub(super) fn set_port(self, protocol: Protocol, offset: u32, port: u16) -> Self {
        self.expr(&Expr::Immediate(port.to_be_bytes().into(), SCRATCH)).write_port(protocol, offset)
    }

    /// Overwrites a UDP or TCP port with [`SCRATCH`], and updates the checksum.
    pub(super) fn write_port(self, protocol: Protocol, offset: u32) -> Self {
        self.write_summed(offset, if protocol == Protocol::Udp { 6 } else { 16 })
    }

    fn write_summed(self, offset: u32, checksum_offset: u32) -> Self {
        let write = encode::payload(Header::Transport, offset, 2)
            .number(expr::PAYLOAD_SREG, encode::register(SCRATCH))
            .number(expr::PAYLOAD_CSUM_TYPE, expr::CSUM_INET)
            .number(expr::PAYLOAD_CSUM_OFFSET, checksum_offset);
        self.raw(("payload", write))
    }

    /// Returns the attributes of a `NEWRULE` message.
    pub(super) fn build(self, table: &str, chain: &str) -> Attributes {
        let location = Attributes::default().text(rule::TABLE, table).text(rule::CHAIN, chain);
        location.nest(rule::EXPRESSIONS, self.0)
    }
}

/// Whether a table exists and can be read.
pub(super) fn has_table(socket: &mut Socket, family: u8, name: &str) -> bool {
    read_table(socket, family, name).is_ok()
}

pub(super) fn read_table(socket: &mut Socket, family: u8, name: &str) -> io::Result<Vec<u8>> {
    socket.request_raw(message(GETTABLE, 0, family, &table_named(name).end()))
}

pub(super) fn table_named(name: &str) -> Attributes {
    Attributes::default().text(table::NAME, name)
}

pub(super) fn has_chain(socket: &mut Socket, family: u8, table: &str, name: &str) -> bool {
    let named = Attributes::default().text(chain::TABLE, table).text(chain::NAME, name).end();
    socket.request_raw(message(GETCHAIN, 0, family, &named)).is_ok()
}

/// Removes a table if it exists.
pub(super) fn remove_table(socket: &mut Socket, family: u8, name: &str) -> io::Result<()> {
    // Check that the table exists first, because a failed transaction takes much longer than this request.
    match read_table(socket, family, name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        found => found?,
    };
    let removal = message(DELTABLE, 0, family, &table_named(name).end());
    socket.transact(vec![
        batch_delimiter(BATCH_BEGIN, &[]),
        removal,
        batch_delimiter(BATCH_END, &[]),
    ])
}

/// An atomic batch of changes to one table.
pub(super) struct Transaction {
    family: u8,
    table: &'static str,
    messages: Vec<RawMessage>,
}

impl Transaction {
    pub(super) fn new(family: u8, table: &'static str) -> Self {
        Self { family, table, messages: vec![batch_delimiter(BATCH_BEGIN, &[])] }
    }

    /// Starts by creating a table that the kernel deletes when the committing socket is closed (Linux 5.12).
    pub(super) fn with_owned_table(family: u8, name: &'static str) -> Self {
        let mut transaction = Self::new(family, name);
        let owned = table_named(name).number(table::FLAGS, table::OWNER);
        transaction.push(NEWTABLE, NLM_F_CREATE | NLM_F_EXCL, owned);
        transaction
    }

    /// Starts by creating an empty table, in place of any existing table with that name.
    pub(super) fn replacing_table(family: u8, name: &'static str) -> Self {
        let mut transaction = Self::new(family, name);
        for (kind, flags) in [(NEWTABLE, NLM_F_CREATE), (DELTABLE, 0), (NEWTABLE, NLM_F_CREATE)] {
            transaction.push(kind, flags, table_named(name));
        }
        transaction
    }

    pub(super) fn push(&mut self, kind: u16, flags: u16, attributes: Attributes) {
        self.messages.push(message(kind, flags, self.family, &attributes.end()));
    }

    /// Adds a base chain with the policy "accept".
    pub(super) fn add_base_chain(&mut self, name: &str, kind: Kind, hook: Hook, priority: i32) {
        let base = Base { kind, hook, priority, drops: false };
        self.push(NEWCHAIN, NLM_F_CREATE, encode::add_chain(self.table, name, Some(&base)));
    }

    /// Adds a set or map that rules fill, and whose elements expire when no rule renews them.
    pub(super) fn add_timed_set(
        &mut self,
        name: &str,
        key: &[Field],
        value: &[Field],
        idle_ms: u64,
    ) {
        let set = encode::define_set(self.table, name, set::TIMED | set::DYNAMIC, key, value);
        self.push(NEWSET, NLM_F_CREATE, set.bytes(set::TIMEOUT, &idle_ms.to_be_bytes()));
    }

    pub(super) fn append_rule(&mut self, chain: &str, rule: RuleBuilder) {
        self.push(NEWRULE, NLM_F_CREATE | NLM_F_APPEND, rule.build(self.table, chain));
    }

    pub(super) fn commit(mut self, socket: &mut Socket) -> io::Result<()> {
        self.messages.push(batch_delimiter(BATCH_END, &[]));
        socket.transact(self.messages)
    }
}

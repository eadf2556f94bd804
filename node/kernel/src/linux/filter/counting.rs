//! Building blocks for `flows` and `sent`: tables that count packets per key in dynamic sets.

use std::io;

use netnode_plan::host::firewall::{Field, Register};

use super::{
    body, encode, message,
    numbers::{GETSETELEM, data, dynset, expr, set},
};
use crate::linux::{
    attributes::{AttributeReader, Attributes},
    socket::Socket,
};

/// The only chain of a counting table.
pub(super) const CHAIN: &str = "counting";
/// Idle time after which a key expires, in milliseconds.
const KEY_TIMEOUT_MS: u64 = 60_000;

/// Defines a dynamic set. The kernel limits it to 65,535 keys, and then doesn't count packets that need a new key. The
/// set states no size, because the kernel would allocate a megabyte of buckets in advance, and visit them in every read.
pub(super) fn set(table: &str, name: &str, key: &[Field]) -> Attributes {
    encode::define_set(table, name, set::TIMED | set::DYNAMIC, key, &[])
        .bytes(set::TIMEOUT, &KEY_TIMEOUT_MS.to_be_bytes())
}

/// Builds an expression that counts the packet in `set`, under the key that starts at register `key`.
pub(super) fn count(set: &str, key: Register) -> (&'static str, Attributes) {
    let counter =
        Attributes::default().text(expr::NAME, "counter").nest(expr::DATA, Attributes::default());
    ("dynset", encode::change_set(set, dynset::UPDATE, key).nest(dynset::EXPRESSION, counter))
}

/// Calls `take` with each key of a set, its byte count and its packet count.
pub(super) fn read(
    socket: &mut Socket,
    family: u8,
    (table, name): (&str, &str),
    mut take: impl FnMut(&[u8], u64, u64),
) -> io::Result<()> {
    let which = Attributes::default().text(set::LIST_TABLE, table).text(set::LIST_SET, name);
    let mut counted = |element: AttributeReader<'_>| {
        let key = element.nested(set::ELEM_KEY)?.get(data::VALUE)?;
        let counter = element.nested(set::ELEM_EXPRESSION)?.nested(expr::DATA)?;
        let number = |kind| counter.get(kind)?.try_into().ok().map(u64::from_be_bytes);
        take(key, number(expr::COUNTER_BYTES)?, number(expr::COUNTER_PACKETS)?);
        Some(())
    };
    socket.stream_raw(message(GETSETELEM, 0, family, &which.end()), |part| {
        let list = body(part).and_then(|read| read.nested(set::LIST_ELEMENTS));
        for (_, element) in list.into_iter().flat_map(AttributeReader::all) {
            counted(AttributeReader(element));
        }
    })
}

//! Building blocks for `flows` and `sent`: tables that count packets per key in dynamic sets.

use std::io;

use netnode_plan::host::firewall::Field;

use super::{
    body, encode, message,
    numbers::{self, GETSETELEM, data, dynset, expr},
};
use crate::linux::{
    attributes::{AttributeReader, Attributes},
    socket::Socket,
};

/// The only chain of a counting table.
pub(super) const CHAIN: &str = "counting";
/// Maximum number of keys per set. Once a set is full, packets that would need a new key are not counted.
const MAX_KEYS: u32 = 65_535;
/// Idle time after which a key expires, in milliseconds.
const KEY_TIMEOUT_MS: u64 = 60_000;

fn new() -> Attributes {
    Attributes::default()
}

/// Defines a dynamic set.
pub(super) fn set(table: &str, name: &str, id: u32, key: &[Field]) -> Attributes {
    use numbers::set;
    new()
        .text(set::TABLE, table)
        .text(set::NAME, name)
        .number(set::FLAGS, set::TIMED | set::DYNAMIC)
        .number(set::KEY_TYPE, encode::concat_type_id(key))
        .number(set::KEY_LEN, encode::concat_len(key))
        .number(set::ID, id)
        .nest(set::DESCRIPTION, new().number(set::SIZE, MAX_KEYS))
        .bytes(set::TIMEOUT, &KEY_TIMEOUT_MS.to_be_bytes())
}

/// Loads header bytes into a register, given by its kernel number.
pub(super) fn load(base: u32, offset: u32, length: u32, into: u32) -> (&'static str, Attributes) {
    let what = new().number(expr::PAYLOAD_DREG, into).number(expr::PAYLOAD_BASE, base);
    ("payload", what.number(expr::PAYLOAD_OFFSET, offset).number(expr::PAYLOAD_LEN, length))
}

/// Builds an expression that counts the packet in `set`, under the key that starts at register `key`.
pub(super) fn count(set: &str, key: u32) -> (&'static str, Attributes) {
    let counter = new().text(expr::NAME, "counter").nest(expr::DATA, new());
    let update = new().text(dynset::SET, set).number(dynset::OPERATION, dynset::UPDATE);
    ("dynset", update.number(dynset::KEY, key).nest(dynset::EXPRESSION, counter))
}

/// Calls `take` with each key of a set, its byte count and its packet count.
pub(super) fn read(
    socket: &mut Socket,
    family: u8,
    (table, name): (&str, &str),
    mut take: impl FnMut(&[u8], u64, u64),
) -> io::Result<()> {
    use numbers::set;
    let which = new().text(set::LIST_TABLE, table).text(set::LIST_SET, name);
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

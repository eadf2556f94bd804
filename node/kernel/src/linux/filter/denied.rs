//! Reads the counters of connection attempts that network policies have denied.

use std::{collections::BTreeMap, fs::File, io};

use netnode_plan::host::firewall::TABLE;

use super::{
    body, dump,
    numbers::{BRIDGE, GETRULE, INET, expr, rule},
};
use crate::linux::{
    attributes::{AttributeReader, Attributes},
    namespace::inside,
    socket::Socket,
};

/// Sums the packet counters of each chain in a namespace's `netnode` tables.
pub(super) fn read(namespace: &File) -> io::Result<BTreeMap<String, u64>> {
    let mut socket = inside(namespace, Socket::netfilter)??;
    let mut counts = BTreeMap::new();
    for family in [INET, BRIDGE] {
        let ours = Attributes::default().text(rule::TABLE, TABLE);
        for bytes in dump(&mut socket, family, GETRULE, ours)? {
            if let Some((chain, packets)) = body(&bytes).and_then(counter) {
                *counts.entry(chain).or_default() += packets;
            }
        }
    }
    Ok(counts)
}

/// The chain and packet count of a rule that has a counter.
fn counter(read: AttributeReader<'_>) -> Option<(String, u64)> {
    let mut list = read.nested(rule::EXPRESSIONS)?.all().map(|(_, bytes)| AttributeReader(bytes));
    let counter = list.find(|it| it.text(expr::NAME) == Some("counter"))?.nested(expr::DATA)?;
    let packets = counter.get(expr::COUNTER_PACKETS)?.try_into().ok()?;
    Some((read.text(rule::CHAIN)?.to_owned(), u64::from_be_bytes(packets)))
}

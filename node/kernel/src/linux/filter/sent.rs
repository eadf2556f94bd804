//! Counts the packets that this host sends to each address over WireGuard. WireGuard's own counters combine
//! all destinations behind a relay.
//!
//! The table has no owner. `flush ruleset` would keep an owned table, and the copy in a saved ruleset would then
//! fail to load.

use std::{collections::BTreeMap, io, net::Ipv4Addr};

use netlink_packet_core::NLM_F_CREATE;
use netnode_plan::{
    host::firewall::{Field, Header, Hook, Kind, Meta, encode_link_name},
    wireguard::LINK,
};

use super::{
    builder::{RuleBuilder, SCRATCH, Transaction, remove_table},
    counting,
    headers::V4,
    numbers::{IP, NEWSET},
};
use crate::linux::socket::Socket;

pub(super) const TABLE: &str = "netnode-sent";
const SET: &str = "hosts";

/// Counts outgoing WireGuard packets by destination, until it is dropped.
#[derive(Debug)]
pub struct SentCounter(Socket);

impl SentCounter {
    /// Installs the counting table.
    ///
    /// # Errors
    /// The kernel rejected the table.
    pub fn start() -> io::Result<Self> {
        let mut socket = Socket::netfilter()?;
        let rule = RuleBuilder::default()
            .match_meta(Meta::OutLink, true, &encode_link_name(LINK))
            .load(Header::Network, V4.destination, V4.length, SCRATCH)
            .raw(counting::count(SET, SCRATCH));
        let mut transaction = Transaction::replacing_table(IP, TABLE);
        // The output hook sees only this host's own packets, and not those that it relays for other hosts.
        transaction.add_base_chain(counting::CHAIN, Kind::Filter, Hook::Output, 0);
        transaction.push(NEWSET, NLM_F_CREATE, counting::set(TABLE, SET, &[Field::V4]));
        transaction.append_rule(counting::CHAIN, rule);
        transaction.commit(&mut socket)?;
        Ok(Self(socket))
    }

    /// Reads the packet count of each destination. A destination expires after one idle minute.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub fn read(&mut self) -> io::Result<BTreeMap<Ipv4Addr, u64>> {
        let mut all = BTreeMap::new();
        counting::read(&mut self.0, IP, (TABLE, SET), |key, _, packets| {
            all.extend(<[u8; 4]>::try_from(key).map(|key| (key.into(), packets)));
        })?;
        Ok(all)
    }
}

impl Drop for SentCounter {
    fn drop(&mut self) {
        // Ignore errors: a leftover table only counts packets, and the next start removes it.
        let _ = remove_table(&mut self.0, IP, TABLE);
    }
}

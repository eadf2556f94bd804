//! Counts the packets that this host sends to each address over WireGuard. WireGuard's own counters combine
//! all destinations behind a relay.
//!
//! The table is owned by a socket, and disappears when the socket is closed.

use std::{collections::BTreeMap, io, net::Ipv4Addr};

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};
use netnode_plan::wireguard::LINK;

use super::{
    batch,
    counting::{self, compare, load, meta},
    message,
    numbers::{BATCH_BEGIN, BATCH_END, IP, NEWCHAIN, NEWRULE, NEWSET, NEWTABLE, expr},
};
use crate::kernel::linux::{attributes::Attributes, socket::Socket};

const NAME: &str = "netnode-sent";
const SET: &str = "hosts";
/// `NF_INET_LOCAL_OUT`, which excludes relayed packets.
const OUTPUT: u32 = 3;
/// Offset of the destination address in an IPv4 header.
const DESTINATION: u32 = 16;

/// Counts outgoing WireGuard packets by destination, until it is dropped.
#[derive(Debug)]
pub struct SentCounter(Socket);

impl SentCounter {
    /// Installs the counting table.
    ///
    /// # Errors
    /// The kernel is older than Linux 5.12.
    pub fn start() -> io::Result<Self> {
        let mut socket = Socket::netfilter()?;
        let new = |kind, flags, attributes: Attributes| {
            message(kind, NLM_F_CREATE | flags, IP, &attributes.end())
        };
        let rule = vec![
            meta(expr::OIFNAME),
            compare(expr::EQ, &counting::link(LINK)),
            load(expr::NETWORK_HEADER, DESTINATION, 4, 1),
            counting::count(SET, 1),
        ];
        socket.transact(vec![
            batch(BATCH_BEGIN, &[]),
            new(NEWTABLE, NLM_F_EXCL, counting::table(NAME)),
            new(NEWCHAIN, 0, counting::chain(NAME, OUTPUT)),
            new(NEWSET, 0, counting::set(NAME, SET, 1, 4)),
            new(NEWRULE, NLM_F_APPEND, counting::rule(NAME, rule)),
            batch(BATCH_END, &[]),
        ])?;
        Ok(Self(socket))
    }

    /// Reads the packet count of each destination. A destination expires after one idle minute.
    ///
    /// # Errors
    /// The kernel can't be read.
    pub fn read(&mut self) -> io::Result<BTreeMap<Ipv4Addr, u64>> {
        let mut all = BTreeMap::new();
        counting::read(&mut self.0, IP, (NAME, SET), |key, _, packets| {
            all.extend(<[u8; 4]>::try_from(key).map(|key| (key.into(), packets)));
        })?;
        Ok(all)
    }
}

//! Detects from netlink notifications that one of our host links has lost an address or a route.

use std::collections::BTreeSet;

use nix::libc::{IFLA_GROUP, RTA_OIF, RTM_DELADDR, RTM_DELLINK, RTM_DELROUTE, RTM_NEWLINK};

use super::{
    GROUP,
    attributes::AttributeReader,
    socket::{HEADER_LEN, split},
};

/// Size of `struct ifinfomsg`.
const LINK_HEADER_LEN: usize = 16;
/// Size of `struct rtmsg`.
const ROUTE_HEADER_LEN: usize = 12;
/// Offset of the link's index in `struct ifinfomsg` and `struct ifaddrmsg`.
const INDEX_OFFSET: usize = 4;

/// Tracks our host links by index.
#[derive(Debug, Default)]
pub(super) struct Removals {
    own_links: BTreeSet<u32>,
    /// The links that have lost an address or a route.
    damaged: BTreeSet<u32>,
}

impl Removals {
    /// Starts with these links. Links created later are learnt from notifications.
    pub(super) fn new(own_links: BTreeSet<u32>) -> Self {
        Self { own_links, damaged: BTreeSet::new() }
    }

    /// Handles a datagram of notifications.
    pub(super) fn handle(&mut self, mut bytes: &[u8]) {
        while let Some((header, message, rest)) = split(bytes) {
            self.handle_message(header.message_type, message.get(HEADER_LEN..).unwrap_or_default());
            bytes = rest;
        }
    }

    /// Whether a link that still exists has lost an address or a route since the last call.
    pub(super) fn take_damaged(&mut self) -> bool {
        !std::mem::take(&mut self.damaged).is_disjoint(&self.own_links)
    }

    fn handle_message(&mut self, kind: u16, body: &[u8]) -> Option<()> {
        let number = |bytes: &[u8]| bytes.first_chunk().copied().map(u32::from_ne_bytes);
        let attribute = |header, kind| number(AttributeReader(body.get(header..)?).get(kind)?);
        let index = match kind {
            RTM_DELROUTE => attribute(ROUTE_HEADER_LEN, RTA_OIF)?,
            _ => number(body.get(INDEX_OFFSET..)?)?,
        };
        match kind {
            RTM_NEWLINK if attribute(LINK_HEADER_LEN, IFLA_GROUP)? == GROUP => {
                self.own_links.insert(index)
            }
            RTM_DELLINK => self.own_links.remove(&index),
            RTM_DELADDR | RTM_DELROUTE if self.own_links.contains(&index) => {
                self.damaged.insert(index)
            }
            _ => false,
        };
        Some(())
    }
}

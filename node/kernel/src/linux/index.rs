//! Caches the indexes of links by their names, in one namespace.

use std::{collections::BTreeMap, io};

use netlink_packet_core::NLM_F_REQUEST;
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{LinkAttribute, LinkMessage},
};
use netnode_plan::records::LinkName;

use super::socket::Socket;

/// A cache of interface indexes by name.
#[derive(Debug, Default)]
pub(super) struct IndexCache(BTreeMap<LinkName, u32>);

impl IndexCache {
    pub(super) fn resolve(&mut self, socket: &mut Socket, name: &LinkName) -> io::Result<u32> {
        if let Some(index) = self.0.get(name) {
            return Ok(*index);
        }
        let mut message = LinkMessage::default();
        message.attributes.push(LinkAttribute::IfName(name.as_str().into()));
        match socket.request(RouteNetlinkMessage::GetLink(message), NLM_F_REQUEST)? {
            Some(RouteNetlinkMessage::NewLink(link)) => {
                self.0.insert(name.clone(), link.header.index);
                Ok(link.header.index)
            }
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }

    /// Clears the cache. Must be called after a link is added or removed.
    pub(super) fn invalidate_indexes(&mut self) {
        self.0.clear();
    }
}

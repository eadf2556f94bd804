//! Caches the indexes of links by their names, in one namespace.

use std::{collections::BTreeMap, io};

use netnode_plan::records::LinkName;

use super::{query, socket::Socket, write::link_named};

/// A cache of interface indexes by name.
#[derive(Debug, Default)]
pub(super) struct IndexCache(BTreeMap<LinkName, u32>);

impl IndexCache {
    pub(super) fn resolve(&mut self, socket: &mut Socket, name: &LinkName) -> io::Result<u32> {
        if let Some(index) = self.0.get(name) {
            return Ok(*index);
        }
        let link = query::link(socket, link_named(name.as_str(), []))?;
        let index = link.ok_or(io::ErrorKind::NotFound)?.header.index;
        self.0.insert(name.clone(), index);
        Ok(index)
    }

    /// Clears the cache. Must be called after a link is added or removed.
    pub(super) fn invalidate_indexes(&mut self) {
        self.0.clear();
    }
}

//! What a host needs before it reaches any other: its stage and address, and where the others are.
//!
//! The table has the announcements, too. But a joiner has no table yet, and a member could delete the rows.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
    sync::Arc,
};

use data_encoding::BASE64;
use netdb::NodeId;
use netnode_plan::wireguard::{Announcement, DEFAULT_PORT, Keys, Stage};
use serde::{Deserialize, Serialize};

use crate::state_file::{StateFile, StateFileError};

/// The file in the state directory. A host that never had a link has none.
pub(crate) const FILE: &str = "wireguard.json";

/// The content of the file. Fields without a comment are those of this host's announcement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stored {
    pub(super) stage: Stage,
    pub(super) serial: u64,
    pub(super) since: u64,
    pub(super) draw: u8,
    pub(super) observed: Vec<SocketAddr>,
    /// Its router has not kept the default port.
    pub(super) has_spare_port: bool,
    pub(super) outside: Outside,
    /// The smallest MTU of its relays, so that a restart doesn't change that of the link.
    pub(super) mtu: Option<u32>,
    /// What `netnode join` was given.
    pub(super) names: Vec<Remembered>,
    /// The announcements of the others.
    pub(super) rows: Vec<Row>,
}

/// What is known of this host's place outside of WireGuard, beside its routes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Outside {
    /// The address by which it has talked to members, which need not be that of the default route.
    pub(super) address: Option<IpAddr>,
    /// A joiner has reached it at a public address.
    pub(super) was_dialled: bool,
    /// Its own address at that time. A router forwards to that address, and to no other.
    pub(super) dialled_on: Option<IpAddr>,
}

impl Outside {
    /// Whether a host with these addresses is still where a joiner has reached it. Without any address it has not moved yet.
    pub(super) fn is_dialable(self, local: &[IpAddr]) -> bool {
        self.was_dialled && self.dialled_on.is_none_or(|at| local.is_empty() || local.contains(&at))
    }

    /// Notes that a joiner has reached a host with these addresses.
    pub(super) fn note_dialled(&mut self, local: &[IpAddr]) {
        // IPv6 prefixes change while a host stays where it is.
        let own = local.iter().find(|at| at.is_ipv4()).or(local.first());
        (self.was_dialled, self.dialled_on) = (true, own.copied());
    }
}

/// A host name or address of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Remembered {
    pub(super) host: String,
    /// `None` if it didn't answer at the join.
    pub(super) node: Option<NodeId>,
}

/// The value of a row, as base64 in JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct Row(pub(super) Arc<[u8]>);

impl TryFrom<String> for Row {
    type Error = data_encoding::DecodeError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        BASE64.decode(text.as_bytes()).map(|bytes| Self(bytes.into()))
    }
}

impl From<Row> for String {
    fn from(Row(bytes): Row) -> Self {
        BASE64.encode(&bytes)
    }
}

impl Stored {
    /// That of the first host of a cluster with WireGuard.
    pub(crate) fn of_founder() -> Self {
        Self { stage: Stage::On, ..Self::default() }
    }

    /// Writes the file, or removes that of an earlier cluster.
    pub(crate) fn prepare(stored: Option<&Self>, state_dir: &Path) -> std::io::Result<()> {
        match stored {
            Some(stored) => Store::new(state_dir).save(stored).map_err(std::io::Error::other),
            None => crate::state_file::remove_file(&state_dir.join(FILE)),
        }
    }

    /// This host's announcement, before a look at the host.
    pub(super) fn announcement(&self, keys: &Keys) -> Announcement {
        let mut own = keys.announcement(self.since, DEFAULT_PORT);
        (own.stage, own.draw) = (self.stage, self.draw);
        own.observed.clone_from(&self.observed);
        own
    }
}

/// The file.
#[derive(Debug)]
pub(super) struct Store(StateFile);

impl Store {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self(StateFile::new(state_dir, FILE))
    }

    pub(super) fn load(&self) -> Result<Stored, StateFileError> {
        self.0.load()
    }

    pub(super) fn save(&self, stored: &Stored) -> Result<(), StateFileError> {
        self.0.save(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_was_dialled_is_public_only_where_it_was() {
        let [home, cafe, v6] =
            ["192.168.1.2", "10.0.0.7", "2001:db8::2"].map(|at| at.parse().unwrap());
        let mut outside = Outside::default();
        assert!(!outside.is_dialable(&[home]));
        outside.note_dialled(&[v6, home]);
        assert!(outside.is_dialable(&[home]) && outside.is_dialable(&[]));
        assert!(!outside.is_dialable(&[cafe, v6]));
    }
}

//! Persists the state that a host needs before it can reach any peer: its stage, its address and the peers'
//! announcements.
//!
//! The table also contains the announcements, but a joining host has no table yet, and a member could delete
//! the rows.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use data_encoding::BASE64;
use netdb::NodeId;
use netnode_plan::wireguard::{Announcement, DEFAULT_PORT, Keys, Stage, is_public};
use serde::{Deserialize, Serialize};

use crate::{
    runtime::{
        state_dir::StateEntry,
        state_file::{Recovery, StateFile, StateFileError, remove_file},
    },
    settings::Endpoint,
};

const RECOVERY: Recovery = Recovery::Manual(
    "move the file aside and start netnode. If this host then can't reach the other hosts, run `netnode join` again",
);

/// The contents of the file. Undocumented fields mirror this host's announcement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StoredState {
    pub(super) stage: Stage,
    pub(super) serial: u64,
    pub(super) since: u64,
    pub(super) draw: u8,
    pub(super) observed: Vec<SocketAddr>,
    /// Whether the host uses its spare port, because its router did not preserve the default port.
    pub(super) has_spare_port: bool,
    pub(super) outside: UnderlayInfo,
    /// The smallest MTU among the host's relays, stored so that a restart does not change the interface's
    /// MTU.
    pub(super) mtu: Option<u32>,
    /// The host names and addresses that were passed to `netnode join`.
    pub(super) names: Vec<PeerName>,
    /// Whether `netnode init` was told not to encrypt. The daemon's first start records that in the table.
    pub(super) is_declined: bool,
    /// The members with which this host may still exchange clear text during the switch to WireGuard. A member that
    /// joins later, or a lost file, therefore means no clear text. `None` in the files of earlier releases.
    pub(super) clear_peers: Option<BTreeSet<NodeId>>,
    /// The SSH ports that were reachable through the tunnel before an upgrade closed the other ports. `None` in the files
    /// of earlier releases.
    pub(super) ssh_ports: Option<BTreeSet<u16>>,
    /// The announcements of the other hosts.
    pub(super) rows: Vec<Row>,
}

/// Facts about this host's reachability outside the tunnel that its routes do not show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct UnderlayInfo {
    /// The local address used to reach members, which may differ from the default route's source address.
    pub(super) address: Option<IpAddr>,
    /// Whether a joining host has reached this host at a public address.
    pub(super) was_dialled: bool,
    /// The local address that this host had when a joining host reached it. A router's port forwarding works only while
    /// the host keeps that address.
    pub(super) dialled_on: Option<IpAddr>,
}

impl UnderlayInfo {
    /// Whether the host still has the address on which a joiner reached it. A host with no addresses is
    /// assumed not to have moved.
    pub(super) fn is_dialable(self, local: &[IpAddr]) -> bool {
        self.was_dialled && self.dialled_on.is_none_or(|at| local.is_empty() || local.contains(&at))
    }

    /// Records that a joiner reached this host while it had the addresses `local`.
    pub(super) fn record_dialled(&mut self, local: &[IpAddr]) {
        // Prefer IPv4, because IPv6 prefixes change even when a host does not move.
        let own = local.iter().find(|at| at.is_ipv4()).or(local.first());
        (self.was_dialled, self.dialled_on) = (true, own.copied());
    }
}

/// A host name or address of a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerName {
    pub(super) host: String,
    /// The member's ID, or `None` if it is unknown, for example because the member did not respond during the join.
    pub(super) node: Option<NodeId>,
}

/// A host's signed announcement as stored in the table, serialised as base64.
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

impl StoredState {
    /// Returns the initial state of a host that uses WireGuard from the start.
    pub(crate) fn encrypted() -> Self {
        let (clear_peers, ssh_ports) = (Some(BTreeSet::new()), Some(BTreeSet::new()));
        Self { stage: Stage::On, clear_peers, ssh_ports, ..Self::default() }
    }

    /// Returns the initial state for the first host of a cluster without encryption.
    pub(crate) fn declined() -> Self {
        Self { is_declined: true, ..Self::default() }
    }

    pub(crate) fn uses_wireguard(&self) -> bool {
        self.stage > Stage::Off
    }

    /// Fills in the fields that the files of earlier releases lack.
    pub(super) fn migrate(&mut self, members: BTreeSet<NodeId>, ssh_ports: fn() -> BTreeSet<u16>) {
        let is_switching = matches!(self.stage, Stage::Ready | Stage::Both);
        self.clear_peers.get_or_insert(if is_switching { members } else { BTreeSet::new() });
        let had_link = self.stage > Stage::Off;
        self.ssh_ports.get_or_insert_with(|| had_link.then(ssh_ports).unwrap_or_default());
    }

    /// Writes the file and its copy, or removes a previous cluster's files if `stored` is `None`.
    pub(crate) fn prepare(stored: Option<&Self>, state_dir: &Path) -> io::Result<()> {
        let store = Store::new(state_dir);
        [StateEntry::WireGuard, StateEntry::InitialWireGuard].into_iter().try_for_each(|name| {
            match stored {
                Some(stored) => store.file(name).save(stored).map_err(io::Error::other),
                None => remove_file(&state_dir.join(name)),
            }
        })
    }

    /// Fills in what the file lacks from `own`, the announcement that this host last published. `further` contains the
    /// addresses of the `advertise_additional` setting.
    pub(super) fn complete_from(&mut self, own: &Announcement, further: &[IpAddr]) {
        if self.stage == Stage::Off && self.serial < own.serial {
            // The file is lost or out of date. The host must not announce `Off`, because the other hosts would remove
            // it as a peer, and the tunnel may be its only path to them.
            (self.stage, self.since, self.draw) = (own.stage, own.since, own.draw);
            self.observed.clone_from(&own.observed);
            self.has_spare_port = own.port == own.addresses().spare_port();
            let mut uplinks = own.local.clone();
            uplinks.retain(|at| !further.contains(at));
            self.outside.address = uplinks.first().copied();
            let has_public_address = own.local.iter().any(|at| at.is_ipv4() && is_public(*at));
            if own.is_public && own.name.is_none() && !has_public_address {
                self.outside.record_dialled(&uplinks);
            }
        }
        // Files from older releases lack the local address at which this host was reached.
        if self.outside.was_dialled && self.outside.dialled_on.is_none() {
            self.outside.record_dialled(&own.local);
        }
    }

    /// Adds the host names among `contacts`, the arguments of `netnode join`. The names are missing if the file was lost,
    /// or if WireGuard was off during the join.
    pub(super) fn add_names(&mut self, contacts: &[String]) {
        for (host, _) in contacts.iter().filter_map(|contact| Endpoint::split(contact)) {
            if host.parse::<IpAddr>().is_err() && self.names.iter().all(|name| name.host != host) {
                self.names.push(PeerName { host: host.to_owned(), node: None });
            }
        }
    }

    /// Builds this host's initial announcement, without uplink information.
    pub(super) fn announcement(&self, keys: &Keys) -> Announcement {
        let mut own = keys.announcement(self.since, DEFAULT_PORT);
        (own.stage, own.draw) = (self.stage, self.draw);
        own.observed.clone_from(&self.observed);
        own
    }
}

/// Loads and saves the WireGuard state file.
#[derive(Debug)]
pub(super) struct Store {
    state_dir: PathBuf,
}

impl Store {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self { state_dir: state_dir.to_owned() }
    }

    pub(super) fn load(&self) -> Result<StoredState, StateFileError> {
        let is_missing =
            matches!(self.state_dir.join(StateEntry::WireGuard).try_exists(), Ok(false));
        self.file(if is_missing { StateEntry::InitialWireGuard } else { StateEntry::WireGuard })
            .load()
    }

    /// Replaces the file, and removes the copy of the initial state, which is then out of date.
    pub(super) fn save(&self, stored: &StoredState) -> io::Result<()> {
        self.file(StateEntry::WireGuard).save(stored).map_err(io::Error::other)?;
        remove_file(&self.state_dir.join(StateEntry::InitialWireGuard))
    }

    fn file(&self, name: StateEntry) -> StateFile {
        StateFile::new(&self.state_dir, name, RECOVERY)
    }
}

#[cfg(test)]
mod tests {
    use netdb::{ClusterId, Identity};

    use super::*;

    fn published() -> Announcement {
        let keys = Keys::new(ClusterId([7; 16]), &Identity::from_bytes(&[1; Identity::LEN]));
        let mut own = keys.announcement(5, DEFAULT_PORT);
        (own.stage, own.serial, own.draw) = (Stage::On, 9, 1);
        own
    }

    #[test]
    fn lost_file_is_restored_from_the_published_announcement() {
        let [private, lan] = ["10.9.0.1", "192.168.1.2"].map(|at| at.parse().unwrap());
        let mut own = published();
        (own.local, own.is_public) = (vec![private, lan], true);
        own.port = own.addresses().spare_port();
        let mut stored = StoredState::default();
        stored.complete_from(&own, &[private]);
        assert_eq!((stored.stage, stored.since, stored.draw), (Stage::On, 5, 1));
        assert_eq!(stored.outside.address, Some(lan));
        assert!(stored.has_spare_port && stored.outside.is_dialable(&own.local));
        assert!(!stored.outside.is_dialable(&[private]));
    }

    #[test]
    fn only_a_file_of_an_earlier_release_keeps_ssh_open_or_allows_clear_text() {
        let (members, none) = (BTreeSet::from([NodeId([2; 16])]), BTreeSet::new());
        let migrated = |mut stored: StoredState| {
            stored.migrate(members.clone(), || [22].into());
            (stored.clear_peers.unwrap(), stored.ssh_ports.unwrap().len())
        };
        let old = |text| serde_json::from_str::<StoredState>(text).unwrap();
        assert_eq!(migrated(old(r#"{"stage":"on"}"#)), (none.clone(), 1));
        assert_eq!(migrated(old(r#"{"stage":"both"}"#)), (members.clone(), 1));
        assert_eq!(migrated(old("{}")), (none.clone(), 0));
        assert_eq!(migrated(StoredState::encrypted()), (none, 0));
    }

    #[test]
    fn each_join_name_is_added_once_and_addresses_are_skipped() {
        let mut stored = StoredState::default();
        stored.add_names(&["a.example:7940".into(), "192.0.2.1".into(), "[2001:db8::1]:7".into()]);
        stored.add_names(&["b.example".into(), "a.example".into()]);
        assert!(stored.names.iter().map(|name| &name.host).eq(["a.example", "b.example"]));
    }

    #[test]
    fn file_that_was_saved_after_the_last_announcement_is_kept() {
        let own = published();
        let saved = StoredState { serial: own.serial, ..StoredState::default() };
        let mut stored = saved.clone();
        stored.complete_from(&own, &[]);
        assert_eq!(stored, saved);
    }

    #[test]
    fn host_counts_as_reachable_only_while_it_keeps_the_address_at_which_a_joiner_reached_it() {
        let [home, cafe, v6] =
            ["192.168.1.2", "10.0.0.7", "2001:db8::2"].map(|at| at.parse().unwrap());
        let mut outside = UnderlayInfo::default();
        assert!(!outside.is_dialable(&[home]));
        outside.record_dialled(&[v6, home]);
        assert!(outside.is_dialable(&[home]) && outside.is_dialable(&[]));
        assert!(!outside.is_dialable(&[cafe, v6]));
    }
}

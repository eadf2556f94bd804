//! Binds the state directory to a machine, so that a cloned disk doesn't take the original host's place.
//!
//! On another machine, the host is held on standby until the user says whether the machine is a restored host or a
//! clone. A missing ID, a damaged record or a full disk must never hold a host.

mod firmware;
mod id;

use std::{
    io,
    path::{Path, PathBuf},
};

use netdb::{NetDb, Stopped};
use netnode_api::doctor::Cause;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::id::MachineId;
use crate::runtime::{
    fallbacks::Fallback,
    state_dir::StateEntry,
    state_file::{Recovery, StateFile, remove_file},
    tasks,
};

const SAVE: Fallback = Fallback::note(
    Cause::Disk,
    "record this machine's ID",
    "a clone of this disk could take this host's place. Free some space, and restart netnode",
);

/// The machine on which the daemon runs, compared with the machine that its state directory belongs to.
#[derive(Clone)]
pub(crate) struct Machine {
    state_dir: PathBuf,
    current: Record,
    is_recorded: bool,
    /// While the host is held on standby, the ID of the machine that the state comes from.
    original: watch::Sender<Option<MachineId>>,
}

/// The content of the state file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The host's ID. Release 0.5.0 keeps the file when it leaves, so the record may belong to an earlier membership.
    host: Option<String>,
    machine: Option<MachineId>,
}

impl Machine {
    /// Compares this machine with the record. Call this before the node is opened.
    pub(crate) fn examine(state_dir: &Path) -> Self {
        // Opening the node reports an unreadable identity.
        let host = NetDb::stored_id(state_dir).ok().flatten().map(|it| it.to_string());
        Self::compare(state_dir, Record { host, machine: firmware::read() })
    }

    fn compare(state_dir: &Path, current: Record) -> Self {
        let stored = current.host.as_ref().map(|_| file(state_dir).load_or_default::<Record>());
        let stored = stored.filter(|it| it.host == current.host).and_then(|it| it.machine);
        let is_recorded = stored == current.machine;
        let original =
            stored.filter(|it| current.machine.as_ref().is_some_and(|own| own.differs_from(it)));
        let original = watch::Sender::new(original);
        Self { state_dir: state_dir.to_owned(), current, is_recorded, original }
    }

    /// Whether the host is held on standby.
    pub(crate) fn is_held(&self) -> bool {
        self.original.borrow().is_some()
    }

    /// Returns once the host is not held.
    pub(crate) async fn released(&self) {
        // The channel can't close, because `self` is a sender.
        let _ = self.original.subscribe().wait_for(Option::is_none).await;
    }

    /// If the host is held, says why, and how to end the standby.
    pub(crate) fn fault(&self) -> Option<String> {
        let (original, own) = (self.original.borrow().clone()?, self.current.machine.as_ref()?);
        Some(format!(
            "this machine ({own}) stays out of the cluster, because netnode's state comes from another machine \
             ({original}). If this machine replaces that machine permanently, run `netdbctl host confirm restored`. \
             If you keep both machines, run `netdbctl host confirm clone` on this machine"
        ))
    }

    /// Records this machine, unless the host is held. The state directory must be locked.
    pub(crate) async fn record(&self) {
        if !self.is_held() && !self.is_recorded && self.current.machine.is_some() {
            self.save().await;
        }
    }

    /// Makes this machine the host's machine, and ends the standby. Returns whether the host was held.
    pub(crate) async fn take_over(&self, db: &NetDb) -> Result<bool, Stopped> {
        if !self.is_held() {
            return Ok(false);
        }
        self.save().await;
        db.end_hold().await?;
        self.original.send_replace(None);
        tracing::info!("this machine has taken the host's place, and is joining the cluster");
        Ok(true)
    }

    async fn save(&self) {
        let (state_dir, record) = (self.state_dir.clone(), self.current.clone());
        let save = move || {
            let saved = file(&state_dir).save(&record).map_err(io::Error::other);
            // An outdated record would hold the host at its next start, and removing a file needs no free space.
            saved.or_else(|error| forget(&state_dir).and(Err(error)))
        };
        SAVE.check(tasks::blocking(save).await);
    }
}

/// Removes the record, so that the next start records its machine.
pub(crate) fn forget(state_dir: &Path) -> io::Result<()> {
    remove_file(&state_dir.join(StateEntry::Machine))
}

fn file(state_dir: &Path) -> StateFile {
    StateFile::new(state_dir, StateEntry::Machine, Recovery::Rebuild)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Starts `host` on the machine with this serial number, and returns whether the host is held.
    async fn is_held(dir: &Path, host: &str, serial: &str) -> bool {
        let current = Record { host: Some(host.to_owned()), machine: MachineId::serial(serial) };
        let machine = Machine::compare(dir, current);
        machine.record().await;
        machine.is_held()
    }

    #[tokio::test]
    async fn only_the_same_host_on_a_machine_with_another_id_is_held() {
        let dir = tempfile::tempdir().unwrap();
        for (host, serial, expected) in [
            ("a", "sn-1", false),
            ("a", "sn-2", true),
            ("a", "sn-2", true),
            ("a", "", false),
            ("a", "sn-2", true),
            ("a", "sn-1", false),
            ("b", "sn-2", false),
            ("b", "sn-1", true),
        ] {
            assert_eq!(is_held(dir.path(), host, serial).await, expected, "{host} on {serial}");
        }
    }

    #[tokio::test]
    async fn a_damaged_record_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(StateEntry::Machine), "{\"version\":1,\"ho").unwrap();
        assert!(!is_held(dir.path(), "a", "sn-1").await);
        assert!(is_held(dir.path(), "a", "sn-2").await);
    }
}

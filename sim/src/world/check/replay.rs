//! Checks that replaying watch events reproduces the rows: a row's events arrive in order, exactly once, and
//! with the correct old value.

use std::{
    borrow::Borrow,
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb_core::{
    entry::{Entry, RowKey},
    view::{Event, EventKind, OwnerState},
};
use netdb_gossip_core::{copy_on_write::Shared, identity::Name};

use super::{Check, Verdict, convergence::networks, find};
use crate::world::{Host, World};

/// The rows reconstructed from the events of one watcher.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// The rows, by network. To save memory across all views, a row's key is stored only in its entry.
    rows: BTreeMap<Arc<Name>, Shared<BTreeSet<ReportedRow>>>,
    snapshot_ended: bool,
    /// By network, the number of rows created, deleted or changed since the snapshot.
    changes: BTreeMap<String, u64>,
}

/// A row as last reported, ordered by its key.
#[derive(Clone, Debug)]
struct ReportedRow(Arc<Entry>, OwnerState);

impl Borrow<RowKey> for ReportedRow {
    fn borrow(&self) -> &RowKey {
        &self.0.row
    }
}
impl Ord for ReportedRow {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.row.cmp(&other.0.row)
    }
}
impl PartialOrd for ReportedRow {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
impl PartialEq for ReportedRow {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}
impl Eq for ReportedRow {}

/// The invariant's name.
pub const NAME: &str = "event order";

impl View {
    /// Applies an event; an error says how it contradicts the events before.
    pub fn replay(&mut self, event: &Event) -> Verdict {
        let state = event.owner_state;
        self.count_change(event);
        match &event.kind {
            EventKind::SnapshotEnd if self.snapshot_ended => Err("the snapshot ended twice".into()),
            EventKind::SnapshotEnd => {
                self.snapshot_ended = true;
                Ok(())
            }
            EventKind::Created { new } => {
                match self.replace_row(&event.network, ReportedRow(Arc::clone(new), state)) {
                    None => Ok(()),
                    Some(ReportedRow(old, _)) => {
                        Err(format!("created {} over {}", show(new), show(&old)))
                    }
                }
            }
            EventKind::Updated { old, new } => {
                let reported =
                    self.replace_row(&event.network, ReportedRow(Arc::clone(new), state));
                match reported {
                    Some(ReportedRow(reported, before)) if reported.value == old.value => {
                        let news = old.value != new.value || before != state;
                        if news {
                            Ok(())
                        } else {
                            Err(format!("updated to what it was: {}", show(new)))
                        }
                    }
                    reported => Err(format!(
                        "updated {} to {}, but told before was {}",
                        show(old),
                        show(new),
                        reported.map_or_else(
                            || "nothing".into(),
                            |ReportedRow(reported, _)| show(&reported)
                        ),
                    )),
                }
            }
            EventKind::Deleted { old, .. } => {
                let rows = self.rows.get_mut(&event.network);
                match rows.and_then(|rows| rows.take(&old.row)) {
                    Some(ReportedRow(reported, _)) if reported.value == old.value => Ok(()),
                    reported => Err(format!(
                        "deleted {}, but told before was {}",
                        show(old),
                        reported.map_or_else(
                            || "nothing".into(),
                            |ReportedRow(reported, _)| show(&reported)
                        ),
                    )),
                }
            }
        }
    }

    /// Stores a row as reported; returns what was reported before.
    fn replace_row(&mut self, network: &Arc<Name>, reported: ReportedRow) -> Option<ReportedRow> {
        let rows = match self.rows.get_mut(network) {
            Some(rows) => rows,
            None => self.rows.entry(Arc::clone(network)).or_default(),
        };
        rows.replace(reported)
    }

    fn count_change(&mut self, event: &Event) {
        let changed = match &event.kind {
            EventKind::Updated { old, new } => old.value != new.value,
            EventKind::Created { .. } | EventKind::Deleted { .. } => true,
            EventKind::SnapshotEnd => false,
        };
        if changed && self.snapshot_ended {
            *self.changes.entry(event.network.to_string()).or_default() += 1;
        }
    }

    /// Copies the rows of another watcher's view (copy-on-write).
    pub(crate) fn take_over(&mut self, other: &Self) {
        self.rows = other.rows.clone();
    }

    /// The number of rows of a network that were created, deleted or changed since the snapshot.
    pub fn changes(&self, network: &str) -> u64 {
        self.changes.get(network).copied().unwrap_or(0)
    }

    /// The row's entry from the last watch event. A later write of the same value causes no event, so it is not
    /// reflected here.
    pub fn standing(&self, network: &Arc<Name>, row: &RowKey) -> Option<&Arc<Entry>> {
        self.rows.get(network)?.get(row).map(|ReportedRow(entry, _)| entry)
    }

    /// The number of rows.
    pub fn len(&self) -> usize {
        self.rows.values().map(|rows| rows.len()).sum()
    }

    /// Whether there are no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.values().all(|rows| rows.is_empty())
    }
}

/// Describes a write.
pub fn show(entry: &Entry) -> String {
    format!("{}/{} {:?}", entry.row.table, key_words(&entry.row.key), entry.dot)
}

/// A key as text if it is printable ASCII, else in hexadecimal.
pub fn key_words(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if text.chars().all(|c| c.is_ascii_graphic()) => text.to_owned(),
        _ => key.iter().fold(String::new(), |text, byte| format!("{text}{byte:02x}")),
    }
}

/// Describes an event.
pub fn words(event: &Event) -> String {
    let network = &event.network;
    match &event.kind {
        EventKind::Created { new } => format!("created {network}/{}", show(new)),
        EventKind::Updated { old, new } => {
            format!("updated {network}/{} over {:?} {:?}", show(new), old.dot, event.owner_state)
        }
        EventKind::Deleted { old, reason } => format!("deleted {network}/{} {reason:?}", show(old)),
        EventKind::SnapshotEnd => "snapshot end".into(),
    }
}

/// Checks that, after convergence, every replayed view equals the rows that the node lists.
pub struct ReplayEqualsRows;

impl Check for ReplayEqualsRows {
    fn name(&self) -> &'static str {
        NAME
    }

    fn at_rest(&mut self, world: &World) -> Verdict {
        let names = networks(world);
        let hosts = world.running();
        // Pair each host with the previous host whose watch uses the same filter. If both hosts share the same rows in
        // memory, checking one of them covers both.
        let (mut last, mut before) = (BTreeMap::new(), BTreeMap::new());
        for host in hosts.iter().filter(|host| world.view(**host).is_some()) {
            let sees_failed = world.host(*host).is_some_and(Host::sees_failed);
            before.extend(last.insert(sees_failed, *host).map(|alike| (*host, alike)));
        }
        let wrong = find(&hosts, |host| {
            let view = world.view(host)?;
            let alike = before.get(&host).copied();
            let gone = view.rows.keys().map(|name| &**name).filter(|name| !names.contains(name));
            let mut differ = names
                .iter()
                .chain(gone)
                .filter(|name| alike.is_none_or(|alike| !shares_memory(world, host, alike, name)));
            differ.find_map(|name| check_view(world, host, view, name).err())
        });
        wrong.map_or(Ok(()), Err)
    }
}

/// Whether two hosts share the memory of both their listed rows and their replayed rows for a network.
fn shares_memory(world: &World, one: usize, other: usize, network: &Name) -> bool {
    let reported = |host| world.view(host)?.rows.get(network);
    let reported = reported(one).zip(reported(other)).is_some_and(|(one, other)| one.is(other));
    reported && world.shares_view(one, other, network)
}

/// Checks that a host's replayed view of a network equals the rows that the host lists.
fn check_view(world: &World, host: usize, view: &View, network: &Name) -> Verdict {
    let listed = world.watched_rows(host, network);
    // Only watchers that include the rows of failed nodes get events about owner states.
    let with_state = world.host(host).is_some_and(Host::sees_failed);
    let nothing = BTreeSet::new();
    let reported = view.rows.get(network).map_or(&nothing, |rows| rows);
    let differs = reported.iter().zip(&listed).find(|(ReportedRow(reported, state), (_, row))| {
        reported.row != row.entry.row
            || reported.value != row.entry.value
            || (with_state && *state != row.owner_state)
    });
    if let Some((ReportedRow(reported, state), (_, row))) = differs {
        return Err(format!(
            "n{host} lists {network}/{} {:?}, but its watcher was told {} {state:?}",
            show(&row.entry),
            row.owner_state,
            show(reported),
        ));
    }
    let (count, reported) = (listed.len(), reported.len());
    if reported != count {
        let what =
            format!("n{host} lists {count} rows of {network}, its watcher was told of {reported}");
        return Err(what);
    }
    Ok(())
}

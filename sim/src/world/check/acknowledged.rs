//! Checks that no acknowledged write is lost while its owner is alive.
//!
//! After convergence, a row must hold its last acknowledged write, or a scenario write that is no older.
//! There is one exception: if a limit or a member's expiry purges a tombstone during a partition, the delete can't
//! override a concurrent write on the other side. Any write without a causal successor may then win.
//!
//! During the run, even under faults, each owner's own rows must hold the last acknowledged write or a later
//! write.

use std::{collections::BTreeMap, sync::Arc};

use netdb_core::{
    entry::{Entry, Lifetime, RowKey},
    view::Filter,
};
use netdb_gossip_core::identity::Name;

use super::{Check, Verdict};
use crate::{ledger::History, world::World};

/// Compares rows with acknowledged writes: at one host each second, and at all hosts at rest.
#[derive(Default)]
pub struct Acknowledged {
    host_cursor: usize,
}

impl Check for Acknowledged {
    fn name(&self) -> &'static str {
        "no acknowledged write lost"
    }

    fn tick(&mut self, world: &World) -> Verdict {
        self.host_cursor = (self.host_cursor + 1) % world.hosts().len().max(1);
        if world.is_running(self.host_cursor) {
            check_own_rows(world, self.host_cursor)
        } else {
            Ok(())
        }
    }

    fn at_rest(&mut self, world: &World) -> Verdict {
        for network in world.ledger.networks() {
            let Some(host) = world.attached(&network).first().copied() else { continue };
            let rows = world.rows_of(host, &network);
            for (name, row, history) in world.ledger.rows().filter(|(name, ..)| **name == network) {
                if !history.excused && is_owner_alive(world, name, row) {
                    check_row(&rows, row, history, world.forgets_tombstones).map_err(|what| {
                        format!("{name}/{}: {what} on n{host}", describe_row(row))
                    })?;
                }
            }
        }
        Ok(())
    }
}

/// Checks a host's own `Owner` rows.
fn check_own_rows(world: &World, host: usize) -> Verdict {
    let Some(owner) = world.host(host).map(|host| host.id) else { return Ok(()) };
    let lifetime = Some(Lifetime::Owner);
    let listed = world.list(host, &Filter { owner: Some(owner), lifetime, ..Filter::default() });
    let listed: BTreeMap<_, _> = listed
        .into_iter()
        .map(|(name, row)| ((Name::clone(&name), row.entry.row.clone()), row.entry))
        .collect();
    for (name, row, history) in world.ledger.rows().filter(|(_, row, _)| row.owner == owner) {
        let acknowledged = history.writes.iter().rposition(|write| write.acknowledged);
        let Some(since) = acknowledged.and_then(|last| history.writes.get(last..)) else {
            continue;
        };
        let standing = listed.get(&(name.clone(), row.clone()));
        let value = standing.and_then(|entry| entry.value.as_ref());
        if !since.iter().any(|write| write.value.as_ref() == value) {
            let what = format!("its owner n{host} shows {}", describe_dot(standing));
            return Err(format!("{name}/{}: {what}", describe_row(row)));
        }
    }
    Ok(())
}

fn is_owner_alive(world: &World, network: &Name, row: &RowKey) -> bool {
    row.lifetime == Lifetime::Cluster
        || world
            .attached(network)
            .iter()
            .any(|host| world.host(*host).is_some_and(|h| h.id == row.owner))
}

fn describe_row(row: &RowKey) -> String {
    format!("{}/{} ({})", row.table, super::replay::key_words(&row.key), row.lifetime)
}

fn check_row(
    rows: &BTreeMap<RowKey, Arc<Entry>>,
    row: &RowKey,
    history: &History,
    lenient: bool,
) -> Verdict {
    let Some(last) = history.last_acknowledged() else { return Ok(()) };
    let standing = rows.get(row);
    if row.lifetime == Lifetime::Owner {
        // Compare values instead of write IDs (dots), because a restarted node rewrites the same value with a new write
        // ID.
        let (is, should) = (standing.and_then(|e| e.value.as_ref()), last.value.as_ref());
        return if is == should {
            Ok(())
        } else {
            Err(format!("{} stands instead of {:?}", describe_dot(standing), last.dot))
        };
    }
    if lenient {
        let replaced = history.replaced();
        let mut open = history.writes.iter().filter(|write| !replaced.contains(&write.dot));
        let may_stand = match standing {
            Some(entry) => open.any(|write| write.dot == entry.dot),
            None => open.any(|write| write.value.is_none()),
        };
        return if may_stand { Ok(()) } else { Err(format!("{} stands", describe_dot(standing))) };
    }
    let fits = if let Some(entry) = standing {
        let known = history.writes.iter().any(|write| write.dot == entry.dot);
        let order = (entry.at, entry.dot.writer.node);
        known && order >= (last.at, last.dot.writer.node)
    } else {
        let later = |write: &&crate::ledger::Issued| {
            write.value.is_none()
                && (write.at, write.dot.writer.node) >= (last.at, last.dot.writer.node)
        };
        history.writes.iter().any(|write| later(&write))
    };
    if fits {
        Ok(())
    } else {
        Err(format!("{} stands instead of {:?}", describe_dot(standing), last.dot))
    }
}

fn describe_dot(standing: Option<&Arc<Entry>>) -> String {
    standing.map_or_else(|| "nothing".into(), |entry| format!("{:?}", entry.dot))
}

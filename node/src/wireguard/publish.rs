//! Publishes this host's announcement when it changes or its row is overwritten, and keeps the state file up
//! to date.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use netnode_api::doctor::Cause;
use netnode_plan::wireguard::{Announcement, Keys, SPACING, Stage};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    WireGuard,
    store::{Row, Store, StoredState},
};
use crate::{
    cluster::clock::local_time_s,
    runtime::{fallbacks::Fallback, tasks},
};

const PUBLISH: Fallback =
    Fallback::retried(Cause::WireGuard, "advertise this host's WireGuard configuration");
const SAVE: Fallback =
    Fallback::note(Cause::Disk, "save the WireGuard state", "netnode keeps trying");

/// Minimum interval between repairs of the row, so that a member that keeps overwriting it cannot cause a
/// write storm.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum interval between file writes if only other hosts' announcements have changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait for a write to become durable. The write itself takes effect immediately.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// A duplicate node is reported once another process has written this node's announcement this many times in
/// a minute. Restoring a host from a backup causes only one such write.
const DUPLICATE_THRESHOLD: usize = 3;

/// Spawns the tasks that publish this host's WireGuard announcement and save the state file, until the node stops.
pub(super) fn start(
    wireguard: &WireGuard,
    keys: Arc<Keys>,
    (store, stored): (Store, StoredState),
    copied: watch::Sender<bool>,
) {
    let (published, serial) = watch::channel(stored.serial);
    let state = (wireguard.clone(), keys, published, copied);
    tasks::restartable("the WireGuard publisher", state, |(it, keys, published, copied)| {
        Box::pin(publish(it.clone(), keys, published, copied))
    });
    let state = (wireguard.clone(), Arc::new(store), stored, serial);
    tasks::restartable("the WireGuard state writer", state, |(it, store, saved, serial)| {
        Box::pin(save(it.clone(), store, saved, serial))
    });
}

async fn publish(
    mut wireguard: WireGuard,
    keys: &Keys,
    published: &watch::Sender<u64>,
    copied: &watch::Sender<bool>,
) -> Option<()> {
    let node = wireguard.db.id();
    let (mut last, mut foreign_writes) =
        (None::<(Announcement, Vec<u8>, Instant)>, Vec::<Instant>::new());
    loop {
        let mut own = wireguard.status.borrow_and_update().own.clone();
        let view = Arc::clone(&wireguard.view.borrow_and_update());
        let current = view.directory.get(node).map_or(0, |current| current.serial);
        own.serial = *published.borrow();
        let is_new = last.as_ref().is_none_or(|(announced, ..)| *announced != own);
        let is_broken =
            last.as_ref().is_some_and(|(_, row, _)| view.own_row.as_deref() != Some(row));
        let is_due = last.as_ref().is_some_and(|(.., at)| at.elapsed() >= REPAIR_INTERVAL);
        let has_row = own.stage > Stage::Off || own.preference.is_some() || current > 0;
        if has_row && (is_new || is_broken && is_due) {
            foreign_writes.extend((last.is_some() && current > own.serial).then(Instant::now));
            own.serial = own.serial.max(current).saturating_add(1).max(local_time_s());
            published.send_replace(own.serial);
            let row = keys.sign(&own);
            // Wait only briefly for the write to become durable. After a timeout, the write continues in the
            // background.
            if let Ok(written) =
                timeout(WRITE_TIMEOUT, wireguard.table.upsert(node.0, row.clone())).await
            {
                PUBLISH.check(written);
            }
            last = Some((own, row, Instant::now()));
            sleep(SPACING).await;
            continue;
        }
        foreign_writes.retain(|at| at.elapsed() < Duration::from_mins(1));
        copied.send_replace(foreign_writes.len() >= DUPLICATE_THRESHOLD);
        tokio::select! {
            changed = wireguard.status.changed() => changed.ok()?,
            changed = wireguard.view.changed() => changed.ok()?,
            () = sleep(REPAIR_INTERVAL), if is_broken || !foreign_writes.is_empty() => {}
        }
    }
}

async fn save(
    mut wireguard: WireGuard,
    store: &Arc<Store>,
    saved: &mut StoredState,
    serial: &mut watch::Receiver<u64>,
) -> Option<()> {
    let mut saved_at = Instant::now();
    let (mut names, mut clear) = (wireguard.names.subscribe(), wireguard.clear.to_save());
    loop {
        let status = Arc::clone(&wireguard.status.borrow_and_update());
        let view = Arc::clone(&wireguard.view.borrow_and_update());
        let others = view.members.keys().filter(|node| **node != wireguard.db.id());
        let clear_peers = clear.borrow_and_update().clone();
        let stored = StoredState {
            stage: status.own.stage,
            serial: *serial.borrow_and_update(),
            since: status.own.since,
            draw: status.own.draw,
            observed: status.own.observed.clone(),
            has_spare_port: status.own.port == status.own.addresses().spare_port(),
            outside: status.outside,
            mtu: Some(status.relays_mtu),
            names: names.borrow_and_update().clone(),
            is_declined: false,
            clear_peers: Some(clear_peers.clone()),
            ssh_ports: Some(BTreeSet::clone(&wireguard.ssh_ports)),
            rows: others.filter_map(|node| view.directory.row(*node).cloned().map(Row)).collect(),
        };
        let own = |of: &StoredState| {
            let lists = (of.names.clone(), of.clear_peers.clone(), of.ssh_ports.clone());
            (of.stage, of.draw, of.has_spare_port, of.outside, lists)
        };
        let mut is_behind = stored != *saved && (stored.serial > 0 || !clear_peers.is_empty());
        let is_urgent = saved.serial == 0 || own(&stored) != own(saved);
        if is_behind && (is_urgent || saved_at.elapsed() >= SAVE_INTERVAL) {
            let store = Arc::clone(store);
            let written = tasks::blocking(move || store.save(&stored).map(|()| stored)).await;
            wireguard.clear.mark_saved(clear_peers.clone());
            match SAVE.check(written) {
                Some(stored) => {
                    wireguard.clear.mark_on_disk(clear_peers);
                    (*saved, is_behind) = (stored, false);
                }
                None => sleep(REPAIR_INTERVAL).await,
            }
            saved_at = Instant::now();
        } else {
            wireguard.clear.mark_saved(clear_peers);
        }
        tokio::select! {
            changed = wireguard.status.changed() => changed.ok()?,
            changed = wireguard.view.changed() => changed.ok()?,
            changed = serial.changed() => changed.ok()?,
            changed = names.changed() => changed.ok()?,
            changed = clear.changed() => changed.ok()?,
            () = sleep(SAVE_INTERVAL.saturating_sub(saved_at.elapsed())), if is_behind => {}
        }
    }
}

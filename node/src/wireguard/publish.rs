//! Publishes this host's announcement when it changes or its row is overwritten, and keeps the state file up
//! to date.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use netnode_plan::wireguard::{Announcement, Keys, SPACING, Stage};
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{
    WireGuard,
    store::{Row, Store, Stored},
};

/// Minimum interval between repairs of the row, so that a member that keeps overwriting it cannot cause a
/// write storm.
const REPAIR: Duration = Duration::from_secs(2);
/// Minimum interval between file writes if only other hosts' announcements have changed.
const SAVING: Duration = Duration::from_secs(30);
/// How long to wait for a write to become durable. The write itself takes effect immediately.
const PATIENCE: Duration = Duration::from_secs(1);
/// This many announcements for this node from another process within a minute indicate a duplicate node. A
/// host restored from a backup sees only one.
const RIVALS: usize = 3;

/// Publishes and saves changes until the node stops.
pub(super) async fn run(
    wireguard: WireGuard,
    keys: Arc<Keys>,
    (store, stored): (Store, Stored),
    copied: watch::Sender<bool>,
) {
    let (published, serial) = watch::channel(stored.serial);
    tokio::join!(
        publish(wireguard.clone(), &keys, published, copied),
        save(wireguard, store, stored, serial)
    );
}

async fn publish(
    mut wireguard: WireGuard,
    keys: &Keys,
    published: watch::Sender<u64>,
    copied: watch::Sender<bool>,
) -> Option<()> {
    let node = wireguard.db.id();
    let (mut last, mut rivals) = (None::<(Announcement, Vec<u8>, Instant)>, Vec::<Instant>::new());
    loop {
        let mut own = wireguard.shown.borrow_and_update().own.clone();
        let known = Arc::clone(&wireguard.known.borrow_and_update());
        let standing = known.directory.get(node).map_or(0, |standing| standing.serial);
        own.serial = *published.borrow();
        let is_new = last.as_ref().is_none_or(|(announced, ..)| *announced != own);
        let is_broken =
            last.as_ref().is_some_and(|(_, row, _)| known.own_row.as_deref() != Some(row));
        let is_due = last.as_ref().is_some_and(|(.., at)| at.elapsed() >= REPAIR);
        let has_row = own.stage > Stage::Off || standing > 0;
        if has_row && (is_new || is_broken && is_due) {
            rivals.extend((last.is_some() && standing > own.serial).then(Instant::now));
            own.serial = own.serial.max(standing).saturating_add(1).max(unix_secs());
            published.send_replace(own.serial);
            let row = keys.sign(&own);
            if let Ok(Err(error)) =
                timeout(PATIENCE, wireguard.table.upsert(node.0, row.clone())).await
            {
                tracing::debug!("failed to advertise this host's WireGuard configuration: {error}");
            }
            last = Some((own, row, Instant::now()));
            sleep(SPACING).await;
            continue;
        }
        rivals.retain(|at| at.elapsed() < Duration::from_mins(1));
        copied.send_replace(rivals.len() >= RIVALS);
        tokio::select! {
            changed = wireguard.shown.changed() => changed.ok()?,
            changed = wireguard.known.changed() => changed.ok()?,
            () = sleep(REPAIR), if is_broken || !rivals.is_empty() => {}
        }
    }
}

async fn save(
    mut wireguard: WireGuard,
    store: Store,
    mut saved: Stored,
    mut serial: watch::Receiver<u64>,
) -> Option<()> {
    let (store, mut saved_at) = (Arc::new(store), Instant::now());
    let mut names = wireguard.names.subscribe();
    loop {
        let shown = Arc::clone(&wireguard.shown.borrow_and_update());
        let known = Arc::clone(&wireguard.known.borrow_and_update());
        let others = known.members.keys().filter(|node| **node != wireguard.db.id());
        let stored = Stored {
            stage: shown.own.stage,
            serial: *serial.borrow_and_update(),
            since: shown.own.since,
            draw: shown.own.draw,
            observed: shown.own.observed.clone(),
            has_spare_port: shown.own.port == shown.own.addresses().spare_port(),
            outside: shown.outside,
            mtu: Some(shown.relays_mtu),
            names: names.borrow_and_update().clone(),
            rows: others.filter_map(|node| known.directory.row(*node).cloned().map(Row)).collect(),
        };
        let own =
            |of: &Stored| (of.stage, of.draw, of.has_spare_port, of.outside, of.names.clone());
        let mut is_behind = stored != saved && stored.serial > 0;
        if is_behind && (own(&stored) != own(&saved) || saved_at.elapsed() >= SAVING) {
            let store = Arc::clone(&store);
            match spawn_blocking(move || store.save(&stored).map(|()| stored)).await.ok()? {
                Ok(stored) => (saved, is_behind) = (stored, false),
                Err(error) => {
                    tracing::warn!("failed to save the WireGuard state: {error}");
                    sleep(REPAIR).await;
                }
            }
            saved_at = Instant::now();
        }
        tokio::select! {
            changed = wireguard.shown.changed() => changed.ok()?,
            changed = wireguard.known.changed() => changed.ok()?,
            changed = serial.changed() => changed.ok()?,
            changed = names.changed() => changed.ok()?,
            () = sleep(SAVING.saturating_sub(saved_at.elapsed())), if is_behind => {}
        }
    }
}

pub(super) fn unix_secs() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |span| span.as_secs())
}

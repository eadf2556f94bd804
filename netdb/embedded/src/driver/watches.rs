//! Moves watch events from the core into each watcher's channel.
//!
//! A watcher's channel holds [`WATCH_BUFFER`] events. While it is full, nothing more is taken from the core,
//! where later changes to a row replace earlier ones. So a sleeping watcher costs nothing, and sees the
//! latest state when it wakes. This module must never wait for a watcher.

use std::{collections::BTreeMap, future::Future, pin::Pin, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use netdb_core::{
    node::{Node, WatchId},
    view::{Event, Filter},
};
use netdb_gossip_core::time::Now;
use tokio::{
    sync::mpsc::{self, error::TrySendError},
    time::Instant,
};

use crate::{
    delay::{Delayed, Delays},
    watch::EventReceiver,
};

/// Capacity of a watcher's channel, in events.
pub(crate) const WATCH_BUFFER: usize = 64;

/// The number of slots that must become free in a full channel before delivery resumes. This keeps a watcher that reads
/// one event at a time from waking the node's task for each event.
const RESUME_CAPACITY: usize = WATCH_BUFFER / 2;

/// Maximum number of open watches. Each watch adds work to every change that matches its filter.
pub const MAX_WATCHES: usize = 4096;

type CapacityFuture = Pin<Box<dyn Future<Output = WatchId> + Send>>;

struct OpenWatch {
    events: mpsc::Sender<Delayed<Event>>,
    /// Events put into the channel so far.
    sent: u64,
    /// When the channel became full. While this is set, a future in [`Watches::full`] waits for capacity.
    full: Option<Instant>,
}

/// All open watches.
#[derive(Default)]
pub(crate) struct Watches {
    open: BTreeMap<WatchId, OpenWatch>,
    full: FuturesUnordered<CapacityFuture>,
    /// Total number of events delivered to all watchers.
    delivered: u64,
}

impl Watches {
    /// Opens a watch; `None` if there are too many.
    pub(crate) fn add(
        &mut self,
        node: &mut Node,
        now: Now,
        filter: Filter,
    ) -> Option<(WatchId, EventReceiver)> {
        self.remove_closed(node);
        if self.open.len() >= MAX_WATCHES {
            return None;
        }
        let (events, receiver) = mpsc::channel(WATCH_BUFFER);
        let id = node.watch(now, filter);
        self.open.insert(id, OpenWatch { events, sent: 0, full: None });
        // The start of the snapshot is in the channel before the caller gets the watch, so it is never late.
        self.forward_events(node, id, &mut Delays::default());
        Some((id, receiver))
    }

    /// Returns the number of events sent to the watch's channel so far, and drains the events that are still
    /// in the core.
    #[cfg(any(feature = "json", feature = "unstable"))]
    pub(crate) fn drain_pending(&mut self, node: &mut Node, id: WatchId) -> (u64, Vec<Event>) {
        let Some(OpenWatch { sent, .. }) = self.open.get(&id) else { return (0, Vec::new()) };
        let rest: Vec<Event> = std::iter::from_fn(|| node.poll_watch(id)).collect();
        self.delivered += rest.len() as u64;
        (*sent, rest)
    }

    /// Moves events from the core into a watcher's channel until the channel is full.
    pub(crate) fn forward_events(&mut self, node: &mut Node, id: WatchId, delays: &mut Delays) {
        let Some(open) = self.open.get_mut(&id) else { return };
        let mut closed = false;
        while open.full.is_none() && !closed {
            match open.events.try_reserve() {
                Ok(room) => match node.poll_watch(id) {
                    Some(event) => {
                        room.send(delays.stamp(event));
                        open.sent += 1;
                        self.delivered += 1;
                    }
                    None => return,
                },
                Err(TrySendError::Full(())) => {
                    open.full = Some(Instant::now());
                    self.full.push(wait_for_room(id, open.events.clone()));
                }
                Err(TrySendError::Closed(())) => closed = true,
            }
        }
        if closed {
            self.open.remove(&id);
            node.unwatch(id);
        }
    }

    /// Waits until a full channel has room, or its watcher is gone.
    pub(crate) async fn next_with_capacity(&mut self) -> WatchId {
        match self.full.next().await {
            Some(id) => id,
            None => std::future::pending().await,
        }
    }

    /// Resumes event delivery to a watch whose channel has capacity again.
    pub(crate) fn resume(&mut self, node: &mut Node, id: WatchId) {
        if let Some(open) = self.open.get_mut(&id) {
            open.full = None;
            // These events have already waited. If each refill were delayed too, a burst would have no bound on its
            // delay.
            self.forward_events(node, id, &mut Delays::default());
        }
    }

    /// The number of open watches, including dropped watches that have not been detected yet.
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    #[cfg(feature = "unstable")]
    pub(crate) fn delivered(&self) -> u64 {
        self.delivered
    }

    /// The number of watches whose channel is full.
    pub(crate) fn behind(&self) -> usize {
        self.full.len()
    }

    /// How long the slowest watcher's channel has been full.
    pub(crate) fn lag(&self) -> Duration {
        let since = self.open.values().filter_map(|open| open.full).min();
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Closes the watches whose receiver was dropped.
    fn remove_closed(&mut self, node: &mut Node) {
        self.open.retain(|id, open| {
            let gone = open.events.is_closed();
            if gone {
                node.unwatch(*id);
            }
            !gone
        });
    }
}

fn wait_for_room(id: WatchId, events: mpsc::Sender<Delayed<Event>>) -> CapacityFuture {
    Box::pin(async move {
        // Reserve slots only to wait until they are free, and release them immediately. They stay free, because the
        // channel has no other sender. An error means that the watcher is gone, which the next delivery detects.
        let _ = events.reserve_many(RESUME_CAPACITY).await;
        id
    })
}

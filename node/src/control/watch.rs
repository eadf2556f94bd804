//! API handler that streams row changes as server-sent events, ending with a final event when the node stops.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{body::Bytes, extract::State, response::Response};
use netdb::{Event, Lifetime, NodeId};
use netnode_api::{
    client::HEARTBEAT,
    rows::{RowQuery, WatchEvent},
};
use tokio::time::sleep;

use super::{
    Control,
    convert::RowConverter,
    names::Names,
    problem::{ApiError, Params},
    select::Selection,
    stopped,
    stream::{self, Source, respond, sse_event},
};
use crate::cluster::clock::cluster_time;

/// Minimum interval between reloads of the members' host names. They are reloaded when a row belongs to a node whose
/// name is unknown.
const NAME_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The stream of row changes for one API client.
struct WatchStream {
    control: Arc<Control>,
    watch: netdb::Watch,
    selection: Selection,
    refreshed: Instant,
    clock_offset_us: i64,
}

pub(super) async fn watch(
    State(control): State<Arc<Control>>,
    Params(query): Params<RowQuery>,
) -> Result<Response, ApiError> {
    let slot = control.streams.reserve()?;
    let selection = control.select(&query).await?;
    let watch = control.db.watch(selection.filter.clone()).await?;
    let clock_offset_us = control.db.info().await?.node.clock_offset;
    let refreshed = Instant::now();
    let watching = WatchStream { control, watch, selection, refreshed, clock_offset_us };
    Ok(respond(slot, watching, Some(sse_event("end", &WatchEvent::End))))
}

impl Source for WatchStream {
    async fn next(&mut self) -> Option<Bytes> {
        loop {
            let mut stopping = self.control.stopping.clone();
            let event = tokio::select! {
                // Poll events first, so that events from before the stop are still sent.
                biased;
                event = self.watch.next() => event?,
                () = stopped(&mut stopping) => return None,
                () = sleep(HEARTBEAT) => return Some(stream::HEARTBEAT),
            };
            if self.selects(&event) {
                return Some(self.encode_event(&event).await);
            }
        }
    }
}

impl WatchStream {
    fn selects(&self, event: &Event) -> bool {
        event.kind.entry().is_none_or(|entry| self.selection.selects_key(&entry.row.key))
    }

    async fn encode_event(&mut self, event: &Event) -> Bytes {
        let owner = owner(event).filter(|owner| self.selection.names.of(*owner).is_none());
        if owner.is_some() && self.refreshed.elapsed() >= NAME_REFRESH_INTERVAL {
            self.refreshed = Instant::now();
            // This fails only if the node has stopped, which the watch reports next.
            if let Ok(names) = Names::load(&self.control.db).await {
                self.selection.names = names;
            }
        }
        let now_us = cluster_time(self.clock_offset_us);
        let names = &self.selection.names;
        let event = RowConverter { control: &self.control, names, now_us }.event(event);
        let name = match event {
            WatchEvent::Created { .. } => "created",
            WatchEvent::Updated { .. } => "updated",
            WatchEvent::Deleted { .. } => "deleted",
            WatchEvent::Snapshot => "snapshot",
            WatchEvent::End => "end",
        };
        sse_event(name, &event)
    }
}

fn owner(event: &Event) -> Option<NodeId> {
    let row = &event.kind.entry()?.row;
    (row.lifetime == Lifetime::Owner).then_some(row.owner)
}

//! A watch: the changes of all rows that a filter selects, in order, at the reader's pace.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use futures_util::{Stream, StreamExt};
use netdb_core::{node::WatchId, view::Event};
use tokio::sync::mpsc;

use crate::{
    delay::{Delayed, Pending},
    reply::Stopped,
};

/// The receiving end of a watch's channel.
pub(crate) type EventReceiver = mpsc::Receiver<Delayed<Event>>;

/// Why a watch was not opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The limit of open watches is reached.
    #[error(
        "the limit of {0} open watches has been reached; close watches that you no longer need"
    )]
    TooMany(usize),
    /// The node was stopped.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// An open watch; dropping it closes it.
///
/// A slow reader never blocks the node. Unread changes to a row are coalesced into the latest state. No
/// change is delivered twice, and the changes of each row arrive in order. Changes of different rows can arrive in
/// any order, even if one node wrote them. A write can return before its event arrives, even on the writer's own node.
///
/// A watch is also a [`Stream`] of the events that [`next`](Self::next) returns.
#[derive(Debug)]
pub struct Watch {
    #[cfg(any(feature = "json", feature = "unstable"))]
    pub(crate) id: WatchId,
    events: EventReceiver,
    pending: Pending<Event>,
    /// Events taken from the channel so far, including a pending event.
    received: u64,
}

impl Watch {
    pub(crate) fn new(opened: (WatchId, EventReceiver)) -> Self {
        Self {
            #[cfg(any(feature = "json", feature = "unstable"))]
            id: opened.0,
            events: opened.1,
            pending: Pending::new(),
            received: 0,
        }
    }

    /// Drains the channel until a total of `sent` events have been received since the watch was opened.
    #[cfg(any(feature = "json", feature = "unstable"))]
    pub(crate) fn take_until(&mut self, sent: u64) -> impl Iterator<Item = Event> {
        self.pending.take().into_iter().chain(std::iter::from_fn(move || {
            let delayed = (self.received < sent).then(|| self.events.try_recv().ok())??;
            self.received += 1;
            Some(delayed.event)
        }))
    }

    /// The next event; `None` once the node was stopped. Cancel-safe.
    pub async fn next(&mut self) -> Option<Event> {
        StreamExt::next(self).await
    }
}

// On a `Box<Watch>`, an imported `StreamExt::next` takes precedence over `Watch::next`, so both must behave the same.
impl Stream for Watch {
    type Item = Event;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Event>> {
        loop {
            if let Some(event) = ready!(self.pending.poll(context)) {
                return Poll::Ready(Some(event));
            }
            let Some(delayed) = ready!(self.events.poll_recv(context)) else {
                return Poll::Ready(None);
            };
            self.received += 1;
            if let Some(event) = self.pending.pass(delayed) {
                return Poll::Ready(Some(event));
            }
        }
    }
}

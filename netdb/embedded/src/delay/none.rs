//! The counterparts of the seeded delays in a build without simulated nodes. They must never hold an event.

#![expect(
    clippy::unused_self,
    clippy::unnecessary_wraps,
    reason = "the signatures are those of the seeded delays"
)]

use std::{
    marker::PhantomData,
    task::{Context, Poll},
};

#[derive(Default)]
pub(crate) struct Delays(());

impl Delays {
    pub(crate) fn stamp<T>(&mut self, event: T) -> Delayed<T> {
        Delayed { event }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Delayed<T> {
    pub(crate) event: T,
}

#[derive(Debug)]
pub(crate) struct Pending<T>(PhantomData<fn() -> T>);

const _: () = assert!(size_of::<(Delays, Delayed<()>, Pending<u8>)>() == 0);

impl<T> Pending<T> {
    pub(crate) fn new() -> Self {
        Self(PhantomData)
    }

    pub(crate) fn pass(&mut self, delayed: Delayed<T>) -> Option<T> {
        Some(delayed.event)
    }

    pub(crate) fn poll(&mut self, _: &mut Context<'_>) -> Poll<Option<T>> {
        Poll::Ready(None)
    }

    #[cfg(any(feature = "json", feature = "unstable"))]
    pub(crate) fn take(&mut self) -> Option<T> {
        None
    }
}

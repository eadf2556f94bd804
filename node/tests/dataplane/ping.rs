//! Ping helpers for tests in which sending a ping is expected to succeed.

use std::{net::IpAddr, path::Path};

use netdb_tests::{ping, progress::Progress};

pub(crate) use ping::{HEADERS_V4, HEADERS_V6};

/// Whether an address answers a ping from a namespace, with this many bytes of payload.
pub(crate) fn answers(from: &Path, to: IpAddr, payload: usize) -> bool {
    ping::answers(from, to, payload).unwrap()
}

/// Pings continuously during `work`, and fails if a ping is lost. `work` can wait for a number of pings.
#[track_caller]
pub(crate) fn assert_no_loss_during(from: &Path, to: IpAddr, work: impl FnOnce(&Progress)) {
    let (loss, ()) = ping::lost_during_paced(from, to, work).unwrap();
    assert_eq!(loss.lost, 0, "{loss:?}");
}

//! A per-peer rate limiter with exponential backoff, for notifications that a peer may be too slow or unable
//! to process.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::{identity::NodeId, time::Time};

/// The pause after the first notification to a peer. The pause doubles with each notification.
const INITIAL_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(16);
/// Maximum number of peers whose backoff is tracked. While the table is full and no backoff has expired, notifications
/// to all other peers are suppressed too.
pub const MAX_PAUSES: usize = 64;

/// The backoff state of recently notified peers: the length and the end of each pause.
#[derive(Debug, Default)]
pub struct Pauses(BTreeMap<NodeId, (Duration, Time)>);

impl Pauses {
    /// Whether the rate limit allows a notification to peer `id`. If so, starts that peer's next backoff period.
    pub fn is_over(&mut self, now: Time, id: NodeId) -> bool {
        self.0.retain(|_, (pause, until)| now < *until + *pause);
        let pause = match self.0.get(&id) {
            Some((_, until)) if now < *until => return false,
            Some((pause, _)) => (*pause * 2).min(MAX_PAUSE),
            None => INITIAL_PAUSE,
        };
        if self.0.len() >= MAX_PAUSES && !self.0.contains_key(&id) {
            let ready = self.0.iter().find(|(_, (_, until))| *until <= now);
            let Some(ready) = ready.map(|(id, _)| *id) else { return false };
            self.0.remove(&ready);
        }
        self.0.insert(id, (pause, now + pause));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_rate_limiter_accepts_a_new_peer_once_another_peers_backoff_has_expired() {
        let mut pauses = Pauses::default();
        let id = |n: usize| NodeId([u8::try_from(n).unwrap(); 16]);
        let second = |n: u64| Time(n * 1_000_000);
        assert!((0..MAX_PAUSES).all(|n| pauses.is_over(second(0), id(n))));
        assert!(!pauses.is_over(second(0), id(MAX_PAUSES)));
        assert!(pauses.is_over(second(1), id(MAX_PAUSES)));
        assert!((1..MAX_PAUSES).all(|n| pauses.is_over(second(1), id(n))));
    }
}

//! Limits how often the same peer is told something that it may be too slow, or unable, to handle.

use alloc::collections::BTreeMap;
use core::time::Duration;

use crate::{identity::NodeId, time::Time};

/// The pause before the same peer is told again. It doubles each time.
const INITIAL_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(16);
/// The most peers remembered. While all of them have to wait, no other peer is told anything.
pub const MAX_PAUSES: usize = 64;

/// The peers that were told lately: the current pause of each, and when it ends.
#[derive(Debug, Default)]
pub struct Pauses(BTreeMap<NodeId, (Duration, Time)>);

impl Pauses {
    /// Whether this peer may be told now; if so, that is counted.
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
    fn waiting_peers_make_room_for_others() {
        let mut pauses = Pauses::default();
        let id = |n: usize| NodeId([u8::try_from(n).unwrap(); 16]);
        let second = |n: u64| Time(n * 1_000_000);
        assert!((0..MAX_PAUSES).all(|n| pauses.is_over(second(0), id(n))));
        assert!(!pauses.is_over(second(0), id(MAX_PAUSES)));
        assert!(pauses.is_over(second(1), id(MAX_PAUSES)));
        assert!((1..MAX_PAUSES).all(|n| pauses.is_over(second(1), id(n))));
    }
}

//! Combines the failures or returns of many hosts into few steps.
//!
//! When a rack fails, its hosts are suspected and declared failed one by one, within a few seconds. Reacting to a change
//! has a cost that grows with the cluster, so a task handles these changes together. The changes of up to two hosts must
//! never wait, so that small clusters are not affected.

use std::{collections::BTreeSet, future::pending, time::Duration};

use netdb::{Events, EventsError, NetDb, NodeEvent, NodeId, Stopped};
use tokio::time::{Instant, sleep_until};

/// The number of hosts in a burst whose changes are handled immediately.
const IMMEDIATE_HOSTS: usize = 2;
/// The longest time that the change of any further host waits.
const MAX_DELAY: Duration = Duration::from_millis(250);
/// The time without a change after which a burst has ended.
const QUIET_TIME: Duration = Duration::from_secs(1);

/// Decides when a task handles the state changes of hosts.
#[derive(Debug, Default)]
pub(crate) struct Burst {
    /// The first hosts that have changed in this burst, up to one more than [`IMMEDIATE_HOSTS`].
    hosts: BTreeSet<NodeId>,
    last_change: Option<Instant>,
    /// The deadline of the changes that have not been handled.
    deadline: Option<Instant>,
}

/// Wakes a task that reads the members whenever they have changed, but only once for several changes of a burst.
#[derive(Debug)]
pub(crate) struct MemberChanges {
    events: Events,
    burst: Burst,
}

impl Burst {
    /// Records that the state of a host has changed.
    pub(crate) fn add(&mut self, host: NodeId) {
        let now = Instant::now();
        if self.last_change.replace(now).is_some_and(|last| now - last >= QUIET_TIME) {
            self.hosts.clear();
        }
        if self.hosts.len() <= IMMEDIATE_HOSTS {
            self.hosts.insert(host);
        }
        let delay = if self.hosts.len() > IMMEDIATE_HOSTS { MAX_DELAY } else { Duration::ZERO };
        self.deadline.get_or_insert(now + delay);
    }

    /// Returns once there are changes that must be handled now. Cancel-safe.
    pub(crate) async fn due(&self) {
        match self.deadline {
            Some(deadline) if deadline <= Instant::now() => {}
            Some(deadline) => sleep_until(deadline).await,
            None => pending().await,
        }
    }

    /// Records that all changes so far have been handled.
    pub(crate) fn mark_handled(&mut self) {
        self.deadline = None;
    }
}

impl MemberChanges {
    pub(crate) async fn follow(db: &NetDb) -> Result<Self, Stopped> {
        Ok(Self { events: db.events().await?, burst: Burst::default() })
    }

    /// Returns when the members should be read again. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<(), Stopped> {
        loop {
            tokio::select! {
                // Take the queued events first, because one reading covers them all.
                biased;
                event = self.events.next() => match event {
                    Ok(NodeEvent::Member { node, .. }) => self.burst.add(node),
                    Ok(_) => {}
                    Err(EventsError::Missed(_)) => break,
                    Err(EventsError::Stopped(stopped)) => return Err(stopped),
                },
                () = self.burst.due() => break,
            }
        }
        self.burst.mark_handled();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, timeout};

    use super::*;

    /// Adds changes of these hosts, and returns how long they wait.
    async fn delay(burst: &mut Burst, hosts: impl IntoIterator<Item = u8>) -> Duration {
        let began = Instant::now();
        hosts.into_iter().for_each(|host| burst.add(NodeId([host; 16])));
        burst.due().await;
        burst.mark_handled();
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn the_changes_of_two_hosts_never_wait() {
        let mut burst = Burst::default();
        for host in [1, 2, 1, 2, 2] {
            assert_eq!(delay(&mut burst, [host]).await, Duration::ZERO);
        }
        assert!(timeout(10 * QUIET_TIME, burst.due()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn further_hosts_wait_together_until_the_burst_has_ended() {
        let mut burst = Burst::default();
        assert_eq!(delay(&mut burst, [1, 2]).await, Duration::ZERO);
        assert_eq!(delay(&mut burst, 3..50).await, MAX_DELAY);
        assert_eq!(burst.hosts.len(), IMMEDIATE_HOSTS + 1);
        // A later change doesn't postpone the changes that are already waiting.
        burst.add(NodeId([50; 16]));
        advance(MAX_DELAY / 2).await;
        assert_eq!(delay(&mut burst, [51]).await, MAX_DELAY / 2);
        advance(QUIET_TIME).await;
        assert_eq!(delay(&mut burst, [52]).await, Duration::ZERO);
    }
}

//! Reports gossip scopes (groups of replicated tables) that this host fails to synchronise, although other running
//! hosts take part in them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use netdb::{HealthProblem, Name, NetDb, Stopped};
use netnode_api::doctor::{Cause, Finding};
use tokio::time::Instant;

use super::fault;
use crate::runtime::tasks;

const MAX_DELAY: Duration = Duration::from_secs(30);
const PERIOD: Duration = Duration::from_secs(10);

/// For each gossip scope, the time at which it started waiting to synchronise with a running host.
#[derive(Clone, Default)]
pub(crate) struct Unsynced(Arc<Mutex<BTreeMap<Name, Instant>>>);

impl Unsynced {
    pub(crate) fn start(db: &NetDb) -> Self {
        let unsynced = Self::default();
        tasks::periodic(
            "the check of table synchronisation",
            PERIOD,
            (unsynced.clone(), db.clone()),
            |(it, db)| Box::pin(async { it.examine(db).await.ok().map(drop) }),
        );
        unsynced
    }

    /// Records the state of the scopes, and returns a fault if some have waited for too long.
    pub(super) async fn examine(&self, db: &NetDb) -> Result<Option<Finding>, Stopped> {
        let scopes = db.networks().await?;
        Ok(self
            .waiting_for(scopes.iter().filter(|it| !it.synced && it.peers > 0).map(|it| &it.name)))
    }

    fn waiting_for<'a>(&self, scopes: impl Iterator<Item = &'a Name>) -> Option<Finding> {
        let mut since = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *since = scopes
            .map(|name| (name.clone(), since.get(name).copied().unwrap_or_else(Instant::now)))
            .collect();
        let waited_s =
            since.values().map(Instant::elapsed).max().filter(|it| *it >= MAX_DELAY)?.as_secs();
        let what = format!(
            "tables have not synchronised with a running host for {waited_s} seconds, so containers on other hosts may be \
             unreachable. Run `netdbctl scope ls`, and check that large TCP transfers work between the hosts"
        );
        Some(fault(Cause::Blocked, what))
    }
}

/// Returns a fault if this host refuses rows of other hosts because of its own size limits.
pub(super) async fn check_size_limits(db: &NetDb) -> Result<Option<Finding>, Stopped> {
    Ok(db.health().await?.into_iter().find_map(|problem| {
        let HealthProblem::TooLarge(scope) = problem else { return None };
        let what = format!(
            "scope {scope} exceeds this host's size limit, so rows of other hosts are missing here. Raise the \
             `max_entries` and `max_bytes` settings to the values of the other hosts"
        );
        Some(fault(Cause::Setting, what))
    }))
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn doctor_reports_unsynchronised_tables_only_if_they_stay_so_across_checks() {
        let (unsynced, [one, two]) =
            (Unsynced::default(), ["one", "two"].map(|it| Name::new(it).unwrap()));
        for (scope, is_fault) in [(&one, false), (&two, false), (&one, false), (&one, true)] {
            assert_eq!(unsynced.waiting_for([scope].into_iter()).is_some(), is_fault);
            advance(MAX_DELAY).await;
        }
    }
}

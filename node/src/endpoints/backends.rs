//! Settings of this host's service backends, and the task that disables a backend when its drain period ends.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use netdb::Name;
use netnode_plan::{
    records::{Backend, BackendState, EndpointId, Health},
    tables::conflicts::FindError,
};
use tokio::time::sleep;

use super::{AttachError, Endpoints};
use crate::{cluster::clock::local_time_s, runtime::fallbacks::Fallback};

const END_DRAIN: Fallback = Fallback::degraded(
    "finish draining the backend",
    "its connections stay open, and netnode keeps trying",
);

/// Maximum interval between checks of draining backends, to detect changes of the system clock.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// A stored drain deadline that is off by more seconds than this indicates a change of the system clock.
const MAX_DRIFT_S: u64 = 5;

/// Why an endpoint could not be found or changed. A change that was stored but not published is published
/// later.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpdateError {
    #[error(transparent)]
    Find(#[from] FindError),
    #[error(
        "endpoint {0} exists on several networks on this host; specify the network or the endpoint ID"
    )]
    Ambiguous(Name),
    #[error("endpoint {0} is not a backend of any service")]
    NoService(Name),
    /// The change could not be stored or published.
    #[error(transparent)]
    Attach(Box<AttachError>),
}

/// Changes to a backend.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackendUpdate {
    pub(crate) health: Option<Health>,
    pub(crate) state: Option<BackendState>,
    /// How long existing connections may continue while the backend drains, in seconds.
    pub(crate) grace_s: Option<u64>,
}

/// The default drain period in seconds, which matches the load balancers of cloud providers.
const DEFAULT_GRACE_S: u64 = 300;

/// Disables each backend when its drain period ends. Runs until the node stops.
pub(super) async fn end_drains(endpoints: Endpoints) {
    let mut snapshot = endpoints.watch();
    let (mut drains, mut failed) = (Drains::default(), Vec::<String>::new());
    loop {
        let locals = snapshot.borrow_and_update().locals.clone();
        let ends = locals.iter().filter_map(|(id, local)| Some((*id, local.drained_s?)));
        let (due, wait) = drains.update_countdowns(ends, Instant::now(), local_time_s());
        for id in failed.extract_if(.., |id| due.iter().all(|(other, _)| other.to_string() != *id))
        {
            END_DRAIN.clear(&id);
        }
        for (id, wanted) in due {
            let id = id.to_string();
            match END_DRAIN.check_for(&id, endpoints.update_backend(&id, wanted).await) {
                Some(_) if wanted.grace_s.is_some() => {}
                Some(endpoint) => {
                    tracing::info!(name = %endpoint.local.name, "the backend's drain period has ended");
                }
                None => failed.push(id),
            }
        }
        tokio::select! {
            changed = snapshot.changed() => if changed.is_err() { return },
            () = sleep(wait) => {}
        }
    }
}

/// Countdowns of draining backends: `(endpoint, stored deadline)` maps to `(start, seconds remaining at
/// start)`. They use the monotonic clock, so changing the system clock neither shortens nor extends a drain.
#[derive(Default)]
struct Drains(BTreeMap<(EndpointId, u64), (Instant, u64)>);

impl Drains {
    /// Returns the updates that disable backends or correct their deadlines, and the delay until the next
    /// check.
    fn update_countdowns(
        &mut self,
        ends: impl IntoIterator<Item = (EndpointId, u64)>,
        now: Instant,
        now_s: u64,
    ) -> (Vec<(EndpointId, BackendUpdate)>, Duration) {
        let before = std::mem::take(&mut self.0);
        let (mut changes, mut wait) = (Vec::new(), DRAIN_POLL_INTERVAL);
        for (id, end_s) in ends {
            let stored_s = end_s.saturating_sub(now_s);
            let (since, had_s) = before.get(&(id, end_s)).copied().unwrap_or((now, stored_s));
            self.0.insert((id, end_s), (since, had_s));
            let left = Duration::from_secs(had_s).saturating_sub(now.duration_since(since));
            let to =
                |state, grace_s| (id, BackendUpdate { state: Some(state), grace_s, health: None });
            if left.is_zero() {
                changes.push(to(BackendState::Disabled, None));
                continue;
            }
            wait = wait.min(left);
            if left.as_secs().abs_diff(stored_s) > MAX_DRIFT_S {
                changes.push(to(BackendState::Draining, Some(left.as_secs())));
            }
        }
        (changes, wait)
    }
}

impl From<AttachError> for UpdateError {
    fn from(error: AttachError) -> Self {
        Self::Attach(Box::new(error))
    }
}

/// The deadline of a drain that starts now, in seconds since the Unix epoch. `None` if the backend is not
/// draining.
pub(super) fn drain_deadline(backend: Option<&Backend>, grace_s: Option<u64>) -> Option<u64> {
    let drains = backend.is_some_and(|backend| backend.state == BackendState::Draining);
    drains.then(|| local_time_s().saturating_add(grace_s.unwrap_or(DEFAULT_GRACE_S)))
}

/// Builds the backend record of a new endpoint, if a service was requested.
pub(super) fn new_backend(name: &Name, service: Option<BackendRequest>) -> Option<Backend> {
    service.map(|BackendRequest { name: service, task, weight }| Backend {
        weight: weight.unwrap_or(Backend::DEFAULT_WEIGHT),
        ..Backend::new(service, task.unwrap_or_else(|| name.clone()))
    })
}

/// A request to make an endpoint a backend of a service.
#[derive(Clone, Debug)]
pub(crate) struct BackendRequest {
    pub(crate) name: Name,
    /// The backend's name within the service. Defaults to the endpoint's name.
    pub(crate) task: Option<Name>,
    pub(crate) weight: Option<u16>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_countdown_is_unaffected_by_wall_clock_changes() {
        for set_to_s in [0, 90_000] {
            let (mut drains, start) = (Drains::default(), Instant::now());
            let mut after = |passed_s, now_s| {
                let now = start + Duration::from_secs(passed_s);
                let (mut changes, _) =
                    drains.update_countdowns([(EndpointId([1; 16]), 5_300)], now, now_s);
                changes.pop().map(|(_, to)| (to.state.unwrap(), to.grace_s))
            };
            assert_eq!((after(0, 5_000), after(50, 5_050)), (None, None));
            assert_eq!(after(100, set_to_s), Some((BackendState::Draining, Some(200))));
            assert_eq!(after(300, set_to_s + 200), Some((BackendState::Disabled, None)));
        }
    }
}

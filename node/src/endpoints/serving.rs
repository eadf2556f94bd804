//! Backends of services on this host: health, draining, disabling.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use netdb::Name;
use netnode_plan::{
    records::{Backend, BackendState, EndpointId, Health},
    tables::claims::FindError,
};
use tokio::time::sleep;

use super::{AttachError, Endpoints};
use crate::planning::store::now_s;

/// Period of looks at draining backends: the clock may be set.
const LOOK: Duration = Duration::from_mins(1);
/// A stored end of draining that is further off, in seconds, is from before the clock was set.
const MAX_DRIFT_S: u64 = 5;

/// Why a backend was not changed. A change that was stored but not published is published soon.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    #[error(transparent)]
    Find(#[from] FindError),
    #[error(
        "endpoint {0} exists on several networks on this host; specify the network or the endpoint ID"
    )]
    Several(Name),
    #[error("endpoint {0} is not a backend of any service")]
    NoService(Name),
    /// It can't be stored or published.
    #[error(transparent)]
    Attach(Box<AttachError>),
}

/// Changes to a backend.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Served {
    pub(crate) health: Option<Health>,
    pub(crate) state: Option<BackendState>,
    /// How long connections may continue while it drains, in seconds.
    pub(crate) grace_s: Option<u64>,
}

/// The same by default, in seconds, as with load balancers of cloud providers.
const GRACE_S: u64 = 300;

/// Disables backends whose draining is over, until the node stops.
pub(super) async fn end_drains(endpoints: Endpoints) {
    let mut shown = endpoints.watch();
    let mut drains = Drains::default();
    loop {
        let locals = shown.borrow_and_update().locals.clone();
        let ends = locals.iter().filter_map(|(id, local)| Some((*id, local.drained_s?)));
        let (due, wait) = drains.review(ends, Instant::now(), now_s());
        for (id, wanted) in due {
            match endpoints.serve(&id.to_string(), wanted).await {
                Ok(_) if wanted.grace_s.is_some() => {}
                Ok(endpoint) => {
                    tracing::info!(name = %endpoint.local.name, "the backend's drain period has ended");
                }
                Err(error) => {
                    tracing::warn!(endpoint = %id, "failed to finish draining the backend: {error}");
                }
            }
        }
        tokio::select! {
            changed = shown.changed() => if changed.is_err() { return },
            () = sleep(wait) => {}
        }
    }
}

/// Draining backends by their stored end: when each was first seen, and the seconds that it had left then. The monotonic
/// clock counts these, so setting the host's clock neither cuts connections nor keeps them.
#[derive(Default)]
struct Drains(BTreeMap<(EndpointId, u64), (Instant, u64)>);

impl Drains {
    /// The backends to disable or to store with a corrected end, and the time until the next look.
    fn review(
        &mut self,
        ends: impl IntoIterator<Item = (EndpointId, u64)>,
        now: Instant,
        now_s: u64,
    ) -> (Vec<(EndpointId, Served)>, Duration) {
        let before = std::mem::take(&mut self.0);
        let (mut changes, mut wait) = (Vec::new(), LOOK);
        for (id, end_s) in ends {
            let stored_s = end_s.saturating_sub(now_s);
            let (since, had_s) = before.get(&(id, end_s)).copied().unwrap_or((now, stored_s));
            self.0.insert((id, end_s), (since, had_s));
            let left = Duration::from_secs(had_s).saturating_sub(now.duration_since(since));
            let to = |state, grace_s| (id, Served { state: Some(state), grace_s, health: None });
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

impl From<AttachError> for ServeError {
    fn from(error: AttachError) -> Self {
        Self::Attach(Box::new(error))
    }
}

/// When draining ends for a backend that begins to drain now: seconds since the Unix epoch.
pub(super) fn drain_end(backend: Option<&Backend>, grace_s: Option<u64>) -> Option<u64> {
    let drains = backend.is_some_and(|backend| backend.state == BackendState::Draining);
    drains.then(|| now_s().saturating_add(grace_s.unwrap_or(GRACE_S)))
}

/// The backend of a new endpoint.
pub(super) fn backend_of(name: &Name, service: Option<Service>) -> Option<Backend> {
    service.map(|Service { name: service, task, weight }| Backend {
        weight: weight.unwrap_or(Backend::DEFAULT_WEIGHT),
        ..Backend::new(service, task.unwrap_or_else(|| name.clone()))
    })
}

/// A request to serve a service.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub(crate) name: Name,
    /// Name of this backend within the service; by default that of the endpoint.
    pub(crate) task: Option<Name>,
    pub(crate) weight: Option<u16>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draining_takes_its_time_wherever_the_clock_is_set() {
        for set_to_s in [0, 90_000] {
            let (mut drains, start) = (Drains::default(), Instant::now());
            let mut after = |passed_s, now_s| {
                let now = start + Duration::from_secs(passed_s);
                let (mut changes, _) = drains.review([(EndpointId([1; 16]), 5_300)], now, now_s);
                changes.pop().map(|(_, to)| (to.state.unwrap(), to.grace_s))
            };
            assert_eq!((after(0, 5_000), after(50, 5_050)), (None, None));
            assert_eq!(after(100, set_to_s), Some((BackendState::Draining, Some(200))));
            assert_eq!(after(300, set_to_s + 200), Some((BackendState::Disabled, None)));
        }
    }
}

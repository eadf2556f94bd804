//! Endpoints of this host that don't work.

use std::{collections::BTreeMap, time::Duration};

use netnode_api::{
    doctor::{Cause, Finding},
    endpoints::{Endpoint, EndpointState},
};
use tokio::time::{Instant, sleep};

use super::fault;
use crate::members::in_short;

/// An endpoint that is pending for so long is not just being attached.
const SETTLING: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The most different reasons that are listed.
const MAX_REASONS: usize = 16;

/// A finding for each reason. Endpoints of a removed network have one of their own.
pub(crate) async fn examine(list: impl Fn() -> Vec<Endpoint>) -> Vec<Finding> {
    let troubled = || {
        let all = list().into_iter().filter(|one| one.network_name.is_some());
        all.filter(|one| one.state != EndpointState::Ready).map(|one| (one.id.clone(), one))
    };
    let before: BTreeMap<String, Endpoint> = troubled().collect();
    let is_pending = |(id, it): (String, Endpoint)| {
        before.contains_key(&id) && matches!(it.state, EndpointState::Pending(_))
    };
    let end = Instant::now() + SETTLING;
    while !before.is_empty() && Instant::now() < end && troubled().any(is_pending) {
        sleep(POLL_INTERVAL).await;
    }
    let mut reasons = BTreeMap::<(bool, String), Vec<String>>::new();
    for (_, endpoint) in troubled().filter(|(id, _)| before.contains_key(id)) {
        let (works, why) = match endpoint.state {
            EndpointState::Ready => continue,
            EndpointState::Conflict(why) => (endpoint.works, why),
            EndpointState::Pending(why) | EndpointState::Error(why) => (false, why),
        };
        reasons.entry((works, why)).or_default().push(endpoint.name);
    }
    let more = reasons.len().saturating_sub(MAX_REASONS);
    let told = reasons.into_iter().take(MAX_REASONS).map(|((works, why), names)| {
        let subject = if names.len() == 1 { "endpoint" } else { "endpoints" };
        let what = format!("{subject} {}: {why}", in_short(names.into_iter()));
        Finding { is_fault: !works, ..fault(Cause::Endpoint, what) }
    });
    let rest = format!("{more} more reasons: `netdbctl endpoint ls` lists them");
    told.chain((more > 0).then(|| super::warning(Cause::Endpoint, rest))).collect()
}

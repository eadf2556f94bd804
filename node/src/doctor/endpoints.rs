//! Reports local endpoints that are not working.

use std::{collections::BTreeMap, time::Duration};

use netnode_api::{
    doctor::{Cause, Finding},
    endpoints::{Endpoint, EndpointState},
};
use tokio::time::{Instant, sleep};

use super::fault;
use crate::members::short_list;

/// An endpoint that stays pending for this long is stuck, and not merely being attached.
const PENDING_GRACE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of distinct reasons listed.
const MAX_REASONS: usize = 16;

/// Returns one finding per reason. Endpoints on removed networks are reported separately.
pub(crate) async fn examine(list: impl Fn() -> Vec<Endpoint>) -> Vec<Finding> {
    let troubled = || {
        let all = list().into_iter().filter(|endpoint| endpoint.network_name.is_some());
        all.filter(|endpoint| endpoint.state != EndpointState::Ready)
            .map(|endpoint| (endpoint.id.clone(), endpoint))
    };
    let before: BTreeMap<String, Endpoint> = troubled().collect();
    let is_pending = |(id, it): (String, Endpoint)| {
        before.contains_key(&id) && matches!(it.state, EndpointState::Pending(_))
    };
    let end = Instant::now() + PENDING_GRACE;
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
    let findings = reasons.into_iter().take(MAX_REASONS).map(|((works, why), names)| {
        let what = describe(names, works, &why);
        Finding { is_fault: !works, ..fault(Cause::Endpoint, what) }
    });
    let rest =
        format!("{more} more problem(s) are not shown; run `netdbctl ps` to list all endpoints");
    findings.chain((more > 0).then(|| super::warning(Cause::Endpoint, rest))).collect()
}

/// Builds the message for endpoints with the same problem. It starts with their names, because `doctor`
/// already prints "endpoint" before it.
fn describe(names: Vec<String>, works: bool, why: &str) -> String {
    let verb = if names.len() == 1 { "is" } else { "are" };
    let state = if works { "working, but with a conflict" } else { "not working" };
    format!("{} {verb} {state}: {why}", short_list(names.into_iter()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_does_not_repeat_its_cause() {
        assert_eq!(describe(vec!["a".into()], false, "why"), "a is not working: why");
        assert_eq!(
            describe(vec!["a".into(), "b".into()], false, "why"),
            "a and b are not working: why"
        );
    }
}

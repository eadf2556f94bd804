//! Reports local endpoints that are not working, or are degraded.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use netnode_api::{
    doctor::{Cause, Finding},
    endpoints::EndpointState::{self, Conflict, Error, Pending, Ready},
};
use tokio::time::{Instant, sleep};

use super::{Inputs, fault, limit, warning};
use crate::{
    diagnose::{Context, host_names, list},
    endpoints::Endpoint,
};

/// An endpoint that stays pending for this long is stuck, and not merely being attached.
const PENDING_GRACE: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of distinct reasons listed.
const MAX_REASONS: usize = 16;

/// How much of an endpoint works.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Condition {
    Broken,
    Degraded,
    InConflict,
}

/// Returns one finding per reason. Endpoints on removed networks are reported separately.
pub(super) async fn examine(Inputs { context, members, .. }: &Inputs<'_>) -> Vec<Finding> {
    let before: BTreeSet<_> = troubled(context).map(|(it, ..)| it.id).collect();
    let remaining = || troubled(context).filter(|(it, ..)| before.contains(&it.id));
    let is_pending = || remaining().any(|(_, state, _)| matches!(state, Pending(_)));
    let end = Instant::now() + PENDING_GRACE;
    while !before.is_empty() && Instant::now() < end && is_pending() {
        sleep(POLL_INTERVAL).await;
    }
    let mut reasons = BTreeMap::<(Condition, String), Vec<String>>::new();
    for (Endpoint { local, degraded, .. }, state, works) in remaining() {
        let of_state = match state {
            Ready => None,
            Conflict(why) if works => Some((Condition::InConflict, why)),
            Conflict(why) | Pending(why) | Error(why) => Some((Condition::Broken, why)),
        };
        for reason in degraded.into_iter().map(|why| (Condition::Degraded, why)).chain(of_state) {
            reasons.entry(reason).or_default().push(host_names(members).show(local.name.as_str()));
        }
    }
    let findings = reasons.into_iter().map(|((condition, why), names)| {
        let what = describe(names, condition, &why);
        Finding { is_fault: condition != Condition::InConflict, ..fault(Cause::Endpoint, what) }
    });
    let mut findings = findings.collect();
    let rest = "more problem(s) are not shown; run `netdbctl ps` to list all endpoints";
    limit(&mut findings, MAX_REASONS, |more| warning(Cause::Endpoint, format!("{more} {rest}")));
    findings
}

/// Lists the endpoints that are not ready, or are degraded for a reason that no other check reports, each with its
/// state and whether it works.
fn troubled(context: &Context) -> impl Iterator<Item = (Endpoint, EndpointState, bool)> {
    let catalog = context.networks.catalog();
    context.endpoints.list().into_iter().filter_map(move |mut it| {
        catalog.get(it.local.network)?;
        it.degraded.retain(|why| !it.diagnosed.contains(why));
        let (state, works) = context.endpoint_condition(&it);
        (state != Ready || !it.degraded.is_empty()).then_some((it, state, works))
    })
}

/// Warns about each endpoint that has a conflict.
pub(super) fn conflicts(Inputs { context, members, .. }: &Inputs<'_>) -> Vec<Finding> {
    let catalog = context.networks.catalog();
    let all = context.endpoints.list().into_iter().filter_map(|it| {
        let (Conflict(why), _) = context.endpoint_condition(&it) else {
            return None;
        };
        let (name, id) = (host_names(members).show(it.local.name.as_str()), it.local.network);
        let network =
            catalog.get(id).map_or_else(|| id.to_string(), |on| on.record.name.to_string());
        Some(format!("endpoint {name} on network {network} has a conflict: {why}"))
    });
    all.map(|what| warning(Cause::Endpoint, what)).collect()
}

/// Builds the message for endpoints with the same problem. It starts with their names, because `doctor`
/// already prints "endpoint" before it.
fn describe(names: Vec<String>, condition: Condition, why: &str) -> String {
    let verb = if names.len() == 1 { "is" } else { "are" };
    let state = match condition {
        Condition::Broken => "not working",
        Condition::Degraded => "degraded",
        Condition::InConflict => "working, but with a conflict",
    };
    format!("{} {verb} {state}: {why}", list(names))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_start_with_the_endpoint_names_without_repeating_the_word_endpoint() {
        assert_eq!(describe(vec!["a".into()], Condition::Broken, "why"), "a is not working: why");
        assert_eq!(
            describe(vec!["a".into(), "b".into()], Condition::Broken, "why"),
            "a and b are not working: why"
        );
    }
}

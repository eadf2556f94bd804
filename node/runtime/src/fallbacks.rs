//! Records the operations that have failed without stopping the daemon, so that the user learns of them.
//!
//! A failure stays on record until its operation succeeds. It marks endpoints as degraded, or is a note in `doctor` if
//! it concerns no endpoint. The record belongs to the process, like the log, and must never influence a decision.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::Mutex,
    time::{Duration, Instant},
};

use netnode_api::doctor::Cause;

use crate::lock;

/// The failure that is recorded when a row of any replicated table can't be decoded.
pub const INVALID_ROW: Fallback = Fallback::note(
    Cause::Network,
    "decode a table row",
    "this host ignores the row. Check that all hosts run the same release",
);

/// How long an operation that is retried has to keep failing before it is reported.
const RETRY_GRACE: Duration = Duration::from_secs(5);
/// Maximum number of endpoints and sandboxes with recorded failures. At the limit, failures of further endpoints and
/// sandboxes are only logged.
const MAX_SUBJECTS: usize = 8_192;
/// The key under which host-wide failures are recorded, in place of an endpoint ID or sandbox path.
const HOST: &str = "";

/// The failures by subject, such as an endpoint's ID or a sandbox's path, and then by action.
type Record = BTreeMap<String, BTreeMap<String, Failure>>;

static RECORD: Mutex<Record> = Mutex::new(BTreeMap::new());

/// An operation that the daemon can run without. Its failure reads "failed to ACTION: ERROR; EFFECT".
#[derive(Clone, Copy, Debug)]
pub struct Fallback<Action = &'static str> {
    cause: Cause,
    /// Identifies the operation.
    action: Action,
    /// The consequence for the user, and the remedy.
    effect: &'static str,
    grace: Duration,
}

struct Failure {
    cause: Cause,
    since: Instant,
    message: String,
    /// Whether an attempt has failed after the grace period.
    is_confirmed: bool,
}

impl<'a> Fallback<&'a str> {
    /// Defines a host-wide operation whose failure is a note in `doctor`. Record its results with [`Self::check`].
    pub const fn note(cause: Cause, action: &'a str, effect: &'static str) -> Self {
        Self { cause, action, effect, grace: Duration::ZERO }
    }

    /// Defines a host-wide operation that is retried, and is reported only if it keeps failing. Record its results with
    /// [`Self::check`].
    pub const fn retried(cause: Cause, action: &'a str) -> Self {
        Self { cause, action, effect: "netnode keeps trying", grace: RETRY_GRACE }
    }

    /// Defines an operation whose failure marks an endpoint or sandbox as degraded. Record its results with
    /// [`Self::check_for`].
    pub const fn degraded(action: &'a str, effect: &'static str) -> Self {
        Self::note(Cause::Endpoint, action, effect)
    }

    /// Records the result of an operation that concerns no endpoint.
    pub fn check<T>(self, result: Result<T, impl Display>) -> Option<T> {
        self.check_for(HOST, result)
    }

    /// Records a failure that concerns no endpoint.
    pub fn fail(self, error: impl Display) {
        self.add(&mut lock(&RECORD), HOST, &error, Instant::now());
    }

    /// Removes the recorded failure of an operation that concerns no endpoint.
    pub fn succeed(self) {
        self.clear(HOST);
    }

    /// Records the result for the endpoint with this ID, or for all endpoints of the sandbox with this path.
    pub fn check_for<T>(self, subject: &str, result: Result<T, impl Display>) -> Option<T> {
        match &result {
            Ok(_) => self.clear(subject),
            Err(error) => self.add(&mut lock(&RECORD), subject, error, Instant::now()),
        }
        result.ok()
    }

    /// Removes the recorded failure of this operation for an endpoint or sandbox, once the failure has stopped having
    /// an effect.
    pub fn clear(self, subject: &str) {
        let mut record = lock(&RECORD);
        let Some(failures) = record.get_mut(subject) else { return };
        failures.remove(self.action);
        if failures.is_empty() {
            record.remove(subject);
        }
    }

    /// Records a failure, and logs it unless it repeats the previous one.
    fn add(self, record: &mut Record, subject: &str, error: &dyn Display, now: Instant) {
        let Self { cause, action, effect, grace } = self;
        let message = format!("failed to {action}: {error}; {effect}");
        let mut unrecorded = BTreeMap::new();
        let has_room =
            record.len() < MAX_SUBJECTS || subject == HOST || record.contains_key(subject);
        let failures =
            if has_room { record.entry(subject.to_owned()).or_default() } else { &mut unrecorded };
        let first = Failure { cause, since: now, message: String::new(), is_confirmed: false };
        let failure = failures.entry(action.to_owned()).or_insert(first);
        if failure.since + grace <= now && (!failure.is_confirmed || failure.message != message) {
            tracing::warn!(of = Some(subject).filter(|it| *it != HOST), "{message}");
            failure.is_confirmed = true;
        }
        failure.message = message;
    }
}

/// The failures that concern no endpoint.
pub fn of_host() -> Vec<(Cause, String)> {
    reported(&lock(&RECORD), HOST)
}

/// The failures for an endpoint's ID or a sandbox's path.
pub fn reasons(subject: &str) -> impl Iterator<Item = String> + use<> {
    reported(&lock(&RECORD), subject).into_iter().map(|(_, message)| message)
}

/// The failures of a subject that began at least `age` ago, even if their operations have not been retried since.
pub fn older_than(subject: &str, age: Duration) -> Vec<String> {
    let record = lock(&RECORD);
    let failures = record.get(subject).into_iter().flat_map(BTreeMap::values);
    failures.filter(|it| it.since.elapsed() >= age).map(|it| it.message.clone()).collect()
}

/// Returns every subject that has a failure on record, which includes endpoint IDs and sandbox paths.
pub fn subjects() -> Vec<String> {
    lock(&RECORD).keys().cloned().collect()
}

/// Withdraws all failures of an endpoint or sandbox that is gone.
pub fn forget(subject: &str) {
    lock(&RECORD).remove(subject);
}

fn reported(record: &Record, subject: &str) -> Vec<(Cause, String)> {
    let failures = record.get(subject).into_iter().flat_map(BTreeMap::values);
    failures.filter(|it| it.is_confirmed).map(|it| (it.cause, it.message.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_until_its_operation_succeeds() {
        let fallback = Fallback::degraded("test", "try again");
        assert_eq!(fallback.check_for("subject", Err::<u8, _>("no room")), None);
        assert_eq!(reasons("subject").collect::<Vec<_>>(), ["failed to test: no room; try again"]);
        assert_eq!(fallback.check_for("subject", Ok::<_, &str>(1)), Some(1));
        assert!(!lock(&RECORD).contains_key("subject"));
    }

    #[test]
    fn a_retried_operation_is_reported_only_if_it_keeps_failing() {
        let (mut record, start) = (Record::new(), Instant::now());
        for (elapsed, count) in [(Duration::ZERO, 0), (RETRY_GRACE / 2, 0), (RETRY_GRACE, 1)] {
            Fallback::retried(Cause::Disk, "test").add(&mut record, HOST, &"why", start + elapsed);
            assert_eq!(reported(&record, HOST).len(), count);
        }
    }

    #[test]
    fn a_failure_can_be_found_by_its_age_before_its_operation_is_retried() {
        Fallback::retried(Cause::Disk, "test").check_for("rare", Err::<(), _>("why"));
        assert_eq!(older_than("rare", Duration::MAX), [""; 0]);
        assert_eq!(
            older_than("rare", Duration::ZERO),
            ["failed to test: why; netnode keeps trying"]
        );
    }

    #[test]
    fn host_wide_failures_are_recorded_even_when_the_list_of_endpoint_failures_is_full() {
        let (mut record, fallback) = (Record::new(), Fallback::degraded("test", "try again"));
        for subject in (0..=MAX_SUBJECTS).map(|number| number.to_string()).chain([HOST.into()]) {
            fallback.add(&mut record, &subject, &"why", Instant::now());
        }
        assert_eq!((record.len(), reported(&record, HOST).len()), (MAX_SUBJECTS + 1, 1));
    }
}

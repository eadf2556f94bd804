//! The cause of a failed probe, as `why` and `doctor` both report it.

use netnode_api::why::Step;
use serde::{Deserialize, Serialize};

/// The reason why a probe failed. Its text omits the host and container names, which the caller adds.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Obstacle {
    /// The cause in the JSON output of `why`.
    pub(super) cause: String,
    pub(super) what: String,
    /// One or more sentences, without the last full stop.
    pub(super) advice: String,
}

impl Obstacle {
    pub(super) fn new(cause: &str, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { cause: cause.to_owned(), what: what.into(), advice: advice.into() }
    }

    /// Converts the obstacle to a failed step in the output of `netdbctl why`. The message starts with `place`, a
    /// phrase such as "on host a".
    pub(super) fn step(&self, check: &str, place: &str) -> Step {
        Step::fail(check, &self.cause, format!("{place}, {}", self.what))
            .with_advice(format!("{}.", self.advice))
    }
}

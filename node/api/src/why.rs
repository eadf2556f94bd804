//! Why one container can't reach another: a series of checks from the name to a real connection.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The keyword that a request uses as its source to test a published port as an external client would.
pub const OUTSIDE: &str = "outside";

/// A request to diagnose a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct WhyRequest {
    /// The source: a container on any host, as `NAME` or `NAME@HOST`, or `outside` for an external client.
    pub from: String,
    /// The destination: a container, service, external name or IP address, as `TO[:PORT[/udp]]`.
    pub to: String,
}

impl WhyRequest {
    /// Creates a request to check connectivity from `from` to `to`.
    pub fn new(from: impl Into<String>, to: impl Into<String>) -> Self {
        Self { from: from.into(), to: to.into() }
    }
}

/// The result of diagnosing a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Explanation {
    /// True if none of the checks failed.
    pub works: bool,
    /// The results of the checks, in order from the source to the destination.
    pub steps: Vec<Step>,
}

impl From<Vec<Step>> for Explanation {
    fn from(steps: Vec<Step>) -> Self {
        Self { works: !steps.iter().any(Step::is_failure), steps }
    }
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
#[schemars(rename = "WhyStep")]
pub struct Step {
    /// The name of the check: `source`, `resolver`, `name`, `port`, `backends`, `policy`, `path`, `firewall`,
    /// `listener`, `connect` or `placement`.
    pub check: String,
    /// The result of the check.
    pub result: StepResult,
    /// A machine-readable cause of the failure, such as `listen-address`. The causes are listed in
    /// `/usr/share/doc/netnode/docs/guides/troubleshooting.md`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// A description of what the check found.
    pub detail: String,
    /// A suggestion for fixing the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

/// Whether a check passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[schemars(rename = "WhyStepResult")]
pub enum StepResult {
    /// The check passed.
    Ok,
    /// The check found a problem that makes some or all connections fail.
    Fail,
    /// The check found something unusual or could not be completed. Connections may still work.
    #[serde(other)]
    Warn,
}

impl Step {
    /// A check that passed.
    pub fn ok(check: &str, detail: impl Into<String>) -> Self {
        let (check, detail) = (check.to_owned(), detail.into());
        Self { check, result: StepResult::Ok, cause: None, detail, advice: None }
    }

    /// A check that produced a warning.
    pub fn warn(check: &str, detail: impl Into<String>) -> Self {
        Self { result: StepResult::Warn, ..Self::ok(check, detail) }
    }

    /// A check that failed.
    pub fn fail(check: &str, cause: &str, detail: impl Into<String>) -> Self {
        Self { result: StepResult::Fail, cause: Some(cause.to_owned()), ..Self::ok(check, detail) }
    }

    /// Whether the check failed.
    pub fn is_failure(&self) -> bool {
        self.result == StepResult::Fail
    }

    /// Adds a suggested remedy.
    #[must_use]
    pub fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }
}

//! Why one container can't reach another: a series of checks from the name to a real connection.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The source that stands for clients of a published port.
pub const OUTSIDE: &str = "outside";

/// A connection to examine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct WhyRequest {
    /// A container on any host, as `NAME` or `NAME@HOST`, or `outside`.
    pub from: String,
    /// A container, a service, an outside name or an address, as `TO[:PORT[/udp]]`.
    pub to: String,
}

impl WhyRequest {
    /// A request about this connection.
    pub fn new(from: impl Into<String>, to: impl Into<String>) -> Self {
        Self { from: from.into(), to: to.into() }
    }
}

/// The results of all checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct Explanation {
    /// Whether no check failed.
    pub works: bool,
    /// The checks, in the order in which a connection meets them.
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
    /// The check: `source`, `resolver`, `name`, `port`, `backends`, `path`, `firewall`, `listener` or `connect`.
    pub check: String,
    /// Its result.
    pub result: StepResult,
    /// For programs, a short name of what is wrong, such as `listen-address`. `docs/guides/troubleshooting.md` lists them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The observation in words.
    pub detail: String,
    /// What to do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

/// Whether a check passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
#[schemars(rename = "WhyStepResult")]
pub enum StepResult {
    /// It passed.
    Ok,
    /// Connections fail because of it, always or at times.
    Fail,
    /// It is unusual or couldn't be checked, and connections may work.
    #[serde(other)]
    Warn,
}

impl Step {
    /// A check that passed.
    pub fn ok(check: &str, detail: impl Into<String>) -> Self {
        let (check, detail) = (check.to_owned(), detail.into());
        Self { check, result: StepResult::Ok, cause: None, detail, advice: None }
    }

    /// A warning.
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

    /// The same with advice.
    #[must_use]
    pub fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }
}

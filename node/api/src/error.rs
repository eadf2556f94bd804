//! Error responses, with a machine-readable code and a human-readable message and hint.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of every error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// The details of the error.
    pub error: Problem,
}

/// An error, with an optional hint on how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The machine-readable error code.
    pub code: Code,
    /// The human-readable error message.
    pub message: String,
    /// A suggestion for fixing the error, if the message does not include one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The type of resource, such as a name or subnet, for which the hint suggests choosing another value, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Resource>,
}

/// An error code. Existing codes never change, but later releases may add new codes.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// The request is malformed or contains an invalid value.
    Invalid,
    /// The requested row, network, host or other resource does not exist.
    NotFound,
    /// The host is not attached to the gossip scope.
    NotAttached,
    /// The resource already exists.
    Exists,
    /// The request conflicts with the current state or with an operation in progress.
    Conflict,
    /// The resource is managed by netnode and cannot be changed through the API.
    Reserved,
    /// A key, value or request body exceeds its size limit.
    TooLarge,
    /// A capacity limit has been reached.
    Full,
    /// A host that is needed for the request is not responding.
    Unreachable,
    /// netnode is not ready yet. Try again in a moment.
    Starting,
    /// netnode is shutting down.
    Stopping,
    /// netnode cannot write to its state directory.
    Storage,
    /// An internal error occurred in netnode.
    Internal,
    /// An error code added by a newer release of netnode.
    #[serde(other)]
    Unknown,
}

impl Code {
    /// The HTTP status for this error code.
    pub fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::Reserved => 403,
            Self::NotFound | Self::NotAttached => 404,
            Self::Exists | Self::Conflict => 409,
            Self::TooLarge => 413,
            Self::Full => 507,
            Self::Starting | Self::Stopping | Self::Storage => 503,
            Self::Unreachable => 504,
            Self::Internal | Self::Unknown => 500,
        }
    }
}

impl Problem {
    /// A problem without a hint.
    pub fn new(code: Code, message: impl fmt::Display) -> Self {
        Self { code, message: message.to_string(), hint: None, subject: None }
    }

    /// Adds a suggested remedy.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// A type of resource that networks compete for. Later releases may add types.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Resource {
    /// A network name.
    Name,
    /// A DNS name. Network names that differ only in case have the same DNS name.
    DnsName,
    /// A VXLAN network identifier.
    Vni,
    /// A subnet.
    Subnet,
    /// A type added by a newer release of netnode.
    #[serde(other)]
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_json_format_is_stable() {
        let error = Problem::new(Code::NotAttached, "not here").with_hint("attach first");
        let json = serde_json::to_string(&ErrorBody { error }).unwrap();
        let expected =
            r#"{"error":{"code":"not_attached","message":"not here","hint":"attach first"}}"#;
        assert_eq!(json, expected);
        let plain = serde_json::to_string(&Problem::new(Code::Invalid, "no")).unwrap();
        assert_eq!(plain, r#"{"code":"invalid","message":"no"}"#);
    }

    #[test]
    fn unrecognized_error_code_deserializes_as_unknown() {
        let problem: Problem = serde_json::from_str(r#"{"code":"tired","message":"m"}"#).unwrap();
        assert_eq!(problem.code, Code::Unknown);
    }
}

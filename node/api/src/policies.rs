//! Request and response types for network policies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An endpoint's identity in network policies, and its own rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EndpointPolicy {
    /// The Compose project of the container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Up to four service names by which rules can refer to the endpoint, even while it is not a backend.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
    /// The clients that may connect to the endpoint, such as `web:5432`. An invalid rule allows nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<String>,
    /// The external destinations that the container may connect to, such as `internet:443` or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<String>,
    /// Drop all traffic of the container, because its rules are not known yet.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub pending: bool,
}

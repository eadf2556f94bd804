//! Request and response types for network policies.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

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

impl EndpointPolicy {
    /// Whether the endpoint has rules of its own.
    pub fn has_rules(&self) -> bool {
        self.allow.is_some() || self.egress.is_some()
    }
}

/// Rules to add to a network, or to remove from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeRules {
    /// The service or endpoint that the rules apply to, or `any` for all containers on the network.
    pub subject: String,
    /// Ingress rules, such as `web:5432`.
    #[serde(default)]
    pub allow: Vec<String>,
    /// Egress rules, such as `internet:443`.
    #[serde(default)]
    pub egress: Vec<String>,
    /// Remove all stored rules of the subject. This is invalid when adding rules.
    #[serde(default)]
    pub all: bool,
}

/// The result of adding or removing rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChangedRules {
    /// The subject's stored ingress rules after the change.
    pub allow: Vec<String>,
    /// The subject's stored egress rules after the change.
    pub egress: Vec<String>,
    /// Effects that may be unintended, such as a subject that has become unrestricted.
    pub warnings: Vec<String>,
}

/// Selects the policies to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyQuery {
    /// The name, ID or ID prefix of a network. By default, the policies of all networks are listed.
    pub network: Option<String>,
}

/// The policies of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Policies {
    /// The policies, sorted by network and subject.
    pub policies: Vec<Policy>,
    /// The hosts that did not respond. Their counts are missing, and their labels may be.
    pub silent: Vec<Who>,
}

/// The rules that one origin sets for one direction of a subject.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Policy {
    /// The name of the network.
    pub network: String,
    /// The service or endpoint that the rules apply to, or `any`.
    pub subject: String,
    /// `allow` for ingress rules, or `egress`.
    pub direction: String,
    /// Where the rules were set: `label`, `command`, or `isolate` for the network option.
    pub origin: String,
    /// The rules.
    pub rules: Vec<String>,
    /// The number of endpoints that the rules apply to.
    pub endpoints: usize,
    /// The denied connection attempts of those endpoints in this direction, including retransmissions. An attempt
    /// counts for every policy that applies to the endpoint.
    pub denied: u64,
    /// Warnings about rules that are invalid or unenforced, and names that match nothing.
    pub notes: Vec<String>,
}

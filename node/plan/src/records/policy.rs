//! The rows from which [network policies](crate::access) are derived.
//!
//! Rules are stored as the user wrote them. A rule that a host can't parse allows nothing, so neither a typo
//! nor the syntax of a later release opens an endpoint.

use alloc::{collections::BTreeSet, string::String, vec::Vec};

use netdb_gossip_core::codec;
use serde::{Deserialize, Serialize};

use super::{NetworkId, Record};

/// Table of [`PolicyLabels`].
pub const ENDPOINT_POLICIES: &str = "endpoint-policies";
/// The table of [bound rows](crate::stored_rules::Kind::Bound). Each key is a [`StoredRule`].
pub const POLICY_RULES: &str = "policy-rules";
/// The table that stores rules under the name of their network, so that they outlast it. Each key is a [`StoredRule`],
/// and each value is the name.
pub const KEPT_RULES: &str = "kept-policy-rules";
/// The table that records the removals of rules.
pub const REMOVED_RULES: &str = "removed-policy-rules";
/// Maximum length of a list of rules, in bytes.
pub const MAX_RULES_LEN: usize = 4096;
/// Maximum number of service names of an endpoint.
const MAX_SERVICES: usize = 4;
/// Maximum length of a project or service name, in bytes.
const MAX_NAME_LEN: usize = 255;

/// The connections that a rule applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The text form.
#[derive(strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Direction {
    /// Connections to a container.
    #[strum(to_string = "allow")]
    Ingress,
    /// Connections from a container to destinations outside its networks.
    Egress,
}

/// An endpoint's network policy labels: the project and services that identify it, and its own rules. No row is stored
/// for an endpoint that has none of these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyLabels {
    /// The Compose project.
    pub project: Option<String>,
    /// The services that the container belongs to, even while it is not a backend.
    pub services: BTreeSet<String>,
    /// The ingress rules, as in the label `netnode.allow`.
    pub allow: Option<String>,
    /// The egress rules, as in the label `netnode.egress`.
    pub egress: Option<String>,
    /// Whether the container's labels are still unknown. All of its traffic is dropped until they are.
    pub is_pending: bool,
}

/// A [`PolicyLabels`] record exceeds a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the policy is too large: a list of rules is limited to {MAX_RULES_LEN} bytes, and an endpoint to \
     {MAX_SERVICES} service names of {MAX_NAME_LEN} bytes"
)]
pub struct PolicyError;

/// A rule that was added with `netdbctl policy`. The whole rule is the row's key, so concurrent changes on
/// different hosts never overwrite each other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoredRule {
    /// The network whose endpoints the rule applies to.
    pub network: NetworkId,
    /// The lower-case name of the service or endpoint that the rule applies to, or `any`.
    pub subject: String,
    /// The direction that the rule restricts.
    pub direction: Direction,
    /// One rule in the syntax of the labels, or `none`.
    pub rule: String,
}

impl PolicyLabels {
    /// Whether the endpoint has neither an identity nor rules.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the endpoint has rules of its own.
    pub fn has_rules(&self) -> bool {
        self.lists().next().is_some()
    }

    /// The endpoint's lists of rules, each with its direction.
    pub fn lists(&self) -> impl Iterator<Item = (Direction, &str)> {
        [Direction::Ingress, Direction::Egress]
            .into_iter()
            .filter_map(|it| Some((it, self.rules(it)?)))
    }

    /// The list of rules for one direction.
    pub fn rules(&self, direction: Direction) -> Option<&str> {
        match direction {
            Direction::Ingress => self.allow.as_deref(),
            Direction::Egress => self.egress.as_deref(),
        }
    }
}

impl Record for PolicyLabels {
    type Error = PolicyError;

    fn check(&self) -> Result<(), PolicyError> {
        let fits = self.services.len() <= MAX_SERVICES
            && self.services.iter().chain(&self.project).all(|name| name.len() <= MAX_NAME_LEN)
            && self.allow.iter().chain(&self.egress).all(|rules| rules.len() <= MAX_RULES_LEN);
        if fits { Ok(()) } else { Err(PolicyError) }
    }
}

impl StoredRule {
    /// The key of the rule's row.
    pub fn key(&self) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes the key of a row.
    pub fn from_key(key: &[u8]) -> Option<Self> {
        codec::decode(key).ok()
    }
}

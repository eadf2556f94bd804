//! The published ports to which ingress rules apply.

use alloc::{collections::BTreeSet, vec::Vec};
use core::net::IpAddr;

use netnode_values::published::Published;
use serde::{Deserialize, Serialize};

use super::{Ports, Rules, Source};
use crate::records::Protocol;

/// The ports of a container that admit only the clients in its ingress rules, even if the ports are published. The
/// element `None` stands for all ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoveredPorts(BTreeSet<Option<Ports>>);

/// The host ports that Docker publishes for a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DockerPorts {
    /// The ports whose numbers are known.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<Published>,
    /// Whether Docker publishes no further ports.
    #[serde(skip_serializing_if = "core::ops::Not::not")]
    pub is_complete: bool,
    /// The container's addresses on Docker's own networks.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub addresses: BTreeSet<IpAddr>,
}

impl CoveredPorts {
    /// A container's own rules cover all ports. Rules for a whole network cover only the ports that they name, so
    /// `isolate` covers none. An invalid rule may have been meant for any port.
    pub fn new(rules: &Rules<Source>, has_own_rules: bool) -> Self {
        if has_own_rules || !rules.invalid.is_empty() {
            return Self([None].into());
        }
        Self(rules.valid.iter().map(|it| it.ports).collect())
    }

    /// The ranges, where `None` stands for all ports.
    pub fn iter(&self) -> impl Iterator<Item = Option<Ports>> {
        self.0.iter().copied()
    }

    pub(crate) fn contains(&self, port: Option<(Protocol, u16)>) -> bool {
        self.iter().any(|ports| ports.is_none_or(|it| it.contains(port)))
    }

    pub(crate) fn is_public(&self, rules: &Rules<Source>, port: (Protocol, u16)) -> bool {
        !self.contains(Some(port)) || rules.peers(Some(port)).any(|it| *it == Source::Any)
    }

    pub(crate) fn add(&mut self, other: &Self) {
        self.0.extend(other.iter());
    }
}

impl DockerPorts {
    /// Merges in the ports that were reported for another endpoint of the same container.
    pub(crate) fn add(&mut self, other: &Self) {
        self.is_complete |= other.is_complete;
        self.addresses.extend(&other.addresses);
        self.published.extend(other.published.iter().cloned());
        self.published.sort();
        self.published.dedup();
    }

    pub(crate) fn is_unknown(&self) -> bool {
        *self == Self::default()
    }
}

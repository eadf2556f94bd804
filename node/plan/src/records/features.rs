//! Data plane features that work only if every host supports them.
//!
//! These features change no message format, so they are advertised separately instead of raising the protocol version.
//! A higher protocol version would exclude older hosts from the cluster even if nobody used the feature.

use core::fmt;

/// The table in which each node advertises its newest feature. Earlier releases replicate it without
/// decoding it.
pub const FEATURES: &str = "features";

/// A feature, numbered in order of release. A node that supports a feature supports all earlier features.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Overlays with the `routed` option.
    RoutedNetworks = 1,
    /// The `isolate` option, and ingress and egress rules.
    Policies = 2,
    /// Recording connections for `netdbctl policy suggest`.
    Learning = 3,
    /// Sharing labelled containers with the proxies on other hosts.
    Discovery = 4,
}

impl Feature {
    /// The value of the row that this release advertises.
    pub const ADVERTISED: [u8; 1] = [Self::Discovery as u8];

    /// Whether a node that advertises `row` supports this feature.
    pub fn is_in(self, row: &[u8]) -> bool {
        row.first().is_some_and(|newest| *newest >= self as u8)
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RoutedNetworks => "routed networks",
            Self::Policies => "network policies",
            Self::Learning => "suggested rules",
            Self::Discovery => "shared container labels",
        })
    }
}

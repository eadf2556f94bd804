//! Data plane features that work only if every host supports them.
//!
//! These features change no message format, so they are advertised separately instead of raising the protocol version.
//! A higher protocol version would exclude older hosts from the cluster even if nobody used the feature.

/// The table in which each node advertises its newest feature. Earlier releases replicate it without
/// decoding it.
pub const FEATURES: &str = "features";

/// A feature, numbered in order of release. A node that supports a feature supports all earlier features.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
pub enum Feature {
    /// Overlays with the `routed` option.
    #[strum(to_string = "routed networks")]
    RoutedNetworks = 1,
    /// The `isolate` option, and ingress and egress rules.
    #[strum(to_string = "network policies")]
    Policies = 2,
    /// Recording connections for `netdbctl policy suggest`.
    #[strum(to_string = "suggested rules")]
    Learning = 3,
    /// Sharing labelled containers with the proxies on other hosts.
    #[strum(to_string = "shared container labels")]
    Discovery = 4,
    /// Keeping the networks of `netdbctl compose` from the Docker of a host that takes no part.
    #[strum(to_string = "Compose projects")]
    ComposeProjects = 5,
    /// Recording the time of `policy rm`, `compose promote` and `compose allow-copies`, so that the later command wins.
    #[strum(to_string = "ordered commands")]
    OrderedCommands = 6,
}

impl Feature {
    /// The value of the row that this release advertises.
    pub const ADVERTISED: [u8; 1] = [Self::OrderedCommands as u8];

    /// Whether a node that advertises `row` supports this feature.
    pub fn is_in(self, row: &[u8]) -> bool {
        row.first().is_some_and(|newest| *newest >= self as u8)
    }
}

//! A service's external traffic policy, which selects the backends for connections from outside the cluster.

use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// Selects the backends that receive connections to a port in ingress mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExternalTraffic {
    /// All backends of the cluster.
    #[default]
    Cluster,
    /// Only backends on the node that receives the connection. If there are none, the connection is refused.
    Local,
}

/// The text could not be parsed as an [`ExternalTraffic`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected cluster or local")]
pub struct ParseExternalTrafficError;

impl fmt::Display for ExternalTraffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Cluster => "cluster",
            Self::Local => "local",
        })
    }
}

impl FromStr for ExternalTraffic {
    type Err = ParseExternalTrafficError;

    fn from_str(text: &str) -> Result<Self, ParseExternalTrafficError> {
        match text {
            "cluster" => Ok(Self::Cluster),
            "local" => Ok(Self::Local),
            _ => Err(ParseExternalTrafficError),
        }
    }
}

//! Ownership marks. netnode identifies its links by an interface alias that holds the network ID and, for an
//! endpoint's link, the endpoint ID.

use core::{fmt, str::FromStr};

use crate::records::{EndpointId, NetworkId};

/// Prefix of our aliases.
const ALIAS_PREFIX: &str = "netnode:";

/// The owner of a link. The `Display` form is stored as the link's alias.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    /// The network that the link belongs to.
    pub network: NetworkId,
    /// The endpoint, if the link belongs to one.
    pub endpoint: Option<EndpointId>,
}

/// The error for an alias that netnode didn't write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the interface alias was not set by netnode")]
pub struct NotAMark;

impl Mark {
    /// The placeholder mark of a link that netnode has created, but whose alias it has not set yet. A link left in this
    /// state by a killed netnode process belongs to no network, and is removed.
    pub const UNFINISHED: Self = Self { network: NetworkId([0; 16]), endpoint: None };

    /// The mark of a link that belongs to the network as a whole.
    pub fn network(network: NetworkId) -> Self {
        Self { network, endpoint: None }
    }

    /// The mark of an endpoint's link.
    pub fn endpoint(network: NetworkId, endpoint: EndpointId) -> Self {
        Self { network, endpoint: Some(endpoint) }
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ALIAS_PREFIX}{}", self.network)?;
        self.endpoint.map_or(Ok(()), |endpoint| write!(f, ":{endpoint}"))
    }
}

impl FromStr for Mark {
    type Err = NotAMark;

    fn from_str(text: &str) -> Result<Self, NotAMark> {
        let rest = text.strip_prefix(ALIAS_PREFIX).ok_or(NotAMark)?;
        let (network, endpoint) = match rest.split_once(':') {
            Some((network, endpoint)) => (network, Some(endpoint)),
            None => (rest, None),
        };
        let endpoint = endpoint.map(str::parse).transpose().map_err(|_| NotAMark)?;
        Ok(Self { network: network.parse().map_err(|_| NotAMark)?, endpoint })
    }
}

//! Names of the allocator's spaces, for messages and usage reports.

use std::fmt;

use ipnet::IpNet;
use netdb::Name;
use netnode_plan::records::{NetworkId, Pool};

/// Identifies a subnet or pool to the user.
#[derive(Clone, Debug)]
pub(crate) enum SpaceName {
    /// Addresses of a network's subnet.
    Subnet { network: NetworkId, name: Name, subnet: IpNet },
    /// Subnets for networks that are created without one.
    Pool(Pool),
    /// VXLAN network identifiers.
    Vni,
}

impl fmt::Display for SpaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subnet { name, subnet, .. } => write!(f, "subnet {subnet} of network {name}"),
            Self::Pool(pool) => write!(f, "subnet pool {pool}"),
            Self::Vni => f.write_str("the VNI pool"),
        }
    }
}

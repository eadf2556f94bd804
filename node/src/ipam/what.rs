//! Names of the allocator's spaces, for people.

use std::fmt;

use ipnet::IpNet;
use netdb::Name;
use netnode_plan::records::{NetworkId, Pool};

/// The name of a space.
#[derive(Clone, Debug)]
pub(crate) enum What {
    /// Addresses of a network's subnet.
    Subnet { network: NetworkId, name: Name, subnet: IpNet },
    /// Subnets for networks that are created without one.
    Pool(Pool),
    /// VXLAN network identifiers.
    Vni,
}

impl fmt::Display for What {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subnet { name, subnet, .. } => write!(f, "subnet {subnet} of network {name}"),
            Self::Pool(pool) => write!(f, "subnet pool {pool}"),
            Self::Vni => f.write_str("the VNI pool"),
        }
    }
}

//! The records of the routing mesh, in which each node advertises its backend weights, ingress ports and host
//! addresses.

use alloc::vec::Vec;
use core::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{MAX_PORTS, Protocol, Record};

/// The highest total weight of one node's backends.
pub const MAX_MESH_WEIGHT: u32 = 1 << 20;

/// The total load balancing weight of one node's backends for one service, separately for IPv4 and IPv6. Only backends
/// that accept new connections count, so a node whose backends are all draining publishes weights of 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshRecord {
    /// The total weight of the backends reachable over IPv4.
    pub v4: u32,
    /// The total weight of the backends reachable over IPv6.
    pub v6: u32,
}

/// A node's weights for a service, and the ports on its ingress address that forward to its backends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressRecord {
    /// The total weights of the node's backends.
    pub share: MeshRecord,
    /// One ingress port for each target port.
    pub ports: Vec<IngressPort>,
}

/// A port on a node's ingress address, which forwards to one target port of a service's local backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressPort {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// The port of the backends.
    pub target: u16,
    /// The port on the ingress address.
    pub port: u16,
}

/// Maximum number of host addresses that a node publishes.
pub const MAX_HOST_ADDRESSES: usize = 256;

/// The IP addresses of a host in the routing mesh. Other nodes need them because a connection that comes from such an
/// address needs SNAT if it is forwarded back to the same host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressesRecord {
    /// The host's addresses, in ascending order.
    pub addresses: Vec<IpAddr>,
}

/// The reason why a routing mesh record is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MeshError {
    /// A weight exceeds [`MAX_MESH_WEIGHT`].
    #[error("the total backend weight is too high: {0} (maximum {MAX_MESH_WEIGHT})")]
    Weight(u32),
    /// There are more than [`MAX_PORTS`] ports.
    #[error("too many routing mesh ports for one service: {0} (maximum {MAX_PORTS})")]
    Ports(usize),
    /// A port number is 0.
    #[error("port 0 is not valid in the routing mesh")]
    NoPort,
    /// There are more than [`MAX_HOST_ADDRESSES`] addresses.
    #[error("too many addresses for one host: {0} (maximum {MAX_HOST_ADDRESSES})")]
    Addresses(usize),
}

impl Record for AddressesRecord {
    type Error = MeshError;

    fn check(&self) -> Result<(), MeshError> {
        let count = self.addresses.len();
        if count > MAX_HOST_ADDRESSES { Err(MeshError::Addresses(count)) } else { Ok(()) }
    }
}

impl Record for MeshRecord {
    type Error = MeshError;

    fn check(&self) -> Result<(), MeshError> {
        match self.v4.max(self.v6) {
            over if over > MAX_MESH_WEIGHT => Err(MeshError::Weight(over)),
            _ => Ok(()),
        }
    }
}

impl Record for IngressRecord {
    type Error = MeshError;

    fn check(&self) -> Result<(), MeshError> {
        self.share.check()?;
        if self.ports.len() > MAX_PORTS {
            return Err(MeshError::Ports(self.ports.len()));
        }
        let is_none = |of: &IngressPort| of.port == 0 || of.target == 0;
        if self.ports.iter().any(is_none) { Err(MeshError::NoPort) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::records::{decode, encode};

    #[test]
    fn record_with_too_many_host_addresses_is_rejected() {
        let of = |count| encode(&AddressesRecord { addresses: vec![[1; 16].into(); count] });
        assert!(decode::<AddressesRecord>(&of(MAX_HOST_ADDRESSES)).is_ok());
        assert!(decode::<AddressesRecord>(&of(MAX_HOST_ADDRESSES + 1)).is_err());
    }

    #[test]
    fn routing_mesh_record_with_excessive_weights_or_invalid_ports_is_rejected() {
        let most = MeshRecord { v4: MAX_MESH_WEIGHT, v6: 0 };
        let port = IngressPort { protocol: Protocol::Tcp, target: 80, port: 50_000 };
        let full = IngressRecord { share: most, ports: vec![port; MAX_PORTS] };
        assert_eq!(decode(&encode(&full)), Ok(full.clone()));
        let refused = |change: fn(&mut IngressRecord)| {
            let mut record = full.clone();
            change(&mut record);
            let error = record.check().unwrap_err();
            assert_eq!(decode::<IngressRecord>(&encode(&record)), Err(error.into()));
            error
        };
        let one_more = MAX_MESH_WEIGHT + 1;
        assert_eq!(
            refused(|record| record.share.v6 = MAX_MESH_WEIGHT + 1),
            MeshError::Weight(one_more)
        );
        assert_eq!(
            refused(|record| record.ports.extend(record.ports.first().copied())),
            MeshError::Ports(MAX_PORTS + 1)
        );
        assert_eq!(refused(|record| record.ports[0].port = 0), MeshError::NoPort);
        assert_eq!(refused(|record| record.ports[0].target = 0), MeshError::NoPort);
    }
}

//! The errors of an attach, with one type for each of its steps.

use std::{io, net::IpAddr, sync::Arc};

use ipnet::IpNet;
use netdb::{AttachError as ScopeError, Name, NameError, RowError, Stopped};
use netnode_plan::{
    records::{EndpointId, GATEWAY, INGRESS, LinkName, LinkNameError, Mac, RecordError},
    tables::{
        catalog::{Displaced, FindError, Overlap},
        host_nets::OwnLan,
    },
};

use super::{
    GoneError, Unenforceable, resolv_conf::ResolvConfError, routers::RoutedError,
    sandboxes::SandboxError,
};
use crate::{
    dataplane::planning::{AddError, ports::PortError},
    ipam::AllocateError,
    networks::{NetworkError, SpaceName, scopes::JoinScopeError},
    runtime::state_file::StateFileError,
};

/// Why a sandbox was not attached. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AttachError {
    #[error(transparent)]
    Network(#[from] UnusableNetwork),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Rows(#[from] OwnRowsError),
    #[error(transparent)]
    Find(#[from] FindError),
    /// The daemon lacks privileges, or is not running on Linux.
    #[error("cannot change this host's network configuration: {0}")]
    Kernel(Arc<io::Error>),
    #[error(transparent)]
    Routed(#[from] RoutedError),
    #[error(transparent)]
    Policy(#[from] Unenforceable),
    #[error(transparent)]
    OwnLan(#[from] OwnLan),
    #[error(transparent)]
    Displaced(#[from] Box<Displaced>),
    #[error("{0}, to which the container is already attached")]
    SameSubnet(#[from] Overlap),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error("endpoint {name} already exists on this host in that network (ID {id})")]
    Exists { name: Name, id: EndpointId },
    #[error(
        "cannot move endpoint {0}: no other host has an endpoint with that name on the network"
    )]
    NotFound(Name),
    /// The endpoint was detached or moved to another host during the attach.
    #[error(transparent)]
    Gone(#[from] GoneError),
    #[error(transparent)]
    ResolvConf(#[from] ResolvConfError),
    #[error(transparent)]
    Interface(#[from] LinkNameError),
    #[error("failed to generate random numbers: {0}")]
    Entropy(#[from] getrandom::Error),
    #[error(transparent)]
    Port(#[from] PortError),
    #[error(transparent)]
    Add(#[from] AddError),
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error("failed to create network {GATEWAY}, which provides external connectivity: {0}")]
    Gateway(NetworkError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why a network can't have the requested endpoint on this host.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnusableNetwork {
    #[error(
        "networks that use the host driver do not support endpoints; run the process in the host's network namespace \
         instead"
    )]
    Host,
    #[error(
        "networks that use the none driver do not support endpoints; they provide only the loopback interface, which \
         every namespace already has"
    )]
    None,
    #[error(
        "network {INGRESS} is reserved for the routing mesh; attach the endpoint to a different network"
    )]
    Ingress,
    #[error("the network has IPv6 subnet {0}, but IPv6 is not available on this host")]
    NoV6(IpNet),
    #[error("the network is encrypted, but this host's kernel does not support IPsec")]
    NoIpsec,
    #[error("services require a cluster-wide network, but this network is local to this host")]
    LocalService,
}

/// Why an endpoint did not get its IP addresses or its MAC address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("address {0} is not in any of the network's subnets")]
    OutsideSubnets(IpAddr),
    #[error(
        "{first} and {second} are both in {subnet}, but an endpoint can have only one address per subnet"
    )]
    TwoInSubnet { first: IpAddr, second: IpAddr, subnet: IpNet },
    #[error("cannot allocate an address from {of}: {why}")]
    NoAddress { of: SpaceName, why: AllocateError },
    #[error("cannot allocate address {address} from {of}: {why}")]
    AddressUnavailable { address: IpAddr, of: SpaceName, why: AllocateError },
    /// A requested address that is in use.
    #[error("{message}")]
    InUse { message: String, of: SpaceName, why: AllocateError },
    #[error("address {address} is pinned to {to}; choose another address")]
    Pinned { address: IpAddr, to: String },
    #[error("address {address} is already in use by device {mac} on the LAN connected to {parent}")]
    InUseOnLan { address: IpAddr, parent: LinkName, mac: Mac },
    #[error("failed to check for address conflicts on interface {parent}: {error}")]
    LanProbe { parent: LinkName, error: io::Error },
    #[error("{0} is not a valid unicast MAC address")]
    Mac(Mac),
    #[error("MAC address {mac} is already in use by endpoint {holder} on that network")]
    MacInUse { mac: Mac, holder: Name },
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why this host's rows were not read or written.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OwnRowsError {
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Scope(#[from] ScopeError),
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error(transparent)]
    Write(#[from] RowError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl From<JoinScopeError> for OwnRowsError {
    fn from(error: JoinScopeError) -> Self {
        match error {
            JoinScopeError::Name(error) => error.into(),
            JoinScopeError::Scope(error) => error.into(),
            JoinScopeError::Stopped(stopped) => stopped.into(),
        }
    }
}

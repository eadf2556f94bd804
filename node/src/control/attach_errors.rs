//! Gives the errors of an attach their API error codes and hints.

use netnode_api::error::{Code, Problem};

use super::{
    ipam::allocation_problem,
    problem::{ApiError, write_problem},
};
use crate::{
    dataplane::planning::{AddError, ports::PortError},
    endpoints::{AddressError, AttachError, GoneError, OwnRowsError, UnusableNetwork},
};

impl From<AttachError> for ApiError {
    fn from(error: AttachError) -> Self {
        let with = |code| Problem::new(code, &error);
        Self(match &error {
            AttachError::Network(error) => network_problem(error),
            AttachError::Address(error) => address_problem(error),
            AttachError::Rows(error) => row_problem(error),
            AttachError::Kernel(_) => {
                with(Code::Internal).with_hint("netnode must run as root to attach containers")
            }
            AttachError::Exists { .. }
            | AttachError::Port(PortError::InUse { .. })
            | AttachError::Add(AddError::Taken(_)) => with(Code::Exists),
            AttachError::Gone(GoneError::TakenOver { .. }) => {
                with(Code::Conflict).with_hint("use --move to move the endpoint back to this host")
            }
            AttachError::NotFound(_) => {
                with(Code::NotFound).with_hint("omit --move to create a new endpoint")
            }
            AttachError::Routed(_)
            | AttachError::Sandbox(_)
            | AttachError::Port(_)
            | AttachError::ResolvConf(_)
            | AttachError::Interface(_)
            | AttachError::Name(_) => with(Code::Invalid),
            AttachError::Entropy(_) => with(Code::Internal),
            AttachError::File(_) | AttachError::Add(AddError::File(_)) => with(Code::Storage),
            AttachError::Stopped(stopped) => return (*stopped).into(),
            AttachError::Find(error) => return error.clone().into(),
            AttachError::Gone(GoneError::Detached(_))
            | AttachError::OwnLan(_)
            | AttachError::Policy(_)
            | AttachError::Displaced(_)
            | AttachError::SameSubnet(_)
            | AttachError::Gateway(_) => with(Code::Conflict),
        })
    }
}

fn network_problem(error: &UnusableNetwork) -> Problem {
    let with = |code| Problem::new(code, error);
    match error {
        UnusableNetwork::NoV6(_) => with(Code::Conflict)
            .with_hint("boot the host without ipv6.disable=1, or use an IPv4-only network"),
        UnusableNetwork::NoIpsec => with(Code::Conflict).with_hint(
            "use a kernel with ESP and AES-GCM support (CONFIG_INET_ESP, CONFIG_INET6_ESP \
             and CONFIG_CRYPTO_GCM)",
        ),
        UnusableNetwork::Host
        | UnusableNetwork::None
        | UnusableNetwork::Ingress
        | UnusableNetwork::LocalService => with(Code::Invalid),
    }
}

fn address_problem(error: &AddressError) -> Problem {
    let with = |code| Problem::new(code, error);
    match error {
        AddressError::NoAddress { of, why }
        | AddressError::AddressUnavailable { of, why, .. }
        | AddressError::InUse { of, why, .. } => allocation_problem(why, of, error),
        AddressError::Pinned { .. }
        | AddressError::InUseOnLan { .. }
        | AddressError::MacInUse { .. } => with(Code::Exists),
        AddressError::OutsideSubnets(_)
        | AddressError::TwoInSubnet { .. }
        | AddressError::Mac(_) => with(Code::Invalid),
        AddressError::LanProbe { .. } => with(Code::Internal),
        AddressError::Stopped(stopped) => ApiError::from(*stopped).0,
    }
}

fn row_problem(error: &OwnRowsError) -> Problem {
    match error {
        OwnRowsError::Name(_) | OwnRowsError::Record(_) => Problem::new(Code::Invalid, error),
        OwnRowsError::Scope(netdb::AttachError::Stopped(stopped))
        | OwnRowsError::Stopped(stopped) => ApiError::from(*stopped).0,
        OwnRowsError::Scope(_) => Problem::new(Code::Conflict, error),
        OwnRowsError::Write(error) => write_problem(error),
    }
}

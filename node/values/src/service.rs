//! The settings of services and the states of their backends.

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString, VariantNames};

use crate::{UnknownValue, unknown};

/// The health of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The text form.
#[derive(Display, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownValue, parse_err_fn = unknown::<Self>)]
pub enum Health {
    /// The backend responds.
    Healthy,
    /// The backend does not respond, or has not responded yet.
    Unhealthy,
}

/// What the Docker plugin knows about an unhealthy backend. Older releases can't decode a new field or health in a
/// backend's row, so the detail is stored as a reserved task name. They treat such a backend as unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthDetail {
    /// The health check fails, and the container's Compose service has no other container. Other containers can still
    /// connect, because a member of a cluster may need its peers to become healthy.
    OnlyContainer,
    /// The container is paused.
    Paused,
}

impl HealthDetail {
    /// The detail of a backend with this task name and health.
    pub fn of(task: &str, health: Health) -> Option<Self> {
        Self::from_task(task).filter(|_| health == Health::Unhealthy)
    }

    /// The detail for which a task name is reserved.
    pub fn from_task(task: &str) -> Option<Self> {
        [Self::OnlyContainer, Self::Paused].into_iter().find(|it| it.task() == task)
    }

    /// The reserved task name.
    pub fn task(self) -> &'static str {
        match self {
            Self::OnlyContainer => "netnode.only-container",
            Self::Paused => "netnode.paused",
        }
    }
}

/// The state of a backend, as an operator sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The text form.
#[derive(Display, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownValue, parse_err_fn = unknown::<Self>)]
pub enum BackendState {
    /// The backend is in service.
    Ready,
    /// The backend keeps its existing connections, but receives no new connections.
    Draining,
    /// The backend receives no new connections, and existing connections may be cut off.
    Disabled,
}

/// Determines the addresses that a service's name resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The text form.
#[derive(Display, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownValue, parse_err_fn = unknown::<Self>)]
pub enum ServiceMode {
    /// One virtual IP per address family, which is load-balanced across the backends.
    Vip,
    /// The addresses of all backends, in random order.
    DnsRr,
}

/// Selects the hosts that open a published port.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
// The text form.
#[derive(Display, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownValue, parse_err_fn = unknown::<Self>)]
pub enum PublishMode {
    /// All hosts open the port, and forward to any backend.
    #[default]
    Ingress,
    /// Only hosts with a backend open the port, and forward to that backend.
    Host,
}

/// A protocol that has ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
// The text form.
#[derive(Display, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownValue, parse_err_fn = unknown::<Self>)]
pub enum Protocol {
    /// TCP (RFC 9293).
    Tcp,
    /// UDP (RFC 768).
    Udp,
    /// SCTP (RFC 9260), which endpoints can publish but services can't.
    Sctp,
}

impl Protocol {
    /// The IANA protocol number.
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }

    /// The protocol with this IANA number, if it has ports.
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|it| it.number() == number)
    }
}

/// Selects the backends that receive connections to a port in ingress mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
// The text form.
#[derive(Display, EnumString, VariantNames)]
#[strum(serialize_all = "lowercase", parse_err_ty = UnknownValue, parse_err_fn = unknown::<Self>)]
pub enum ExternalTraffic {
    /// All backends of the cluster.
    #[default]
    Cluster,
    /// Only backends on the node that receives the connection. If there are none, the connection is refused.
    Local,
}

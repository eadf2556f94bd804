//! Checks one connection from a container to a gateway or resolver, for both `doctor` and `why`.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use netnode_kernel::Namespace;
use netnode_plan::records::Protocol;

use super::{
    probe::{self, ATTEMPTS, CLOSED_PORT, Since},
    way_out::{self, End, FailedProbe},
};

/// A machine that containers depend on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Gateway(IpAddr),
    Resolver(SocketAddr),
}

/// Probes `target` from a container, and returns where the packets end if there is no answer. That is a cause only if
/// the target answers the host. `overlays` is as for [`way_out::follow`].
pub(super) async fn check(
    container: &Arc<Namespace>,
    overlays: Vec<IpAddr>,
    target: Target,
) -> Result<(), End> {
    let (to, since) = (target.address(), Since::now());
    if target.answers(container).await {
        return Ok(());
    }
    let (port, protocol) = match target {
        Target::Resolver(at) => (Some(at.port()), Protocol::Udp),
        // A connection is easier to trace than a ping, but proves nothing if the gateway ignores it anyway.
        Target::Gateway(_) => {
            let from_host = probe::knock(&probe::host().ok_or(End::Unknown)?, to).await;
            ((!from_host.is_failure()).then_some(CLOSED_PORT), Protocol::Tcp)
        }
    };
    let failed = FailedProbe { to, port, protocol, is_refused: false, since };
    Err(way_out::follow(container, overlays, failed).await)
}

impl Target {
    pub(super) fn address(self) -> IpAddr {
        match self {
            Self::Gateway(at) => at,
            Self::Resolver(at) => at.ip(),
        }
    }

    pub(super) async fn answers(self, from: &Arc<Namespace>) -> bool {
        match self {
            Self::Gateway(at) => !probe::ping_or_knock(from, at).await.is_failure(),
            Self::Resolver(at) => {
                probe::look_up(from, at, (".", "NS"), ATTEMPTS).await.is_answered()
            }
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if matches!(self, Self::Resolver(_)) { "resolver" } else { "gateway" };
        write!(f, "the {role} {}", self.address())
    }
}

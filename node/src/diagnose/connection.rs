//! Checks one connection, for both `doctor` and `why`. [`check`] sends the probe, and its result can then be asked
//! where the packets end. That second step is separate because it takes about 0.1 s.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use netnode_kernel::Namespace;
use netnode_plan::{
    host::{links::HOST, planner::Local},
    records::{Mac, Protocol},
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::time::timeout;

use super::{
    Fault,
    inside::{self, Connection, Role, TRACED_PORT},
    probe::{self, ATTEMPTS, CLOSED_PORT, PING_ATTEMPTS, ProbeResult, Since},
    way_out::{self, End},
};

/// How long to wait for the answer to a connection that a policy denies.
const DENIED_TIMEOUT: Duration = Duration::from_millis(400);

/// The destination of a connection, which decides how it is probed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Gateway(IpAddr),
    Resolver(SocketAddr),
    /// A container whose ports are unknown.
    Peer(IpAddr),
    /// An address and a port. Without a port, the address is pinged.
    Exact(IpAddr, Option<u16>, Protocol),
}

/// A connection that has just been probed.
#[derive(Clone)]
pub(super) struct Checked {
    pub(super) from: Arc<Namespace>,
    pub(super) target: Target,
    pub(super) to: IpAddr,
    /// `None` for a ping.
    pub(super) port: Option<u16>,
    pub(super) protocol: Protocol,
    /// Identifies the probe's conntrack entries.
    pub(super) since: Since,
    pub(super) result: ProbeResult,
}

/// Probes `target` from a container or from the host.
pub(super) async fn check(from: &Arc<Namespace>, target: Target) -> Checked {
    let ((to, port, protocol), since) = (target.parts(), Since::now());
    let result = match target {
        Target::Gateway(_) | Target::Peer(_) => probe::ping_or_knock(from, to).await,
        Target::Resolver(at) => {
            let answers = probe::look_up(from, at, (".", "NS"), ATTEMPTS).await.is_answered();
            if answers { ProbeResult::Sent } else { ProbeResult::TimedOut }
        }
        Target::Exact(_, None, _) => probe::ping(from, to, 0, PING_ATTEMPTS).await,
        Target::Exact(_, Some(port), _) => probe::port(from, (to, port).into(), protocol).await,
    };
    Checked { from: Arc::clone(from), target, to, port, protocol, since, result }
}

/// Like [`check`], for a connection that a policy denies. The probe only confirms the denial, so it doesn't wait for
/// retransmissions.
pub(super) async fn check_denied(from: &Arc<Namespace>, target: Target) -> Checked {
    let ((to, port, protocol), since) = (target.parts(), Since::now());
    timeout(DENIED_TIMEOUT, check(from, target)).await.unwrap_or_else(|_| {
        // Silence is the normal result for a datagram.
        let is_datagram = port.is_some() && protocol == Protocol::Udp;
        let result = if is_datagram { ProbeResult::Sent } else { ProbeResult::TimedOut };
        Checked { from: Arc::clone(from), target, to, port, protocol, since, result }
    })
}

/// Probes `target` from the host's own namespace.
pub(super) async fn from_host(target: Target) -> ProbeResult {
    match Namespace::open(HOST) {
        Ok(host) => check(&Arc::new(host), target).await.result,
        Err(error) => ProbeResult::Failed(error.to_string()),
    }
}

impl Checked {
    /// The connection that is traced in place of the probe.
    pub(super) fn connection(&self, client: IpAddr) -> Connection {
        let server = (self.to, self.port.unwrap_or(TRACED_PORT)).into();
        Connection { client, server, is_udp: self.protocol == Protocol::Udp }
    }

    /// Finds where the packets for an outside address end. `overlays` is as for [`way_out::follow`].
    pub(super) async fn follow(&self, overlays: &[IpAddr]) -> End {
        let mut probe = self.clone();
        // A connection is easier to trace than a ping, but proves nothing if the gateway ignores it anyway.
        if let (Target::Gateway(at), Some(host)) = (self.target, probe::host()) {
            probe.port = (!probe::knock(&host, at).await.is_failure()).then_some(CLOSED_PORT);
        }
        way_out::follow(probe, overlays.to_vec()).await
    }

    /// Checks the client's end of a connection to a container on the network of `local`. `mac` is that container's
    /// MAC address, if it is known and on the same link.
    pub(super) async fn client_fault(&self, local: &Local, mac: Option<Mac>) -> Option<Fault> {
        let connection = self.connection(address_for(local, self.to)?);
        let (from, local) = (Arc::clone(&self.from), local.clone());
        let check = move || inside::check_endpoint(&from, (&local, Role::Client), connection, mac);
        spawn_blocking(check).await.ok()?
    }
}

/// The endpoint's address with the IP version of `peer`.
pub(super) fn address_for(local: &Local, peer: IpAddr) -> Option<IpAddr> {
    local.addresses.iter().map(ipnet::IpNet::addr).find(|it| it.is_ipv4() == peer.is_ipv4())
}

impl Target {
    pub(super) fn address(self) -> IpAddr {
        self.parts().0
    }

    fn parts(self) -> (IpAddr, Option<u16>, Protocol) {
        match self {
            Self::Gateway(at) | Self::Peer(at) => (at, None, Protocol::Tcp),
            Self::Resolver(at) => (at.ip(), Some(at.port()), Protocol::Udp),
            Self::Exact(at, port, protocol) => (at, port, protocol),
        }
    }
}

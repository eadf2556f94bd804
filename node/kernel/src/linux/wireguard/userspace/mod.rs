//! Drives and supervises `netnode-tunnel`, which runs WireGuard on a persistent TUN device.
//!
//! The process outlives this handle. It is replaced only if it is dead or hung, or has another key or build, and its
//! successor inherits the peers. The TUN device stays meanwhile, so its routes keep packets away from other links.

mod connection;
mod program;
mod saved;

use std::{
    fmt, fs, io,
    os::fd::OwnedFd,
    time::{Duration, Instant},
};

use netlink_packet_route::{RouteNetlinkMessage, link::LinkAttribute};
use netnode_plan::wireguard::{DeviceChange, LINK};
use netnode_tunnel_control::{PeerChange, Request, Start, State};
use nix::errno::Errno;
use sha2::{Digest, Sha256};

pub(super) use self::program::check_requirements;
use self::{connection::Connection, program::Program, saved::SavedPeers};
use super::{LinkSetup, SeenWireGuard};
use crate::linux::{socket::Socket, write::link_named};

/// After a burst of [`START_BURST`] starts, a tunnel that keeps failing is started only once per interval.
const START_INTERVAL: Duration = Duration::from_millis(400);
const START_BURST: u32 = 5;

/// The settings that the kernel's WireGuard applies to its links. A relay must not send ICMP redirects, and the link
/// needs no IPv6 link-local address.
const SYSCTLS: [(&str, &str, &str, &str); 3] = [
    ("ipv4", LINK, "send_redirects", "0"),
    ("ipv4", "all", "send_redirects", "0"),
    ("ipv6", LINK, "addr_gen_mode", "1"),
];

#[derive(Default)]
pub(super) struct UserspaceLink {
    connection: Option<Connection>,
    /// The configuration for a new process. Without it, this handle never starts one.
    setup: Option<LinkSetup>,
    peers: SavedPeers,
    /// The time at which a whole burst of starts is permitted again.
    burst_at: Option<Instant>,
    /// The reason why the latest start failed.
    start_error: Option<Errno>,
}

impl UserspaceLink {
    /// Reads the link if this handle is connected to a working process.
    pub(super) fn look_if_connected(&mut self) -> Option<SeenWireGuard> {
        self.read_state().map(|state| saved::to_seen(&state))
    }

    /// Reads the link after [`Self::look_if_connected`] has failed. `alias` is the alias of the TUN device.
    pub(super) fn look(
        &mut self,
        route: &mut Socket,
        alias: Option<&str>,
    ) -> io::Result<SeenWireGuard> {
        if self.setup.is_some() {
            self.restart(route)?;
        } else {
            self.connect(alias);
        }
        match self.look_if_connected() {
            Some(seen) => Ok(seen),
            // Reporting no peers would make the caller dial all of them again.
            None if self.setup.is_some() => Err(Errno::ECONNRESET.into()),
            None => Ok(SeenWireGuard { is_userspace: true, ..SeenWireGuard::default() }),
        }
    }

    /// Ensures that a process runs with this key and port. It creates the TUN device if there is none.
    pub(super) fn set_up(
        &mut self,
        route: &mut Socket,
        alias: Option<&str>,
        setup: &LinkSetup,
    ) -> io::Result<()> {
        self.connect(alias);
        let state = self.read_state().filter(|state| state.public == setup.public.0);
        if let Some(state) = state
            && (self.setup.is_some() || is_installed_build(&state))
            && let Some(connection) = &mut self.connection
            && connection.change(&Request::Authorise(token(setup, connection.name()))).is_ok()
        {
            self.setup = Some(LinkSetup { port: state.port, ..*setup });
            if state.port != setup.port {
                connection.change(&Request::SetPort(setup.port))?;
            }
            self.setup = Some(*setup);
            return Ok(());
        }
        self.setup = Some(*setup);
        self.restart(route)
    }

    /// Returns `None` unless this handle is connected to a working process.
    pub(super) fn apply_if_connected(&mut self, change: &DeviceChange) -> Option<io::Result<()>> {
        let connection = self.connection.as_mut()?;
        let result = connection.change(&to_request(change));
        if result.is_ok() {
            self.peers.apply(change);
        }
        connection.is_working().then_some(result)
    }

    pub(super) fn restart_and_apply(
        &mut self,
        route: &mut Socket,
        change: &DeviceChange,
    ) -> io::Result<()> {
        self.restart(route)?;
        self.apply_if_connected(change).unwrap_or(Err(Errno::ECONNRESET.into()))
    }

    /// Connects to the process that the link's alias names, unless this handle knows that process already.
    pub(super) fn connect(&mut self, alias: Option<&str>) {
        let is_known = |it: &Connection| Some(it.name()) == alias && !it.is_closed();
        if !self.connection.as_ref().is_some_and(is_known)
            && let Some(connection) = alias.and_then(|name| Connection::open(name).ok())
        {
            self.connection = Some(connection);
        }
    }

    /// Ends the process, if this handle knows one, and forgets the configuration.
    pub(super) fn end(&mut self) {
        if let Some(connection) = self.connection.take() {
            connection.kill();
        }
        (self.setup, self.peers) = (None, SavedPeers::default());
    }

    pub(super) fn exit_watch(&self) -> Option<OwnedFd> {
        self.connection.as_ref().filter(|it| it.is_working())?.exit_watch()
    }

    fn read_state(&mut self) -> Option<State> {
        let state = self.connection.as_mut()?.look().ok()?;
        self.peers.save(&state);
        Some(state)
    }

    /// Replaces the process, unless there have been too many starts.
    fn restart(&mut self, route: &mut Socket) -> io::Result<()> {
        let setup = self.setup.ok_or(Errno::EPERM)?;
        let now = Instant::now();
        let burst_at = self.burst_at.map_or(now, |at| at.max(now)) + START_INTERVAL;
        if burst_at > now + START_INTERVAL * START_BURST {
            return Err(self.start_error.unwrap_or(Errno::EAGAIN).into());
        }
        self.burst_at = Some(burst_at);
        let result = self.start(route, &setup);
        self.start_error =
            result.as_ref().err().and_then(io::Error::raw_os_error).map(Errno::from_raw);
        result
    }

    fn start(&mut self, route: &mut Socket, setup: &LinkSetup) -> io::Result<()> {
        let program = Program::find()?;
        // The old process keeps working while the new program loads, and survives if that fails.
        let mut new = Connection::spawn(&program)?;
        if let Some(old) = self.connection.take() {
            old.kill();
        }
        let start = Start {
            link: LINK.to_owned(),
            private: setup.private,
            token: token(setup, new.name()),
            port: setup.port,
            build: program.build,
            peers: self.peers.to_states(),
        };
        let alias = link_named(LINK, [LinkAttribute::IfAlias(new.name().to_owned())]);
        let started = new
            .change(&Request::Start(start))
            .and_then(|()| route.change(&RouteNetlinkMessage::SetLink(alias), 0))
            .and_then(|()| new.change(&Request::Detach));
        if let Err(error) = started {
            new.kill();
            // The TUN device belongs to another program.
            let is_busy = error.raw_os_error() == Some(Errno::EBUSY as i32);
            return Err(if is_busy { Errno::EEXIST.into() } else { error });
        }
        self.connection = Some(new);
        for (family, link, name, value) in SYSCTLS {
            // The tunnel also works without these settings, for example if `/proc/sys` is read-only.
            let _ = fs::write(format!("/proc/sys/net/{family}/conf/{link}/{name}"), value);
        }
        Ok(())
    }
}

impl fmt::Debug for UserspaceLink {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.connection.as_ref().map(Connection::name);
        formatter.debug_struct("UserspaceLink").field("socket", &name).finish_non_exhaustive()
    }
}

/// A running tunnel is better than none, so it also counts as current if the program has been uninstalled.
fn is_installed_build(state: &State) -> bool {
    Program::find().ok().is_none_or(|program| program.build == state.build)
}

/// Derives the token that authorises changes. Every daemon that has the private key can derive it, but it reveals
/// nothing to a process that takes over the socket's name, and is useless for the next tunnel.
fn token(setup: &LinkSetup, socket: &str) -> [u8; 32] {
    Sha256::new().chain_update(socket).chain_update(setup.private).finalize().into()
}

fn to_request(change: &DeviceChange) -> Request {
    match change {
        DeviceChange::Remove(key) => Request::RemovePeer(key.0),
        DeviceChange::Set(change) => Request::SetPeer(PeerChange {
            key: change.key.0,
            endpoint: change.endpoint,
            keepalive: change.keepalive,
            allowed: change.allowed.clone(),
            replaces_allowed: change.replaces_allowed,
        }),
    }
}

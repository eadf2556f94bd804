//! Validates published ports, detects conflicts with host processes, and reserves the ports.
//!
//! Forwarding needs no socket, but netnode binds one anyway. Otherwise, another process could listen on the
//! port and receive nothing, or a container engine could forward the port to its own container. These ports
//! are not reserved:
//!
//! - Ports that a host process used first (see `process_ports`).
//! - Ranges, which would need a socket for each port.
//! - SCTP ports. An SCTP socket loads the kernel module, which breaks applications that implement SCTP on raw
//!   sockets.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use netdb::Name;
use netnode_kernel::{missing_sctp, server_ports};
use netnode_plan::{
    host::{
        firewall::{Backs, Bind, Front, Protocol},
        planner::{Busy, Hindrance},
        publish::{MAX_PUBLISHED, Published},
        reach::PortRules,
    },
    records::{Driver, LinkName, NetworkRecord, PortRange, RangeError},
};
use netnode_runtime::lock;
use nix::net::if_::if_nametoindex;
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;

use super::{ingress_ports::IngressPortStore, process_ports::ProcessPorts, task::Planning};

/// Maximum number of reserved ports, with up to two sockets each. Additional ports work, but other processes
/// can bind them.
const MAX_RESERVED_PORTS: usize = 1024;

/// Interval for retrying ports that another process uses. There is no notification when a port becomes free.
pub(super) const PORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Why ports can't be published.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PortError {
    #[error("too many published ports: {0} (maximum {MAX_PUBLISHED})")]
    TooMany(usize),
    #[error(transparent)]
    Range(#[from] RangeError),
    #[error("{0} and {1} publish the same host port")]
    Duplicate(Published, Published),
    #[error(
        "the {0} driver does not support published ports; connect directly to the endpoint's address"
    )]
    Driver(Driver),
    #[error("cannot publish ports on an internal network")]
    Internal,
    #[error(
        "cannot publish ports because the container's default route uses a different network; set a higher \
         --gw-priority on this endpoint"
    )]
    NoDefaultRoute,
    #[error(
        "this endpoint would take over the container's default route, which endpoint {0} needs for its published \
         ports; set a lower --gw-priority on this endpoint"
    )]
    DefaultRouteInUse(Name),
    #[error("cannot publish {0}: interface {1} does not exist on this host")]
    NoLink(Published, LinkName),
    #[error("cannot publish {0}: the endpoint has no address of the same IP version")]
    Family(Published),
    #[error("failed to publish {port} on this host: {error}")]
    InUse { port: Published, error: io::Error },
}

/// Checks that an endpoint on `network` can publish `ports`. If they are `held` by its container runtime,
/// they need not be free.
pub(crate) fn check(
    network: &NetworkRecord,
    ports: &[Published],
    held: bool,
) -> Result<(), PortError> {
    if ports.is_empty() {
        return Ok(());
    }
    if ports.len() > MAX_PUBLISHED {
        return Err(PortError::TooMany(ports.len()));
    }
    PortRange::check_all(ports.iter().map(|port| (port.front.numbers(), port.to)))?;
    if !network.driver.publishes_ports() {
        return Err(PortError::Driver(network.driver));
    }
    if network.options.internal {
        return Err(PortError::Internal);
    }
    for (index, port) in ports.iter().enumerate() {
        if let Some(other) = ports.iter().take(index).find(|other| other.clashes(port)) {
            return Err(PortError::Duplicate(other.clone(), port.clone()));
        }
    }
    for port in ports {
        if let Bind::Link(link) = &port.front.bind
            && if_nametoindex(link.as_str()).is_err()
        {
            return Err(PortError::NoLink(port.clone(), link.clone()));
        }
    }
    if held { Ok(()) } else { ports.iter().try_for_each(check_port_free) }
}

/// Describes a missing kernel feature that some of these ports need. The endpoint works without those ports.
pub(crate) fn missing_support(ports: &[Published]) -> Option<String> {
    let has_sctp = ports.iter().any(|port| port.front.protocol == Protocol::Sctp);
    has_sctp.then(missing_sctp)?.map(|feature| feature.to_string())
}

/// Fails if a host process listens on the port, because publishing would divert its connections.
fn check_port_free(port: &Published) -> Result<(), PortError> {
    probe(port).map_err(|error| PortError::InUse { port: port.clone(), error })
}

/// The planning task's state for this host's published ports.
pub(super) struct Ports {
    pub(super) held: HeldPorts,
    /// Ports that are currently unavailable.
    pub(super) busy: Busy,
    pub(super) host_processes: ProcessPorts,
    /// Service ports that Docker may be about to publish for a new container; a copy of [`DockerPorts::possible`].
    pub(super) docker_candidates: BTreeSet<Published>,
    pub(super) entrances: IngressPortStore,
    pub(super) rules: watch::Receiver<PortRules>,
}

/// The service ports that netnode must not reserve on this host, because Docker may bind them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DockerPorts {
    /// Ports that Docker publishes for a container of the same service.
    pub(crate) published: BTreeSet<Published>,
    /// Ports of services that have a new container whose Docker ports are not known yet.
    pub(crate) possible: BTreeSet<Published>,
}

impl Planning {
    /// Probes the ports that the next plan needs, and returns the unavailable ports with the reasons.
    pub(super) fn probe_ports(&self) -> Busy {
        let tried = self.planner.ports_to_try();
        self.ports.held.release(&tried);
        let mut busy: Busy =
            tried.iter().filter_map(|port| Some((port.clone(), port_obstacle(port)?))).collect();
        for own in self.ports.host_processes.withheld() {
            // The stored port is outdated for one plan if its service has just changed the target or the address.
            let singles = tried.iter().filter(|it| !it.front.is_range() && it.clashes(own));
            for port in singles.chain([own]) {
                busy.entry(port.clone()).or_insert(Hindrance::Withheld);
            }
        }
        busy
    }

    /// Forgets that host processes have used these ports. A process that still listens keeps its port.
    pub(super) fn claim_ports(&mut self, ports: &[Published]) {
        let tracked = self.ports.host_processes.all().iter();
        let claimed = tracked.filter(|own| ports.iter().any(|it| it.clashes(own)));
        let free = claimed.filter(|it| !matches!(port_obstacle(it), Some(Hindrance::InUse(_))));
        self.ports.host_processes.forget(&free.cloned().collect());
        self.planner.handle_changed_ports();
        self.replan();
        self.hold_ports(true);
    }

    /// Whether any port must be polled, because a host process may release it or bind it again.
    pub(super) fn waits_for_ports(&self) -> bool {
        let is_in_use = |why: &Hindrance| !matches!(why, Hindrance::NoAddress { .. });
        !self.ports.host_processes.all().is_empty() || self.ports.busy.values().any(is_in_use)
    }

    /// Probes the ports that are shared with host processes. Returns whether a new plan is needed.
    pub(super) fn retry_ports(&mut self) -> bool {
        for port in self.ports.host_processes.with_new_listener(&self.ports.busy) {
            if probe(&port).is_err() {
                self.planner.handle_port_in_use(&port);
            }
        }
        let is_changed = self.probe_ports() != self.ports.busy;
        if is_changed {
            self.planner.handle_changed_ports();
        }
        is_changed
    }

    /// Releases the given service ports so that Docker can bind them. For as long as Docker publishes a port, netnode
    /// treats it like a port that a host process uses, and doesn't reserve it.
    pub(super) fn leave_to_docker(&mut self, DockerPorts { published, possible }: DockerPorts) {
        // Release the ports first: Docker may be about to bind them, and saving is slow.
        self.ports.held.release(published.iter().chain(&possible));
        self.ports.docker_candidates = possible;
        self.ports.host_processes.set_docker_ports(published);
        let (busy, services) = (self.probe_ports(), self.tables.services.borrow().clone());
        self.ports.host_processes.update(&busy, &services);
        self.hold_ports(true);
        let process_ports = self.ports.host_processes.without_docker_ports();
        self.snapshot.send_modify(|snapshot| Arc::make_mut(snapshot).process_ports = process_ports);
    }

    /// Reserves the forwarded ports, if the plan has changed or reservations are missing.
    pub(super) fn hold_ports(&self, are_new: bool) {
        let wanted = self.reconciler.desired.borrow();
        if (are_new || self.ports.held.is_incomplete())
            && let Some(host) = wanted.firewalls.host()
        {
            // Don't reserve the routing mesh's internal ingress ports, because they are on the mesh link, which other
            // processes do not use.
            let open = host.published.iter().filter(|(front, _)| !host.is_entrance(front));
            let left = self.ports.host_processes.all().iter().chain(&self.ports.docker_candidates);
            let left: BTreeSet<_> = left.map(|port| port_key(&port.front)).collect();
            self.ports.held.reserve(open.filter(|(front, _)| !left.contains(&port_key(front))));
        }
    }
}

/// Returns the reason why a port is unavailable on this host, if any.
fn port_obstacle(port: &Published) -> Option<Hindrance> {
    let error = probe(port).err()?;
    Some(match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            Hindrance::NoAddress { is_free: bind_once(port, true).is_ok() }
        }
        _ => Hindrance::InUse(error.to_string()),
    })
}

/// Checks that a port is free by binding it briefly.
pub(super) fn probe(port: &Published) -> io::Result<()> {
    bind_once(port, false)
}

/// Like [`probe`]. With `freebind`, the address need not be assigned to this host.
fn bind_once(port: &Published, freebind: bool) -> io::Result<()> {
    let Front { bind, protocol, port: number, .. } = &port.front;
    if !has_socket(&port.front) {
        // Port 0 is always free, so this only checks that the host has the address.
        let front = Front { bind: bind.clone(), protocol: Protocol::Udp, port: 0, count: 1 };
        bind_once(&Published { front, to: 0 }, freebind)?;
        return used_ports(port).next().map_or(Ok(()), |used| {
            let message = format!("another process is using port {}", used.front.port);
            Err(io::Error::new(io::ErrorKind::AddrInUse, message))
        });
    }
    let listen = |address: IpAddr| {
        let socket = socket(address, *protocol)?;
        if *protocol == Protocol::Tcp {
            // Set `SO_REUSEADDR`, so that old connections in `TIME_WAIT` don't make the port look busy.
            socket.set_reuse_address(true)?;
        }
        if address.is_ipv4() {
            socket.set_freebind_v4(freebind)?;
        } else {
            socket.set_freebind_v6(freebind)?;
        }
        socket.bind(&SocketAddr::new(address, *number).into())?;
        if *protocol == Protocol::Tcp { socket.listen(1) } else { Ok(()) }
    };
    let all = [IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)];
    match bind {
        Bind::Address(address) => listen(*address),
        // Bind both the IPv4 and the IPv6 wildcard address, but tolerate a kernel that supports only one IP version.
        Bind::Any => all.into_iter().try_for_each(|address| match listen(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(error),
            _ => Ok(()),
        }),
        // Don't probe a port that is bound to an interface, because a process that uses the port may listen only on
        // other interfaces.
        Bind::Link(_) => Ok(()),
    }
}

/// Returns the ports in a range that host processes use. Only ports with a server socket are probed, however
/// large the range is.
pub(crate) fn used_ports(range: &Published) -> impl Iterator<Item = Published> {
    // Count servers that listen only on loopback too, unless the range is so large that it excludes loopback. That
    // exclusion doesn't apply to a range that maps to different port numbers, because it is installed as individual
    // ports.
    let with_loopback = !range.front.skips_loopback() || range.to != range.front.port;
    let inside = server_ports(range.front.protocol, with_loopback)
        .into_iter()
        .filter_map(|port| range.single(port));
    inside.filter(|port| {
        !has_socket(&port.front)
            || bind_once(port, true).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    })
}

/// Whether a socket is used to probe and reserve this port.
fn has_socket(front: &Front) -> bool {
    !front.is_range() && front.protocol != Protocol::Sctp
}

/// Creates a socket for a single IP version, because another process may use the port in the other version.
fn socket(address: IpAddr, protocol: Protocol) -> io::Result<Socket> {
    let kind = match protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
        Protocol::Sctp => return Err(io::ErrorKind::Unsupported.into()),
    };
    let socket = Socket::new(Domain::for_address((address, 0).into()), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    Ok(socket)
}

/// Sockets that reserve the forwarded ports. Clones share the sockets.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldPorts(Arc<Mutex<PortSockets>>);

#[derive(Debug, Default)]
struct PortSockets {
    /// The sockets of each port, and whether the port is reserved for IPv4 and for IPv6.
    sockets: BTreeMap<Front, ([bool; 2], Vec<Socket>)>,
    /// Ports that container runtimes hold themselves, as Podman does.
    runtime_ports: BTreeSet<(Protocol, u16)>,
    /// Whether some ports must be reserved again, because their sockets were released, or could not be bound to an
    /// address that this host currently lacks.
    is_incomplete: bool,
}

impl HeldPorts {
    /// Reserves the `wanted` ports where possible, and releases all other ports.
    pub(super) fn reserve<'a>(&self, wanted: impl Iterator<Item = (&'a Front, &'a Backs)>) {
        let wanted = wanted.filter(|(front, _)| has_socket(front));
        let wanted: BTreeMap<&Front, [bool; 2]> =
            wanted.map(|(front, backs)| (front, ip_versions(backs))).collect();
        let PortSockets { sockets, runtime_ports, is_incomplete } = &mut *lock(&self.0);
        *is_incomplete = false;
        // Release first, because a port may now be needed on different addresses.
        sockets.retain(|front, (versions, _)| wanted.get(front) == Some(versions));
        for (front, versions) in wanted {
            if sockets.len() < MAX_RESERVED_PORTS
                && !sockets.contains_key(front)
                && !runtime_ports.contains(&port_key(front))
            {
                match bind_sockets(front, versions) {
                    Ok(bound) => drop(sockets.insert(front.clone(), (versions, bound))),
                    Err(error) => *is_incomplete |= error.kind() == io::ErrorKind::AddrNotAvailable,
                }
            }
        }
    }

    /// Releases ports so that they can be probed. [`HeldPorts::reserve`] reserves them again.
    pub(crate) fn release<'a>(&self, ports: impl IntoIterator<Item = &'a Published>) {
        let PortSockets { sockets, is_incomplete, .. } = &mut *lock(&self.0);
        for port in ports {
            let before = sockets.len();
            sockets.retain(|front, _| !front.shares_number(&port.front));
            *is_incomplete |= sockets.len() < before;
        }
    }

    /// Records whether a container runtime reserves these ports itself, in which case netnode does not bind
    /// them.
    pub(crate) fn leave_to_runtime(&self, ports: &[Published], holds: bool) {
        let runtime_ports = &mut lock(&self.0).runtime_ports;
        for port in ports.iter().filter(|port| has_socket(&port.front)) {
            let port = port_key(&port.front);
            if holds {
                runtime_ports.insert(port);
            } else {
                runtime_ports.remove(&port);
            }
        }
    }

    /// Whether any reservation needs to be retried.
    pub(super) fn is_incomplete(&self) -> bool {
        lock(&self.0).is_incomplete
    }
}

fn port_key(front: &Front) -> (Protocol, u16) {
    (front.protocol, front.port)
}

/// Whether a port has IPv4 and IPv6 backends. A port without any backends counts for both versions.
fn ip_versions(backs: &Backs) -> [bool; 2] {
    let has_no_backends = *backs == Backs::default();
    [has_no_backends || !backs.v4.is_empty(), has_no_backends || !backs.v6.is_empty()]
}

/// Binds a port without listening, so that connections that are not forwarded are still refused.
fn bind_sockets(front: &Front, [v4, v6]: [bool; 2]) -> io::Result<Vec<Socket>> {
    let all = [(v4, Ipv4Addr::UNSPECIFIED.into()), (v6, Ipv6Addr::UNSPECIFIED.into())];
    let all = all.into_iter().filter_map(|(is_held, address)| is_held.then_some(address));
    let (addresses, link): (Vec<IpAddr>, _) = match &front.bind {
        Bind::Address(address) => (vec![*address], None),
        Bind::Any => (all.collect(), None),
        Bind::Link(link) => (all.collect(), Some(link.as_str().as_bytes())),
    };
    let bound = addresses.into_iter().map(|address| {
        let socket = socket(address, front.protocol)?;
        socket.bind_device(link)?;
        socket.bind(&SocketAddr::new(address, front.port).into())?;
        Ok(socket)
    });
    // Fail only if the port is in use or its specific address is missing. Other errors may just mean that the kernel
    // lacks IPv4 or IPv6 support.
    let is_fatal = |error: &io::Error| match error.kind() {
        io::ErrorKind::AddrNotAvailable => matches!(front.bind, Bind::Address(_)),
        kind => kind == io::ErrorKind::AddrInUse,
    };
    bound.filter(|socket| socket.as_ref().err().is_none_or(is_fatal)).collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use netdb::Name;
    use netnode_plan::records::NetworkOptions;

    use super::*;

    fn network(driver: Driver, internal: bool) -> NetworkRecord {
        let options = NetworkOptions { internal, ..NetworkOptions::default() };
        let (name, subnets) = (Name::new("web").unwrap(), Vec::new());
        NetworkRecord { name, driver, subnets, options, created_us: 1 }
    }

    fn ports(texts: &[&str]) -> Vec<Published> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn unpublishable_ports_are_rejected_with_a_reason() {
        let message = |driver, internal, texts: &[&str]| {
            check(&network(driver, internal), &ports(texts), false).unwrap_err().to_string()
        };
        assert!(message(Driver::Macvlan, false, &["9:9"]).contains("not support published ports"));
        assert!(message(Driver::Bridge, true, &["9:9"]).contains("internal"));
        assert_eq!(
            message(Driver::Bridge, false, &["9:9", "127.0.0.1:9:8"]),
            "9:9/tcp and 127.0.0.1:9:8/tcp publish the same host port"
        );
        let many = vec![ports(&["9:9"])[0].clone(); MAX_PUBLISHED + 1];
        let message = check(&network(Driver::Bridge, false), &many, false).unwrap_err().to_string();
        assert_eq!(message, "too many published ports: 257 (maximum 256)");
        assert!(check(&network(Driver::Macvlan, true), &[], false).is_ok());
    }

    #[test]
    fn port_with_a_listener_is_not_free() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let number = listener.local_addr().unwrap().port();
        let able = |text: String, held| {
            check(&network(Driver::Bridge, false), &ports(&[&text]), held).is_ok()
        };
        let free = |text| able(text, false);
        assert!(able(format!("{number}:80"), true));
        assert!(!free(format!("{number}:80")) && !free(format!("127.0.0.1:{number}:80")));
        assert!(free(format!("eth0:{number}:80")));
        drop(listener);
        assert!(free(format!("127.0.0.1:{number}:80")));
    }

    #[test]
    fn published_port_range_conflicts_with_server_sockets_but_not_with_client_sockets() {
        let socket = std::net::UdpSocket::bind("127.0.0.77:0").unwrap();
        let number = socket.local_addr().unwrap().port();
        let around = format!("{}-{number}", number - 1);
        let at = |address: &str| format!("{address}:{around}:{around}/udp").parse().unwrap();
        let message = probe(&at("127.0.0.77")).unwrap_err().to_string();
        assert_eq!(message, format!("another process is using port {number}"));
        let is_used = |address| used_ports(&at(address)).any(|used| used.front.port == number);
        assert!(!is_used("127.0.0.78"));
        socket.connect(socket.local_addr().unwrap()).unwrap();
        assert!(!is_used("127.0.0.77"));
        assert!(matches!(port_obstacle(&at("192.0.2.77")), Some(Hindrance::NoAddress { .. })));
    }

    #[test]
    fn published_ports_are_reserved_against_other_processes() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let number = listener.local_addr().unwrap().port();
        let ports = ports(&[&format!("{number}:80"), &format!("{number}:80/udp")]);
        let wanted: BTreeMap<_, _> =
            ports.iter().map(|port| (port.front.clone(), Backs::default())).collect();
        let held = HeldPorts::default();
        let reserve = |wanted: &BTreeMap<Front, Backs>| held.reserve(wanted.iter());
        reserve(&wanted);
        drop(listener);
        assert!(probe(&ports[0]).is_ok(), "somebody had it");
        assert!(probe(&ports[1]).is_err());
        reserve(&wanted);
        assert!(ports.iter().all(|port| probe(port).is_err()));
        held.release(&ports[..1]);
        assert!(probe(&ports[0]).is_ok() && held.is_incomplete());
        reserve(&wanted);
        assert!(probe(&ports[0]).is_err() && !held.is_incomplete());
        // netnode must not reserve a port that the container runtime binds itself, as Podman does.
        held.leave_to_runtime(&ports[..1], true);
        held.release(&ports[..1]);
        reserve(&wanted);
        assert!(probe(&ports[0]).is_ok() && probe(&ports[1]).is_err());
        reserve(&BTreeMap::new());
        assert!(probe(&ports[1]).is_ok());
    }
    #[test]
    fn port_used_on_ipv4_is_still_free_on_ipv6() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let number = listener.local_addr().unwrap().port();
        let [v4, v6] = [format!("0.0.0.0:{number}:80"), format!("[::]:{number}:80")];
        let free = |text: &str| probe(&text.parse().unwrap()).is_ok();
        assert!(!free(&v4) && free(&v6));
        drop(listener);
        let held = HeldPorts::default();
        let front = Front { bind: Bind::Any, protocol: Protocol::Tcp, port: number, count: 1 };
        let backs =
            Backs { v4: vec!["192.0.2.1:80".parse().unwrap()], v6: vec![], hash_seed: None };
        held.reserve([(&front, &backs)].into_iter());
        assert!(!free(&v4) && free(&v6));
    }

    #[test]
    fn reserving_a_port_on_an_address_that_the_host_lacks_is_marked_for_retry() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let number = listener.local_addr().unwrap().port();
        let port: Published = format!("192.0.2.77:{number}:80").parse().unwrap();
        // The port is not free on 192.0.2.77, because the listener on 0.0.0.0 covers that address too.
        assert_eq!(port_obstacle(&port), Some(Hindrance::NoAddress { is_free: false }));
        drop(listener);
        assert_eq!(port_obstacle(&port), Some(Hindrance::NoAddress { is_free: true }));
        let held = HeldPorts::default();
        held.reserve([(&port.front, &Backs::default())].into_iter());
        assert!(held.is_incomplete(), "it is held once the address is here");
    }
}

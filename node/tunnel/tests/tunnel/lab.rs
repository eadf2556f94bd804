//! Hosts on one switch, each with a userspace tunnel. Dropping a host ends its process.

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::{fd::AsRawFd, unix::fs::symlink},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use netdb_tests::{
    namespaces::{Namespaces, by_hand, inside, set_apart},
    ping, skips,
};
use netnode_kernel::{LinkSetup, SeenWireGuard, WireGuardLink};
use netnode_plan::wireguard::{Addresses, DEFAULT_PORT, DeviceChange, Key, Peer, PeerChange};
use nix::{sys::signal, unistd::Pid};
use x25519_dalek::{PublicKey, StaticSecret};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const KEEPALIVE_S: u16 = 25;

pub(crate) struct Host {
    pub(crate) number: u8,
    pub(crate) namespace: PathBuf,
    pub(crate) link: WireGuardLink,
    pub(crate) setup: LinkSetup,
}

/// Creates hosts whose tunnels run without peers. Reports a skipped test if the machine doesn't permit that.
pub(crate) fn hosts<const N: usize>(test: &str) -> Option<(Namespaces, [Host; N])> {
    let device = fs::File::options().read(true).write(true).open("/dev/net/tun");
    if let Err(why) = set_apart().and(device.map_err(|error| format!("/dev/net/tun: {error}"))) {
        skips::left_out(test, &why);
        return None;
    }
    install_program();
    let namespaces = Namespaces::new().unwrap();
    let switch = namespaces.make("switch").unwrap();
    by_hand(&switch, "ip link add switch up type bridge").unwrap();
    let hosts = std::array::from_fn(|index| {
        let number = u8::try_from(index + 1).unwrap();
        let namespace = namespaces.make(&format!("host{number}")).unwrap();
        let peer = format!("peer name eth0 netns {}", namespace.display());
        by_hand(&switch, &format!("ip link add port{number} up master switch type veth {peer}"))
            .unwrap();
        Host::new(number, namespace)
    });
    Some((namespaces, hosts))
}

/// Links the tunnel's program beside this test, where a package puts it beside the daemon.
fn install_program() {
    let link = env::current_exe().unwrap().with_file_name("netnode-tunnel");
    let linked = symlink(env!("CARGO_BIN_EXE_netnode-tunnel"), &link);
    assert!(link.is_file(), "{}: {linked:?}", link.display());
}

/// Makes two hosts peers, of which only the first knows an endpoint, and waits until they reach each other.
pub(crate) fn connect(dialler: &mut Host, listener: &mut Host, endpoint: SocketAddr) {
    listener.set_peer(dialler, None, 0);
    dialler.set_peer(listener, Some(endpoint), KEEPALIVE_S);
    dialler.wait_for_reply(listener);
}

pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(5));
    }
}

impl Host {
    fn new(number: u8, namespace: PathBuf) -> Self {
        for command in [
            "ip link set lo up",
            "ip link set eth0 up",
            &format!("ip address add 192.0.2.{number}/24 dev eth0"),
            &format!("ip address add 2001:db8::{number}/64 dev eth0 nodad"),
            // An existing TUN device selects the userspace tunnel on a kernel with WireGuard too.
            "ip tuntap add nn-wg mode tun",
        ] {
            by_hand(&namespace, command).unwrap();
        }
        let private = [number; 32];
        let public = Key(PublicKey::from(&StaticSecret::from(private)).to_bytes());
        let addresses = Addresses::with(Ipv4Addr::new(244, 0, 0, number)).unwrap();
        let setup = LinkSetup { private, public, port: DEFAULT_PORT, addresses, mtu: 1420 };
        let link = inside(&namespace, WireGuardLink::open).unwrap().unwrap();
        let mut host = Self { number, namespace, link, setup };
        host.set_up().unwrap();
        host
    }

    pub(crate) fn with_link<T: Send>(
        &mut self,
        call: impl FnOnce(&mut WireGuardLink) -> T + Send,
    ) -> T {
        inside(&self.namespace, || call(&mut self.link)).unwrap()
    }

    pub(crate) fn run(&self, command: &str) -> String {
        by_hand(&self.namespace, command).unwrap()
    }

    /// Replaces the handle, as a restart of the daemon does.
    pub(crate) fn reopen(&mut self) {
        self.with_link(|link| *link = WireGuardLink::open().unwrap());
    }

    pub(crate) fn set_up(&mut self) -> std::io::Result<u32> {
        let setup = self.setup;
        self.with_link(|link| link.set_up(&setup))
    }

    pub(crate) fn look(&mut self) -> SeenWireGuard {
        self.with_link(WireGuardLink::look).unwrap().unwrap()
    }

    pub(crate) fn peer(&mut self, other: &Self) -> Peer {
        self.look().device.0.remove(&other.setup.public).unwrap()
    }

    pub(crate) fn set_peer(&mut self, other: &Self, endpoint: Option<SocketAddr>, keepalive: u16) {
        let (key, allowed) = (other.setup.public, vec![other.address()]);
        self.apply(PeerChange { key, endpoint, keepalive, allowed, replaces_allowed: false });
    }

    pub(crate) fn apply(&mut self, change: PeerChange) {
        self.with_link(|link| link.apply(&DeviceChange::Set(change))).unwrap();
    }

    /// The address inside the tunnel.
    pub(crate) fn address(&self) -> Ipv4Addr {
        self.setup.addresses.cluster()
    }

    pub(crate) fn v4(&self) -> SocketAddr {
        ([192, 0, 2, self.number], self.setup.port).into()
    }

    pub(crate) fn v6(&self) -> SocketAddr {
        ([0x2001, 0xdb8, 0, 0, 0, 0, 0, self.number.into()], self.setup.port).into()
    }

    pub(crate) fn wait_for_reply(&self, other: &Self) {
        let to = IpAddr::V4(other.address());
        ping::first_answer(&self.namespace, to, Duration::from_millis(5)).unwrap();
    }

    /// The tunnel process that the handle is connected to.
    pub(crate) fn process(&self) -> Pid {
        let watch = self.link.exit_watch().unwrap();
        let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", watch.as_raw_fd())).unwrap();
        let id = info.lines().find_map(|line| line.strip_prefix("Pid:")).unwrap();
        Some(Pid::from_raw(id.trim().parse().unwrap())).filter(|id| id.as_raw() > 0).unwrap()
    }

    pub(crate) fn signal(&self, signal: signal::Signal) -> Pid {
        let process = self.process();
        signal::kill(process, signal).unwrap();
        process
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = self.with_link(WireGuardLink::remove);
    }
}

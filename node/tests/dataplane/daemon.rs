//! Tests of the real daemon: attached endpoints stay reachable through crashes and configuration changes.

use std::{
    cell::Cell,
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::{Deref, DerefMut},
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    time::Duration,
};

pub(crate) use netdb_tests::blocking::{until, within};
use netdb_tests::{
    binaries::Binaries, blocking::BlockingNode, blocking::use_fast_detection, hosts::Host,
    node::LAN_PROFILE, wait::WAIT_TIMEOUT,
};
use netnode_api::{
    client::{Client, ClientError},
    endpoints::{AttachEndpoint, Endpoint, EndpointState},
    error::Code,
    networks::CreateNetwork,
    node::Member,
    wireguard::Way,
};

use crate::{
    lab::{Lab, by_hand, links},
    ping::{HEADERS_V4, answers, assert_no_loss_during},
    silence::is_silent,
};

/// The default port of netnode.
const PORT: u16 = 7117;

thread_local! {
    /// The arguments with which the current thread's test creates its clusters.
    static INIT: Cell<&'static [&'static str]> = const { Cell::new(&["init"]) };
}

/// Makes this test create its clusters without encryption. Call this first in a test of VXLAN on the underlay.
pub(crate) fn use_clear_text() {
    INIT.set(&["init", "--no-encryption"]);
}

/// A netnode in the namespace of one of the lab's hosts.
pub(crate) struct Daemon {
    node: BlockingNode,
    pub(crate) name: String,
    pub(crate) client: Client,
}

impl Deref for Daemon {
    type Target = BlockingNode;

    fn deref(&self) -> &BlockingNode {
        &self.node
    }
}

impl DerefMut for Daemon {
    fn deref_mut(&mut self) -> &mut BlockingNode {
        &mut self.node
    }
}

impl Daemon {
    fn new(lab: &Lab, host: usize, v6: bool) -> Self {
        let at = &lab.hosts[host];
        let address = if v6 { &at.v6 } else { &at.v4 };
        Self::at(&at.namespace, &format!("n{host}"), address.parse().unwrap())
    }

    /// A daemon in any namespace, which listens on all addresses and uses production timings.
    pub(crate) fn anywhere(namespace: &Path, name: &str) -> Self {
        let mut daemon = Self::at(namespace, name, Ipv4Addr::UNSPECIFIED.into());
        daemon.add_flags(LAN_PROFILE);
        daemon
    }

    fn at(namespace: &Path, name: &str, address: IpAddr) -> Self {
        let binaries = Binaries::beside(env!("CARGO_BIN_EXE_netnode"));
        let host = Host::within(namespace.to_owned(), Ipv4Addr::UNSPECIFIED);
        let mut node = BlockingNode::new(binaries, name, (address, PORT).into(), Some(host));
        // The lab's addresses are public. `public_ports.rs` tests the default.
        node.set("NETNODE_PUBLIC_SERVICES", "*");
        Self { name: name.to_owned(), client: node.client().clone(), node }
    }

    pub(crate) fn start(&mut self) {
        let command = self.command(&[]);
        self.start_by(command);
    }

    /// Starts the daemon with three inherited sockets named `name`, as systemd does from its file descriptor store.
    pub(crate) fn start_with(&mut self, name: &str, [one, two, three]: [OwnedFd; 3]) {
        const START: &str = r#"exec 3<&0 4>&1 5>&2 </dev/null >/dev/null 2>&1
            LISTEN_PID=$$ LISTEN_FDS=3 LISTEN_FDNAMES="$0:$0:$0" exec "$@""#;
        self.set_launcher(&["sh", "-c", START, name]);
        let mut shell = self.command(&[]);
        self.set_launcher(&[]);
        shell.stdin(one).stdout(two).stderr(three);
        self.spawn_command(shell).unwrap();
        self.wait_started();
    }

    /// The host's address inside WireGuard.
    pub(crate) fn tunnel_address(&self) -> IpAddr {
        let hosts = self.ask(self.client.wireguard()).unwrap().hosts;
        let own = hosts.into_iter().find(|host| host.node.name.as_ref() == Some(&self.name));
        own.unwrap().address.unwrap().parse().unwrap()
    }

    /// Returns the path of a file in the daemon's state directory.
    pub(crate) fn state(&self, name: &str) -> PathBuf {
        self.state_dir().join(name)
    }

    /// Returns the path of the file in which the daemon stores its endpoints.
    pub(crate) fn endpoints_file(&self) -> PathBuf {
        self.state("endpoints.json")
    }

    /// Returns the network namespaces that the daemon has created for its networks.
    pub(crate) fn namespaces(&self) -> Vec<PathBuf> {
        let all = std::fs::read_dir(self.state("namespaces"));
        all.into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
    }

    /// Forwarding entries that lead to other hosts.
    pub(crate) fn tunnels(&self) -> Vec<String> {
        let all = self.namespaces();
        let entries = all.iter().map(|place| by_hand(place, "bridge fdb show dev vxlan0"));
        let entries: Vec<String> = entries.collect();
        let lines = entries.iter().flat_map(|text| text.lines());
        lines.filter(|line| line.contains(" dst ")).map(str::to_owned).collect()
    }

    /// Creates a network with a subnet of each family.
    pub(crate) fn create(&self, driver: &str, name: &str, internal: bool) {
        let (name, driver) = (name.to_owned(), driver.to_owned());
        let wanted =
            CreateNetwork { name, driver, internal, ipv6: true, ..CreateNetwork::default() };
        // Retry while the daemon responds with the error code `Starting`.
        until("the host has started", || match self.ask(self.client.create_network(&wanted)) {
            Err(ClientError::Refused(problem)) if problem.code == Code::Starting => false,
            created => created.map(|_| true).unwrap(),
        });
    }

    pub(crate) fn attach(&self, network: &str, name: &str, sandbox: &Path) -> Endpoint {
        let endpoint = self.publish(network, name, sandbox, &[]).unwrap();
        assert_eq!(endpoint.state, EndpointState::Ready, "{endpoint:?}");
        endpoint
    }

    /// Like `attach`, but allows the kernel to take longer than the attach timeout.
    pub(crate) fn attach_slowly(&self, network: &str, name: &str, sandbox: &Path) -> Endpoint {
        let endpoint = self.publish(network, name, sandbox, &[]).unwrap();
        self.until_ready(&endpoint);
        endpoint
    }

    /// As [`Self::attach`], with ports of the host.
    pub(crate) fn publish(
        &self,
        network: &str,
        name: &str,
        sandbox: &Path,
        ports: &[&str],
    ) -> Result<Endpoint, ClientError> {
        let netns = sandbox.to_str().unwrap().to_owned();
        let (network, name) = (network.to_owned(), name.to_owned());
        let published = ports.iter().map(|port| (*port).to_owned()).collect();
        let wanted =
            AttachEndpoint { network, name, netns, published, ..AttachEndpoint::default() };
        self.ask(self.client.attach_endpoint(&wanted))
    }

    /// Reads the count of DNS events of this kind from the daemon's metrics.
    pub(crate) fn events(&self, event: &str) -> u64 {
        self.counter(&format!("netnode_dns_events_total{{event=\"{event}\"}}"))
    }

    /// Reads a counter from the daemon's metrics.
    pub(crate) fn counter(&self, name: &str) -> u64 {
        let (metrics, named) = (self.ask(self.client.metrics()).unwrap(), format!("{name} "));
        let line = metrics.lines().find_map(|line| line.strip_prefix(&named));
        line.unwrap_or_else(|| panic!("no {named} in {metrics}")).parse().unwrap()
    }

    pub(crate) fn until_ready(&self, endpoint: &Endpoint) {
        until("it is taken up", || {
            let all = self.ask(self.client.endpoints()).unwrap();
            all.iter().any(|e| e.id == endpoint.id && e.state == EndpointState::Ready)
        });
    }
}

/// Like `until`, but with a longer timeout, for conditions that netnode deliberately reaches only after a delay.
#[track_caller]
pub(crate) fn until_slowly(what: &str, reached: impl FnMut() -> bool) {
    within(WAIT_TIMEOUT * 4, Duration::from_millis(300), what, reached);
}

/// A cluster with an overlay `web`, one daemon on each of the first hosts.
pub(crate) fn cluster(lab: &Lab, hosts: usize) -> Vec<Daemon> {
    let daemons = members(lab, hosts);
    daemons[0].create("overlay", "web", false);
    until_known(&daemons, "web");
    daemons
}

/// A cluster without a network.
pub(crate) fn members(lab: &Lab, hosts: usize) -> Vec<Daemon> {
    members_over(lab, hosts, false)
}

/// Like `members`, with an IPv4 or IPv6 underlay.
pub(crate) fn members_over(lab: &Lab, hosts: usize, v6: bool) -> Vec<Daemon> {
    first_members((0..hosts).map(|host| Daemon::new(lab, host, v6)).collect())
}

/// Like `members`, with these environment variables on each host.
pub(crate) fn members_with<const N: usize>(
    lab: &Lab,
    variables: &[[(&'static str, &'static str); N]],
) -> Vec<Daemon> {
    let daemons = variables.iter().enumerate().map(|(host, variables)| {
        let mut daemon = Daemon::new(lab, host, false);
        for (name, value) in variables {
            daemon.set(name, value);
        }
        daemon
    });
    first_members(daemons.collect())
}

/// Like `members`, but each daemon listens on all addresses (port 7117), and advertises its entry of `addresses`. The
/// other hosts join through the first host.
pub(crate) fn members_advertising(lab: &Lab, addresses: &[&'static str]) -> Vec<Daemon> {
    let daemons = addresses.iter().enumerate().map(|(host, address)| {
        let mut daemon = Daemon::new(lab, host, false);
        daemon.set("NETNODE_LISTEN", "0.0.0.0:7117");
        daemon.set("NETNODE_ADVERTISE", address);
        daemon
    });
    form_cluster(daemons.collect(), addresses[0].parse().unwrap())
}

/// Forms a cluster from the daemons.
fn first_members(daemons: Vec<Daemon>) -> Vec<Daemon> {
    let first = daemons[0].address();
    form_cluster(daemons, first)
}

/// Forms a cluster from the daemons, which join the first one at this address.
fn form_cluster(mut daemons: Vec<Daemon>, first: SocketAddr) -> Vec<Daemon> {
    let (token, first) = (daemons[0].once(INIT.get()), first.to_string());
    for (nth, daemon) in daemons.iter_mut().enumerate() {
        if nth > 0 {
            daemon.once(&["join", &token, &first]);
        }
        daemon.start();
    }
    // `netnode join` makes a host known with an earlier generation, and requests to that generation fail.
    let members = |daemon: &Daemon| daemon.ask(daemon.client.members()).unwrap().into_iter();
    let generation = |it: Member| (it.id, it.generation);
    for daemon in &daemons {
        until("all know the running daemons of all", || {
            let running = daemons.iter().flat_map(members).filter(|it| it.is_self);
            members(daemon).map(generation).collect::<BTreeSet<_>>()
                == running.map(generation).collect()
        });
        until("all tunnels are up", || {
            let members = daemon.ask(daemon.client.members()).unwrap();
            let is_encrypted = daemon.ask(daemon.client.wireguard()).unwrap().on;
            let is_reached = |it: &Member| it.is_self || matches!(it.way, Some(Way::Direct { .. }));
            !is_encrypted || members.iter().all(is_reached)
        });
    }
    daemons
}

pub(crate) fn until_known(daemons: &[Daemon], network: &str) {
    for daemon in daemons {
        until("all know the network", || daemon.ask(daemon.client.network(network)).is_ok());
    }
}

/// Creates an overlay `small` with five addresses for endpoints, and waits until the first two nodes know it.
pub(crate) fn create_small(daemons: &[Daemon]) {
    let small = CreateNetwork {
        name: "small".into(),
        driver: "overlay".into(),
        subnets: vec!["10.9.0.0/29".into()],
        ..CreateNetwork::default()
    };
    daemons[0].ask(daemons[0].client.create_network(&small)).unwrap();
    until("both know it", || daemons[1].ask(daemons[1].client.network("small")).is_ok());
}

/// An endpoint that is a backend of `api`.
pub(crate) fn serving(network: &str, name: &str, at: &Path) -> AttachEndpoint {
    AttachEndpoint {
        network: network.to_owned(),
        name: name.to_owned(),
        netns: at.to_str().unwrap().to_owned(),
        service: Some("api".to_owned()),
        ..AttachEndpoint::default()
    }
}

pub(crate) fn addresses(endpoint: &Endpoint) -> Vec<IpAddr> {
    let of = |text: &String| text.split('/').next().unwrap().parse().unwrap();
    endpoint.addresses.iter().map(of).collect()
}

#[test]
fn attached_endpoints_are_reachable_and_detached_ones_are_not() {
    let test = "attached_endpoints_are_reachable_and_detached_ones_are_not";
    let Some(lab) = Lab::new(test, 3) else { return };
    let daemons = cluster(&lab, 3);
    let mut plugged = Vec::new();
    for (host, daemon) in daemons.iter().enumerate() {
        for nth in 0..2 {
            let name = format!("e{host}{nth}");
            let sandbox = lab.namespace(&name);
            plugged.push((sandbox.clone(), daemon.attach("web", &name, &sandbox)));
        }
    }
    for (sandbox, _) in &plugged {
        for (_, endpoint) in &plugged {
            for address in addresses(endpoint) {
                assert!(answers(sandbox, address, 56), "{} to {address}", sandbox.display());
            }
        }
    }
    // A network with endpoints can't be removed.
    assert!(daemons[1].ask(daemons[1].client.remove_network("web")).is_err());
    let (sandbox, endpoint) = &plugged[5];
    daemons[2].ask(daemons[2].client.detach_endpoint("web", &endpoint.name)).unwrap();
    assert_eq!(links(sandbox), ["lo"]);
    assert!(is_silent(&plugged[0].0, addresses(endpoint)[0]));
}

#[test]
fn killing_and_restarting_netnode_never_interrupts_traffic() {
    let test = "killing_and_restarting_netnode_never_interrupts_traffic";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, 2);
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let endpoint = daemons[0].attach("web", "here", &here);
    let other = daemons[1].attach("web", "there", &there);
    let to = addresses(&other)[0];
    assert!(answers(&here, to, 56));
    assert_no_loss_during(&here, to, |pings| {
        for _ in 0..2 {
            daemons[0].kill();
            pings.wait_for(25).unwrap();
            daemons[0].start();
            daemons[0].until_ready(&endpoint);
        }
    });
    // The endpoint's address is not reallocated, nor is an address that was released just before another crash.
    let third = lab.namespace("third");
    let third = daemons[0].attach("web", "third", &third);
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "third")).unwrap();
    daemons[0].kill();
    daemons[0].start();
    let fourth = daemons[0].attach("web", "fourth", &lab.namespace("fourth"));
    let taken = [addresses(&endpoint), addresses(&third)].concat();
    assert!(addresses(&fourth).iter().all(|address| !taken.contains(address)), "{fourth:?}");
}

#[test]
fn a_daemon_that_restarts_while_its_peers_daemons_are_down_keeps_its_tunnels_to_them() {
    use_fast_detection();
    let test = "a_daemon_that_restarts_while_its_peers_daemons_are_down_keeps_its_tunnels_to_them";
    let Some(lab) = Lab::new(test, 2) else { return };
    let mut daemons = cluster(&lab, lab.hosts.len());
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    let endpoint = daemons[0].attach("web", "here", &here);
    let other = daemons[1].attach("web", "there", &there);
    let to = addresses(&other)[0];
    assert!(answers(&here, to, 56));
    assert_no_loss_during(&here, to, |pings| {
        daemons[0].kill();
        daemons[1].kill();
        daemons[0].start();
        daemons[0].until_ready(&endpoint);
        // These pings take at least a second, during which the restarted daemon reconciles several times.
        pings.wait_for(50).unwrap();
    });
    // The first node must remove its forwarding entry for the detached endpoint. It may never have seen that endpoint's
    // row since its restart, so it can't rely on a deletion event.
    daemons[1].start();
    daemons[1].ask(daemons[1].client.detach_endpoint("web", "there")).unwrap();
    until("the way to what went is gone", || daemons[0].tunnels() == Vec::<String>::new());
    assert!(addresses(&endpoint).iter().all(|address| answers(&here, *address, 56)));
}

#[test]
fn smaller_underlay_mtu_on_one_host_lowers_the_mtu_on_all_hosts() {
    let test = "smaller_underlay_mtu_on_one_host_lowers_the_mtu_on_all_hosts";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, lab.hosts.len());
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    daemons[0].attach("web", "here", &here);
    let other = daemons[1].attach("web", "there", &there);
    assert_eq!(other.mtu, Some(1370));
    by_hand(&lab.hosts[1].namespace, "ip link set dev eth0 mtu 1420");
    until("every interface is smaller", || {
        [&here, &there].iter().all(|at| by_hand(at, "ip link show dev eth0").contains("mtu 1290"))
    });
    assert!(answers(&here, addresses(&other)[0], 1290 - HEADERS_V4));
}

#[test]
fn overlay_works_on_a_custom_vxlan_port() {
    let Some(lab) = Lab::new("overlay_works_on_a_custom_vxlan_port", 2) else { return };
    let mut daemons = cluster(&lab, lab.hosts.len());
    for daemon in &mut daemons {
        daemon.set("NETNODE_VXLAN_PORT", "4790");
        daemon.kill();
        daemon.start();
    }
    let (one, two) = (lab.namespace("one"), lab.namespace("two"));
    daemons[0].attach("web", "one", &one);
    let there = daemons[1].attach("web", "two", &two);
    until("they reach each other", || answers(&one, addresses(&there)[0], 56));
    let tunnel = by_hand(&daemons[0].namespaces()[0], "ip -d link show vxlan0");
    assert!(tunnel.contains("dstport 4790"), "{tunnel}");
}

#[test]
fn full_subnet_logs_warnings_and_rejects_the_next_attach() {
    let test = "full_subnet_logs_warnings_and_rejects_the_next_attach";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, lab.hosts.len());
    create_small(&daemons);
    // Eight addresses, less the network's own, the broadcast address and the gateway.
    for nth in 0..5 {
        let name = format!("e{nth}");
        daemons[nth % 2].attach("small", &name, &lab.namespace(&name));
    }
    let usage = |nth: usize| {
        let usage = daemons[nth].ask(daemons[nth].client.ipam_usage(Some("small"))).unwrap();
        usage.spaces[0].clone()
    };
    assert_eq!((&*usage(1).used, usage(1).percent), ("5", 100));
    assert!(
        usage(0).warning.is_some_and(|warning| warning.contains("network small is 100 % full"))
    );
    let parts: Vec<_> = usage(1).nodes.iter().map(|node| node.used.clone()).collect();
    assert_eq!(parts.iter().map(|used| used.parse::<u32>().unwrap()).sum::<u32>(), 5, "{parts:?}");
    let netns = lab.namespace("e5").to_str().unwrap().to_owned();
    let (network, name) = ("small".to_owned(), "e5".to_owned());
    let sixth = AttachEndpoint { network, name, netns, ..AttachEndpoint::default() };
    let refused = daemons[1].ask(daemons[1].client.attach_endpoint(&sixth)).unwrap_err();
    let told = refused.to_string();
    let expected = "subnet 10.9.0.0/29 of network small: the pool is exhausted (5 of 5 in use";
    assert!(told.contains(expected), "{told}");
    assert!(refused.hint().unwrap().contains("larger --subnet"), "{refused:?}");
    let log = daemons[0].log();
    for percent in ["80% full (4 of 5", "100% full (5 of 5"] {
        assert_eq!(log.matches(percent).count(), 1, "{percent}: {log}");
    }
}

#[test]
fn address_in_use_on_the_lan_is_never_allocated() {
    let test = "address_in_use_on_the_lan_is_never_allocated";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 1);
    let daemon = &daemons[0];
    // The other host is in no cluster, but on the same wire.
    for address in ["10.9.0.2/24", "fd09::2/64"] {
        by_hand(&lab.hosts[1].namespace, &format!("ip address add {address} dev eth0 nodad"));
    }
    let wanted = CreateNetwork {
        name: "wire".to_owned(),
        driver: "macvlan".to_owned(),
        subnets: ["10.9.0.0/24", "fd09::/64"].map(str::to_owned).into(),
        gateways: ["10.9.0.1", "fd09::1"].map(str::to_owned).into(),
        options: [("parent".to_owned(), "eth0".to_owned())].into(),
        ..CreateNetwork::default()
    };
    daemon.ask(daemon.client.create_network(&wanted)).unwrap();
    let sandbox = lab.namespace("sandbox");
    let endpoint = daemon.attach("wire", "one", &sandbox);
    let given = addresses(&endpoint).iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(given, ["10.9.0.3", "fd09::3"]);
    assert!(answers(&sandbox, "10.9.0.2".parse().unwrap(), 56));
    for taken in ["10.9.0.2", "fd09::2"] {
        let wanted = AttachEndpoint {
            network: "wire".to_owned(),
            name: "two".to_owned(),
            addresses: vec![taken.to_owned()],
            netns: lab.namespace(&format!("two{}", taken.len())).to_str().unwrap().to_owned(),
            ..AttachEndpoint::default()
        };
        let refused = daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap_err().to_string();
        let expected = format!("address {taken} is already in use by device ");
        assert!(refused.contains("on the LAN connected to eth0"), "{refused}");
        assert!(refused.contains(&expected), "{refused}");
    }
    // The address probes leave no links behind, and the next endpoint gets its addresses.
    assert_eq!(links(&lab.hosts[0].namespace), ["lo", "eth0", "nn-wg"]);
    assert_eq!(daemon.attach("wire", "three", &lab.namespace("three")).addresses.len(), 2);
}

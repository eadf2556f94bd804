//! Injects each cause of packet loss between hosts. `netdbctl doctor` must report that cause first, with a
//! remedy that works.

use std::{
    ffi::OsString,
    io::{self, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::{AsRawFd, OwnedFd},
    path::Path,
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use netdb_tests::blocking::use_fast_detection;
use netnode_api::{
    doctor::{Cause, Diagnosis, Finding, Place},
    endpoints::AttachEndpoint,
};
use netnode_cli::{Io, terminal::Terminal};
use nix::{
    ifaddrs::getifaddrs,
    libc, setsockopt_impl, sockopt_impl,
    sys::socket::{
        AddressFamily, LinkAddr, MsgFlags, SockFlag, SockProtocol, SockType, bind, recv, send,
        setsockopt, socket,
    },
};

use crate::{
    daemon::{Daemon, addresses, cluster, members, until, use_clear_text},
    lab::{Lab, by_hand, inside},
    names::site,
    ping::{HEADERS_V4, answers},
    silence::{Fate, Probe, is_silent},
};

/// How long healthy hosts are watched; enough for every path to be probed.
const LOAD_DURATION: Duration = Duration::from_secs(25);

pub(crate) fn doctor(daemon: &Daemon) -> Diagnosis {
    daemon.ask(daemon.client.doctor()).unwrap()
}

/// Returns the first finding of `doctor`, which must have this cause.
pub(crate) fn first(daemon: &Daemon, cause: Cause) -> Finding {
    let found = doctor(daemon);
    let first = found.findings.first().filter(|first| first.is_fault && first.cause == cause);
    first.unwrap_or_else(|| panic!("no {cause:?} comes first: {found:?}")).clone()
}

/// Runs a command in the switch's namespace.
fn on_switch(command: &str) {
    let (program, words) = command.split_once(' ').unwrap();
    let done = Command::new(program).args(words.split(' ')).output().unwrap();
    assert!(done.status.success(), "{command}: {done:?}");
}

pub(crate) fn faults(daemon: &Daemon) -> Vec<Finding> {
    doctor(daemon).findings.into_iter().filter(|finding| finding.is_fault).collect()
}

/// Runs `netdbctl doctor` on a host: its exit code, and what it printed.
pub(crate) fn typed(lab: &Lab, host: usize, daemon: &Daemon, options: &[&str]) -> (u8, String) {
    netdbctl(lab, host, daemon, &[&["doctor"], options].concat())
}

/// Runs any netdbctl command on a host, and returns its exit code and output.
pub(crate) fn netdbctl(
    lab: &Lab,
    host: usize,
    daemon: &Daemon,
    arguments: &[&str],
) -> (u8, String) {
    let (code, out, _) = netdbctl_with_errors(lab, host, daemon, arguments);
    (code, out)
}

/// Like [`netdbctl`], but also returns stderr.
pub(crate) fn netdbctl_with_errors(
    lab: &Lab,
    host: usize,
    daemon: &Daemon,
    arguments: &[&str],
) -> (u8, String, String) {
    let mut words = vec![OsString::from("netdbctl"), "--socket".into(), daemon.socket().into()];
    words.extend(arguments.iter().map(OsString::from));
    inside(&lab.hosts[host].namespace, || {
        let (mut out, mut err, mut input) = (Vec::new(), Vec::new(), io::empty());
        let terminal = Terminal::default();
        let mut io = Io { out: &mut out, err: &mut err, input: &mut input, terminal };
        // Use a single-threaded runtime, so that the commands that `netdbctl` spawns inherit this thread's network
        // namespace.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let code = runtime.unwrap().block_on(netnode_cli::run(words, &mut io));
        (code, String::from_utf8(out).unwrap(), String::from_utf8(err).unwrap())
    })
}

#[test]
fn briefly_closed_port_is_not_reported_as_a_fault() {
    let Some(lab) = Lab::new("briefly_closed_port_is_not_reported_as_a_fault", 2) else { return };
    let daemons = members(&lab, 2);
    // Refuse only the next connection, as happens while netnode restarts on the other host.
    let refuse = "tcp dport 7117 tcp flags syn numgen inc mod 1000 0 reject with tcp reset";
    let chain = "add chain inet once input { type filter hook input priority 0 ; }";
    for command in ["add table inet once", chain, &format!("add rule inet once input {refuse}")] {
        by_hand(&lab.hosts[1].namespace, &format!("nft {command}"));
    }
    assert_eq!(faults(&daemons[0]), []);
}

#[test]
fn blocked_gossip_is_reported_as_one_firewall_fault_and_fixed() {
    use_fast_detection();
    let test = "blocked_gossip_is_reported_as_one_firewall_fault_and_fixed";
    let Some(lab) = Lab::new(test, 3) else { return };
    let daemons = members(&lab, 3);
    let host = &lab.hosts[2].namespace;
    by_hand(host, "nft add table inet filter");
    by_hand(host, "nft add chain inet filter input { type filter hook input priority 0 ; }");
    for rule in ["meta l4proto != udp accept", "udp dport != 7117 accept", "drop"] {
        by_hand(host, &format!("nft add rule inet filter input {rule}"));
    }
    let status = |daemon: &Daemon| daemon.ask(daemon.client.status()).unwrap();
    until("it is cut off", || {
        status(&daemons[2]).warnings.iter().any(|w| w.contains("is isolated"))
    });
    let found = faults(&daemons[2]);
    assert!(matches!(&found[..], [only] if only.cause == Cause::Firewall), "{found:?}");
    let (code, out) = typed(&lab, 2, &daemons[2], &["--fix"]);
    assert_eq!(code, 0, "{out}");
    assert!(
        out.ends_with(
            "no faults: 2 other hosts up, 0 tunnels tested; no running container to test\n"
        ),
        "{out}"
    );
}

#[test]
fn doctor_reports_a_host_that_is_down_as_a_note_rather_than_a_fault() {
    let Some(lab) = Lab::new("doctor_reports_a_host_that_is_down_as_a_note_rather_than_a_fault", 3)
    else {
        return;
    };
    let mut daemons = members(&lab, 3);
    lab.set_connected(2, false);
    daemons[2].kill();
    let (code, out) = typed(&lab, 0, &daemons[0], &[]);
    assert_eq!(code, 0, "{out}");
    assert!(out.starts_with("note down: host n2 cannot be reached and may be"), "{out}");
    let last = out.lines().last().unwrap();
    assert!(last.starts_with("no faults on this host; 1 of 2 other hosts is down"), "{out}");
}

#[test]
fn doctors_first_finding_names_the_cause_of_packet_loss_and_a_fix() {
    use_clear_text();
    let test = "doctors_first_finding_names_the_cause_of_packet_loss_and_a_fix";
    let Some(lab) = Lab::new(test, 2) else { return };
    let daemons = cluster(&lab, 2);
    let [here, there] = ["a", "b"].map(|name| lab.namespace(name));
    daemons[0].attach("web", "a", &here);
    let b = daemons[1].attach("web", "b", &there);
    let reaches = |size| answers(&here, addresses(&b)[0], size);
    assert!(reaches(56));
    for daemon in &daemons {
        assert_eq!(faults(daemon), []);
    }

    // Add a firewall that drops by default. Tunnel packets bypass connection tracking, so replies don't pass either.
    let host = &lab.hosts[1].namespace;
    by_hand(host, "nft add table inet filter");
    by_hand(
        host,
        "nft add chain inet filter input { type filter hook input priority 0 ; policy drop ; }",
    );
    for rule in [
        "ct state established,related",
        "iifname lo",
        "meta l4proto { tcp, udp } th dport { 22, 7117 }",
    ] {
        by_hand(host, &format!("nft add rule inet filter input {rule} accept"));
    }
    let (mine, other) = (first(&daemons[1], Cause::Firewall), first(&daemons[0], Cause::Firewall));
    assert_eq!((mine.place, other.place), (Some(Place::Here), Some(Place::There)));
    assert!(mine.is_safe && !other.is_safe, "{mine:?} {other:?}");
    let shown = daemons[1].ask(daemons[1].client.endpoints()).unwrap().remove(0);
    assert!(shown.degraded[0].contains("inet filter/input"), "{shown:?}");
    assert!(is_silent(&here, addresses(&b)[0]));
    by_hand(host, mine.command.as_deref().unwrap());
    assert!(reaches(56));
    assert_eq!(faults(&daemons[1]), []);
    until("the endpoint shows it as well", || {
        daemons[1].ask(daemons[1].client.endpoints()).unwrap()[0].degraded.is_empty()
    });

    // Simulate a device between the hosts that drops VXLAN packets in one direction.
    on_switch("nft add table netdev between");
    on_switch(
        "nft add chain netdev between in { type filter hook ingress device host1 priority 0 ; }",
    );
    on_switch("nft add rule netdev between in udp dport 4789 drop");
    assert!(first(&daemons[0], Cause::Blocked).what.contains("traffic to host n1 over"));
    assert!(first(&daemons[1], Cause::Blocked).what.contains("traffic from host n0 over"));
    on_switch("nft flush chain netdev between in");
    check_inbound_tcp(&daemons[0]);
    on_switch("nft delete table netdev between");

    // A link on the path has a smaller MTU than the hosts.
    on_switch("ip link set dev host2 mtu 1400");
    assert!(reaches(56));
    // A full-size ping fails: the switch may fragment the request, but the link drops the reply.
    assert_ne!(Probe::ping(&here, addresses(&b)[0], 1450 - HEADERS_V4).fate(), Fate::Answered);
    let found = first(&daemons[0], Cause::Mtu);
    assert_eq!(found.command.as_deref(), Some("ip link set dev eth0 mtu 1400"));
    for host in &lab.hosts {
        by_hand(&host.namespace, "ip link set dev eth0 mtu 1400");
    }
    until("the network follows", || faults(&daemons[0]).is_empty());
}

/// Drops some and then all of host n1's TCP connection requests. Only the latter is a blocked port.
fn check_inbound_tcp(daemon: &Daemon) {
    on_switch(
        "nft add chain netdev between back { type filter hook ingress device host2 priority 0 ; }",
    );
    let lose = "tcp dport 7117 tcp flags syn numgen inc mod 2 0 drop";
    on_switch(&format!("nft add rule netdev between back {lose}"));
    let found = faults(daemon);
    assert!(found.iter().all(|it| !it.what.contains("cannot connect")), "{found:?}");
    on_switch("nft add rule netdev between back tcp dport 7117 drop");
    let what = first(daemon, Cause::Blocked).what;
    assert!(what.contains("host n1 cannot connect to this host on TCP port 7117"), "{what}");
}

#[test]
fn doctor_reports_an_advertised_address_that_the_host_does_not_have() {
    use_clear_text();
    let Some(lab) = Lab::new("doctor_reports_an_advertised_address_that_the_host_does_not_have", 2)
    else {
        return;
    };
    let mut daemons = members(&lab, 2);
    daemons[1].stop();
    daemons[1].set("NETNODE_ADVERTISE", "192.0.2.99:7117");
    daemons[1].start();
    assert!(first(&daemons[1], Cause::Address).what.contains("192.0.2.99"));
}

sockopt_impl!(
    /// Frames begin with a `struct virtio_net_hdr` (packet(7)).
    NetworkHeader,
    SetOnly,
    libc::SOL_PACKET,
    libc::PACKET_VNET_HDR,
    bool
);

/// Bytes of `struct virtio_net_hdr`, which says that a checksum is still to be calculated.
const HEADER: usize = 10;

/// A socket for all frames of a link on the switch. It does not receive the frames that it sent itself.
fn frames_of(name: &str) -> OwnedFd {
    let kind = (AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC);
    let fd = socket(kind.0, kind.1, kind.2, SockProtocol::EthAll).unwrap();
    setsockopt(&fd, NetworkHeader, &true).unwrap();
    let mut links = getifaddrs().unwrap().filter(|link| link.interface_name == name);
    let at: LinkAddr = links.find_map(|link| Some(*link.address?.as_link_addr()?)).unwrap();
    bind(fd.as_raw_fd(), &at).unwrap();
    fd
}

/// Inserts a simulated network card between the first host and the switch. It completes the checksums of ordinary
/// packets, but not those of packets inside tunnels. It runs until its links are removed.
fn plug_in_a_faulty_card() {
    for command in [
        "ip link set dev host1 nomaster",
        "ip link add card0 type veth peer name card1",
        "ip link set dev card0 up",
        "ip link set dev card1 master switch up",
    ] {
        on_switch(command);
    }
    let [host, wire] = ["host1", "card0"].map(|name| Arc::new(frames_of(name)));
    for (from, to, forgets) in [(Arc::clone(&host), Arc::clone(&wire), true), (wire, host, false)] {
        thread::spawn(move || {
            let mut frame = vec![0; 1 << 16];
            loop {
                let length = match recv(from.as_raw_fd(), &mut frame, MsgFlags::empty()) {
                    Ok(length) => length,
                    // Skip a large offloaded segment inside a tunnel, which a packet socket can't receive.
                    Err(nix::Error::EINVAL) => continue,
                    Err(_) => return,
                };
                let (begins, port) = (u16::from_ne_bytes([frame[6], frame[7]]), HEADER + 36);
                let is_inside = begins > 34 && frame[port..port + 2] == 4789_u16.to_be_bytes();
                if forgets && is_inside {
                    frame[..HEADER].fill(0);
                }
                let _ = send(to.as_raw_fd(), &frame[..length], MsgFlags::empty());
            }
        });
    }
}

/// Whether a connection from one sandbox to an address in another is made.
fn connects(from: &Path, to: SocketAddr, there: &Path) -> bool {
    let _listener = inside(there, || TcpListener::bind(to).unwrap());
    inside(from, || TcpStream::connect_timeout(&to, Duration::from_secs(2)).is_ok())
}

#[test]
fn faulty_checksum_offload_is_detected_and_worked_around() {
    use_clear_text();
    let test = "faulty_checksum_offload_is_detected_and_worked_around";
    let Some(lab) = Lab::new(test, 2) else { return };
    plug_in_a_faulty_card();
    let daemons = cluster(&lab, 2);
    let [here, there] = ["a", "b"].map(|name| lab.namespace(name));
    daemons[0].attach("web", "a", &here);
    let b = SocketAddr::new(addresses(&daemons[1].attach("web", "b", &there))[0], 80);
    until("the fault is found and mended", || connects(&here, b, &there));
    let is_spared =
        |daemon: &Daemon| daemon.log().contains("network card produces invalid checksums");
    assert!(is_spared(&daemons[0]) && !is_spared(&daemons[1]));
    assert_eq!(faults(&daemons[0]), []);
    // Networks created later get the workaround from the start.
    daemons[0].create("overlay", "later", false);
    until("both know it", || daemons[1].ask(daemons[1].client.network("later")).is_ok());
    let [here, there] = ["c", "d"].map(|name| lab.namespace(name));
    daemons[0].attach("later", "c", &here);
    let d = SocketAddr::new(addresses(&daemons[1].attach("later", "d", &there))[0], 80);
    until("it is so here as well", || connects(&here, d, &there));
    // Recreated tunnels get the workaround too.
    for namespace in daemons[0].namespaces() {
        by_hand(&namespace, "ip link delete vxlan0");
    }
    by_hand(&lab.hosts[0].namespace, "nft delete table inet netnode");
    until("it is so again", || connects(&here, d, &there));
}

#[test]
fn dns_lists_endpoints_on_unreachable_hosts_last() {
    use_clear_text();
    let Some((lab, daemons)) = site("dns_lists_endpoints_on_unreachable_hosts_last", 3) else {
        return;
    };
    let [near, far, client] = ["near", "far", "client"].map(|name| lab.namespace(name));
    let attach = |host: usize, name: &str, at: &Path| {
        let wanted = AttachEndpoint {
            network: "web".into(),
            name: name.into(),
            aliases: vec!["api".into()],
            netns: at.to_str().unwrap().into(),
            ..AttachEndpoint::default()
        };
        let endpoint = daemons[host].ask(daemons[host].client.attach_endpoint(&wanted)).unwrap();
        addresses(&endpoint)[0].to_string()
    };
    let [near, far] = [attach(0, "near", &near), attach(1, "far", &far)];
    daemons[2].attach("web", "client", &client);
    // Records are shuffled, except that possibly unreachable addresses come last.
    let first = || {
        let dig = || Command::new("dig").args(["@127.0.0.11", "+short", "api"]).output().unwrap();
        let said = String::from_utf8(inside(&client, dig).stdout).unwrap();
        said.lines().next().unwrap_or_default().to_owned()
    };
    let are_all = |wanted: &String| (0..12).all(|_| first() == *wanted);
    until("both come first at times", || first() == near);
    until("both come first at times", || first() == far);
    // Drop packets from the second host.
    on_switch("nft add table netdev between");
    on_switch(
        "nft add chain netdev between in { type filter hook ingress device host2 priority 0 ; }",
    );
    on_switch("nft add rule netdev between in ip daddr 192.0.2.3 udp dport 4789 drop");
    until("the other one comes first", || are_all(&near));
    on_switch("nft delete table netdev between");
    until("both come first again", || first() == far);
}

#[test]
fn doctor_reports_no_faults_between_healthy_hosts_under_load() {
    use_fast_detection();
    let test = "doctor_reports_no_faults_between_healthy_hosts_under_load";
    let Some(lab) = Lab::new(test, 3) else { return };
    let daemons = cluster(&lab, 3);
    let sandboxes: Vec<_> = (0..3).map(|host| lab.namespace(&format!("box{host}"))).collect();
    let places = daemons.iter().zip(&sandboxes).enumerate();
    let at = places.map(|(host, (daemon, sandbox))| {
        SocketAddr::new(addresses(&daemon.attach("web", &format!("box{host}"), sandbox))[0], 9000)
    });
    let at: Vec<SocketAddr> = at.collect();
    let end = Instant::now() + LOAD_DURATION;
    thread::scope(|scope| {
        for (host, sandbox) in sandboxes.iter().enumerate() {
            let listener = inside(sandbox, || TcpListener::bind(at[host]).unwrap());
            scope.spawn(move || {
                let (mut from, _) = listener.accept().unwrap();
                let _ = io::copy(&mut from, &mut io::sink());
            });
            let to = at[(host + 1) % at.len()];
            scope.spawn(move || {
                let (mut stream, block) = (None, vec![0; 1 << 16]);
                until("the other one listens", || {
                    stream = inside(sandbox, || TcpStream::connect(to).ok());
                    stream.is_some()
                });
                while Instant::now() < end {
                    stream.as_mut().unwrap().write_all(&block).unwrap();
                }
            });
        }
    });
    for daemon in &daemons {
        assert!(!daemon.log().contains("cause="), "{}", daemon.log());
    }
}

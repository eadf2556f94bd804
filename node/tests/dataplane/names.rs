//! DNS names as a container's own tools resolve them: the daemon has a DNS server inside of each sandbox.

use std::{
    fs::{self, File},
    io::IoSliceMut,
    mem::MaybeUninit,
    net::{TcpListener, UdpSocket},
    os::{
        fd::OwnedFd,
        unix::{fs::FileTypeExt, net::UnixDatagram},
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use netdb_tests::{blocking::use_fast_detection, skips};
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeBackend, Endpoint, EndpointState},
    services::CreateService,
};
use nix::{sys::stat::Mode, unistd::mkfifo};
use rustix::{
    cmsg_space,
    net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg},
};

use crate::{
    daemon::{Daemon, addresses, cluster, until},
    lab::{Lab, by_hand, inside},
    resolvers::Dnsmasq,
};

/// A lab with a daemon on each host; `None`, with a message, if a client program is missing.
pub(crate) fn site(test: &str, hosts: u8) -> Option<(Lab, Vec<Daemon>)> {
    let lab = Lab::new(test, hosts)?;
    if Command::new("dig").arg("-v").output().is_err() {
        let package = "`dig` is missing: on Debian `apt-get install bind9-dnsutils` brings it";
        skips::left_out(test, package);
        return None;
    }
    let daemons = cluster(&lab, usize::from(hosts));
    Some((lab, daemons))
}

/// The output of `dig` with these arguments in a sandbox, its lines sorted.
pub(crate) fn dig(sandbox: &Path, words: &str) -> Vec<String> {
    dig_at(sandbox, "127.0.0.11", words)
}

/// Like `dig`, with a DNS server at another address.
pub(crate) fn dig_at(sandbox: &Path, at: &str, words: &str) -> Vec<String> {
    let mut dig = Command::new("dig");
    dig.args([&*format!("@{at}"), "+time=2", "+tries=1"]).args(words.split(' '));
    let done = inside(sandbox, || dig.output().unwrap());
    let said = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
    let mut lines: Vec<String> = said.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// The records of a name, sorted; empty without an answer, which `dig` reports in their place.
pub(crate) fn short(sandbox: &Path, name: &str) -> Vec<String> {
    let mut lines = dig(sandbox, &format!("+short {name}"));
    lines.retain(|line| !line.starts_with(';'));
    lines
}

/// The response code that `dig` shows: NOERROR, NXDOMAIN and so on.
pub(crate) fn status(sandbox: &Path, words: &str) -> String {
    let all = dig(sandbox, words).join("\n");
    let after = all.split("status: ").nth(1).unwrap_or("no answer,");
    after.split(',').next().unwrap().to_owned()
}

#[test]
fn endpoint_names_resolve_across_hosts_until_detached() {
    let test = "endpoint_names_resolve_across_hosts_until_detached";
    let Some((lab, daemons)) = site(test, 2) else { return };
    let (here, there) = (lab.namespace("here"), lab.namespace("there"));
    daemons[0].attach("web", "client", &here);
    let wanted = AttachEndpoint {
        network: "web".to_owned(),
        name: "API-1".to_owned(),
        aliases: vec!["api".to_owned()],
        netns: there.to_str().unwrap().to_owned(),
        ..AttachEndpoint::default()
    };
    let other = daemons[1].ask(daemons[1].client.attach_endpoint(&wanted)).unwrap();
    assert_eq!(other.state, EndpointState::Ready);
    let [v4, v6] = <[_; 2]>::try_from(addresses(&other)).unwrap().map(|a| a.to_string());
    until("its row has come", || !short(&here, "api-1").is_empty());
    let (only_v4, only_v6) = ([v4.clone()], [v6.clone()]);
    for name in ["api-1", "Api-1.", "api", "api.web", "api-1.web.netnode.internal"] {
        assert_eq!(short(&here, &format!("{name} A")), only_v4, "{name}");
        assert_eq!(short(&here, &format!("{name} AAAA")), only_v6, "{name}");
        assert_eq!(short(&here, &format!("+tcp {name} A")), only_v4, "{name}");
    }
    for address in [&v4, &v6] {
        assert_eq!(short(&here, &format!("-x {address}")), ["api-1.web.netnode.internal."]);
    }
    // The endpoint resolves its own name, too.
    assert_eq!(short(&there, "api A"), [v4]);
    assert_eq!(status(&here, "nobody.netnode.internal A"), "NXDOMAIN");
    assert_eq!(status(&here, "api MX"), "NOERROR");
    daemons[1].ask(daemons[1].client.detach_endpoint("web", "API-1")).unwrap();
    until("it is gone", || short(&here, "api").is_empty());
    assert_eq!(status(&here, "api.netnode.internal A"), "NXDOMAIN");
}

#[test]
fn sandbox_resolves_only_names_on_its_own_networks() {
    let test = "sandbox_resolves_only_names_on_its_own_networks";
    let Some((lab, daemons)) = site(test, 1) else { return };
    let daemon = &daemons[0];
    for (driver, name) in [("overlay", "back"), ("bridge", "local")] {
        daemon.create(driver, name, false);
    }
    let boxes: Vec<PathBuf> = ["a", "b", "c", "both"].map(|name| lab.namespace(name)).into();
    let on_web = daemon.attach("web", "one", &boxes[0]);
    let on_back = daemon.attach("back", "two", &boxes[1]);
    let on_bridge = daemon.attach("local", "three", &boxes[2]);
    let v4 = |endpoint| addresses(endpoint)[0].to_string();
    daemon.attach("web", "both", &boxes[3]);
    daemon.attach("back", "both", &boxes[3]);
    assert_eq!(short(&boxes[3], "one A"), [v4(&on_web)]);
    assert_eq!(short(&boxes[3], "two A"), [v4(&on_back)]);
    assert_eq!(short(&boxes[3], "both A").len(), 1);
    assert_eq!(short(&boxes[2], "three A"), [v4(&on_bridge)]);
    assert_eq!(short(&boxes[0], "both A").len(), 1);
    for (sandbox, foreign) in [(0, "two"), (0, "three"), (1, "one"), (2, "one"), (3, "three")] {
        let asked = format!("{foreign}.netnode.internal A");
        assert_eq!(status(&boxes[sandbox], &asked), "NXDOMAIN", "{sandbox} {foreign}");
    }
}

#[test]
fn gateway_addresses_answer_dns_when_dns_gateways_is_on() {
    let test = "gateway_addresses_answer_dns_when_dns_gateways_is_on";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    let plain = lab.namespace("plain");
    daemons[0].attach("web", "two", &plain);
    assert_eq!(by_hand(&plain, "nft list tables inet"), "", "nothing is led unless it is said");
    daemons[0].kill();
    daemons[0].set("NETNODE_DNS_GATEWAYS", "on");
    daemons[0].start();
    daemons[0].create("bridge", "local", false);
    daemons[0].create("overlay", "inner", true);
    let routers = |daemon: &Daemon, network: &str| -> Vec<String> {
        let network = daemon.ask(daemon.client.network(network)).unwrap();
        let v4 = network.network.subnets.into_iter().filter(|subnet| !subnet.subnet.contains(':'));
        v4.map(|subnet| subnet.gateway.unwrap()).collect()
    };
    for network in ["web", "local", "inner"] {
        let sandbox = lab.namespace(network);
        let endpoint = daemons[0].attach(network, "one", &sandbox);
        let own = [addresses(&endpoint)[0].to_string()];
        let mut known = routers(&daemons[0], network);
        if network == "web" {
            // Also query the gateway address of the overlay's egress network.
            known.extend(routers(&daemons[0], "netnode_gwbridge"));
            // Restart the daemon, to check that both gateway addresses also answer when it reuses its earlier kernel
            // state.
            daemons[0].kill();
            daemons[0].start();
            daemons[0].until_ready(&endpoint);
            until("names are answered again", || short(&sandbox, "one A") == own);
        }
        for router in &known {
            for words in ["+short one A", "+short +tcp one A"] {
                until("the router leads to names", || dig_at(&sandbox, router, words) == own);
            }
        }
        assert!(by_hand(&sandbox, "nft list ruleset").contains("names-v4"), "{network}");
        daemons[0].ask(daemons[0].client.detach_endpoint(network, "one")).unwrap();
        until("no rule is left", || by_hand(&sandbox, "nft list ruleset").is_empty());
    }
}

#[test]
fn names_survive_a_daemon_restart_and_stop_resolving_for_a_dead_host() {
    use_fast_detection();
    let test = "names_survive_a_daemon_restart_and_stop_resolving_for_a_dead_host";
    let Some((lab, mut daemons)) = site(test, 3) else { return };
    let boxes: Vec<PathBuf> = ["a", "b"].map(|name| lab.namespace(name)).into();
    let own = daemons[0].attach("web", "one", &boxes[0]);
    daemons[1].attach("web", "two", &boxes[1]);
    until("it is known", || !short(&boxes[0], "two A").is_empty());
    // Kill and restart the daemon. Both local and remote names must resolve again afterwards.
    daemons[0].kill();
    daemons[0].start();
    daemons[0].until_ready(&own);
    until("it answers again", || !short(&boxes[0], "two A").is_empty());
    assert_eq!(short(&boxes[0], "one A"), [addresses(&own)[0].to_string()]);
    lab.set_connected(1, false);
    daemons[1].kill();
    until("the dead host's name is empty", || short(&boxes[0], "two A").is_empty());
    // netnode still answers for the name itself, instead of forwarding the query upstream.
    assert_eq!(status(&boxes[0], "two A"), "NOERROR");
    lab.set_connected(1, true);
    daemons[1].start();
    until("it is back", || !short(&boxes[0], "two A").is_empty());
}

/// Resolves a name, and waits for longer than netnode takes to start.
fn ask_patiently(sandbox: &Path, name: &str) -> Child {
    let mut dig = Command::new("dig");
    dig.args(["@127.0.0.11", "+short", "+time=20", "+tries=1", name, "A"]).stdout(Stdio::piped());
    let asking = inside(sandbox, || dig.spawn().unwrap());
    // Wait until the query is queued in a UDP socket. The fifth column of `/proc/net/udp` ends with the receive queue's
    // size in hexadecimal (proc_pid_net(5)).
    until("somebody asks", || {
        let sockets = by_hand(sandbox, "cat /proc/thread-self/net/udp");
        let mut queues = sockets.lines().filter_map(|line| line.split_whitespace().nth(4));
        queues.any(|queues| {
            queues.split_once(':').is_some_and(|(_, r)| !r.trim_matches('0').is_empty())
        })
    });
    asking
}

fn said(asking: Child) -> String {
    let done = asking.wait_with_output().unwrap();
    String::from_utf8(done.stdout).unwrap().trim().to_owned()
}

#[test]
fn dns_queries_wait_while_netnode_restarts() {
    let test = "dns_queries_wait_while_netnode_restarts";
    let Some((lab, mut daemons)) = site(test, 2) else { return };
    let sandbox = lab.namespace("here");
    let own = daemons[0].attach("web", "one", &sandbox);
    let other = daemons[1].attach("web", "two", &lab.namespace("there"));
    until("it is known", || !short(&sandbox, "two A").is_empty());
    daemons[0].stop();
    let asking = ["one", "two"].map(|name| ask_patiently(&sandbox, name));
    daemons[0].start();
    let expected = [&own, &other].map(|endpoint| addresses(endpoint)[0].to_string());
    assert_eq!(asking.map(said), expected);
}

#[test]
fn dns_queries_wait_while_netnode_starts_slowly() {
    let test = "dns_queries_wait_while_netnode_starts_slowly";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    let sandbox = lab.namespace("here");
    let own = daemons[0].attach("web", "one", &sandbox);
    daemons[0].stop();
    let asking = ask_patiently(&sandbox, "one");
    let holder = fs::read_to_string(daemons[0].state("sockets")).unwrap();
    let held = format!("/proc/{}/fd/0", holder.split(' ').next().unwrap());
    // The daemon reads this file early in its start, so a pipe in its place blocks the start.
    let location = daemons[0].state("location");
    fs::remove_file(&location).unwrap();
    mkfifo(&location, Mode::S_IRWXU).unwrap();
    let delay = thread::spawn(move || {
        let _pipe = File::create(&location).unwrap();
        fs::remove_file(&location).unwrap();
        until("the holder of the sockets has exited", || fs::read_link(&held).is_err());
    });
    daemons[0].start();
    assert!(!daemons[0].state("location").metadata().unwrap().file_type().is_fifo());
    delay.join().unwrap();
    assert_eq!(said(asking), addresses(&own)[0].to_string());
}

#[test]
fn systemd_fd_store_keeps_dns_sockets_across_a_crash() {
    let test = "systemd_fd_store_keeps_dns_sockets_across_a_crash";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    daemons[0].kill();
    daemons[0].set("NOTIFY_SOCKET", path.to_str().unwrap().to_owned().leak());
    daemons[0].start();
    let boxes = ["one", "two"].map(|name| lab.namespace(name));
    for (sandbox, name) in boxes.iter().zip(["one", "two"]) {
        let endpoint = daemons[0].attach("web", name, sandbox);
        let own = addresses(&endpoint)[0].to_string();
        let (kept_as, sockets) = kept_by(&manager, "FDSTORE=1");
        let [first, second, third] = <[_; 3]>::try_from(sockets).unwrap();
        daemons[0].kill();
        let asking = ask_patiently(sandbox, name);
        // Pass the sockets in reverse order, as systemd does.
        daemons[0].start_with(&kept_as, [third, second, first]);
        assert_eq!(said(asking), own);
        daemons[0].ask(daemons[0].client.detach_endpoint("web", name)).unwrap();
        assert_eq!(kept_by(&manager, "FDSTOREREMOVE=1").0, kept_as);
        until("nothing is left", || by_hand(sandbox, "nft list ruleset").is_empty());
    }
}

#[test]
fn dns_sockets_from_the_systemd_fd_store_are_not_reused_for_a_different_namespace() {
    let test = "dns_sockets_from_the_systemd_fd_store_are_not_reused_for_a_different_namespace";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    daemons[0].kill();
    daemons[0].set("NOTIFY_SOCKET", path.to_str().unwrap().to_owned().leak());
    daemons[0].start();
    let (one, two) = (lab.namespace("one"), lab.namespace("two"));
    let own = addresses(&daemons[0].attach("web", "one", &one))[0].to_string();
    let (name_of_one, _) = kept_by(&manager, "FDSTORE=1");
    daemons[0].attach("web", "two", &two);
    let (_, sockets_of_two) = kept_by(&manager, "FDSTORE=1");
    daemons[0].ask(daemons[0].client.detach_endpoint("web", "two")).unwrap();
    daemons[0].kill();
    daemons[0].start_with(&name_of_one, sockets_of_two.try_into().unwrap());
    assert_eq!(kept_by(&manager, "FDSTORE=1").0, name_of_one);
    assert_eq!(short(&one, "one A"), [own]);
}

/// Reads netnode's notifications to the service manager until one contains `order`, such as `FDSTORE=1`. Returns the
/// name and the sockets that came with it. Skips the marker for restart loops.
fn kept_by(manager: &UnixDatagram, order: &str) -> (String, Vec<OwnedFd>) {
    loop {
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(3))];
        let (mut control, mut text) = (RecvAncillaryBuffer::new(&mut space), [0; 512]);
        let room = &mut [IoSliceMut::new(&mut text)];
        let length = recvmsg(manager, room, &mut control, RecvFlags::CMSG_CLOEXEC).unwrap().bytes;
        let text = String::from_utf8_lossy(&text[..length]);
        let mut lines = text.lines();
        if lines.any(|line| line == order) && !text.contains("FDNAME=names-unstable") {
            let name = text.lines().find_map(|line| line.strip_prefix("FDNAME=")).unwrap();
            let sockets = control.drain().filter_map(|message| match message {
                RecvAncillaryMessage::ScmRights(sockets) => Some(sockets),
                _ => None,
            });
            return (name.to_owned(), sockets.flatten().collect());
        }
    }
}

#[test]
fn dns_sockets_of_an_externally_deleted_sandbox_are_closed() {
    let test = "dns_sockets_of_an_externally_deleted_sandbox_are_closed";
    let Some((lab, daemons)) = site(test, 1) else { return };
    let sandbox = lab.namespace("short-lived");
    daemons[0].attach("web", "one", &sandbox);
    assert_eq!(short(&sandbox, "one A").len(), 1);
    let open = || fs::read_dir(format!("/proc/{}/fd", daemons[0].pid())).unwrap().count();
    let before = open();
    lab.remove_namespace(&sandbox);
    until("its sockets are closed", || open() + 2 <= before);
}

#[test]
fn container_can_run_its_own_dns_server_on_port_53() {
    let test = "container_can_run_its_own_dns_server_on_port_53";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    let sandbox = lab.namespace("server");
    let endpoint = daemons[0].attach("web", "one", &sandbox);
    let own = [addresses(&endpoint)[0].to_string()];
    let open = |at: &str| (UdpSocket::bind(at).unwrap(), TcpListener::bind(at).unwrap());
    let server = inside(&sandbox, || [open("0.0.0.0:53"), open("127.0.0.11:5353")]);
    // The DNS redirect survives a flush of the ruleset, and the container's own firewall needs to allow only port 53.
    by_hand(&sandbox, "nft flush ruleset");
    by_hand(&sandbox, "nft add table ip own");
    by_hand(
        &sandbox,
        "nft add chain ip own in { type filter hook input priority 0 ; policy drop ; }",
    );
    by_hand(&sandbox, "nft add rule ip own in ct state established accept");
    by_hand(&sandbox, "nft add rule ip own in ip daddr 127.0.0.11 th dport 53 accept");
    for words in ["one A", "+tcp one A"] {
        // Retry, because on kernels before Linux 5.12 the flush also removes netnode's DNS redirect, which netnode then
        // has to restore.
        until(words, || short(&sandbox, words) == own);
    }
    // DNS also works if the container's server is already listening when netnode starts.
    daemons[0].kill();
    daemons[0].start();
    daemons[0].until_ready(&endpoint);
    until("names are answered again", || short(&sandbox, "one A") == own);
    let [(udp, _), _] = &server;
    by_hand(&sandbox, "nft delete table ip own");
    inside(&sandbox, || udp.send_to(b"asked", (&*own[0], 53)).unwrap());
    assert_eq!(udp.recv(&mut [0; 9]).unwrap(), 5, "it is asked at the container's own address");
}

#[test]
fn an_endpoint_reports_an_error_while_another_process_holds_its_dns_listen_address() {
    let test = "an_endpoint_reports_an_error_while_another_process_holds_its_dns_listen_address";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    daemons[0].kill();
    daemons[0].set("NETNODE_DNS_LISTEN", "127.0.0.11:5353");
    daemons[0].start();
    let sandbox = lab.namespace("taken");
    by_hand(&sandbox, "ip link set lo up");
    let other = inside(&sandbox, || UdpSocket::bind("127.0.0.11:5353").unwrap());
    let endpoint = daemons[0].publish("web", "one", &sandbox, &[]).unwrap();
    let EndpointState::Error(why) = &endpoint.state else { panic!("{endpoint:?}") };
    assert!(why.contains("another process is listening on 127.0.0.11:5353"), "{why}");
    drop(other);
    daemons[0].until_ready(&endpoint);
    assert_eq!(short(&sandbox, "-p 5353 one A").len(), 1);
}

#[test]
fn dns_response_dropped_by_a_firewall_is_counted() {
    let test = "dns_response_dropped_by_a_firewall_is_counted";
    let Some((lab, daemons)) = site(test, 1) else { return };
    let sandbox = lab.namespace("shut");
    daemons[0].attach("web", "one", &sandbox);
    assert_eq!(short(&sandbox, "one A").len(), 1);
    assert_eq!(daemons[0].events("dropped_answers"), 0);
    by_hand(&sandbox, "nft add table ip other");
    by_hand(&sandbox, "nft add chain ip other out { type filter hook output priority 0 ; }");
    by_hand(&sandbox, "nft add rule ip other out udp sport 53 drop");
    assert_eq!(status(&sandbox, "one A"), "no answer");
    assert!(daemons[0].events("dropped_answers") > 0);
    by_hand(&sandbox, "nft delete table ip other");
    assert_eq!(short(&sandbox, "one A").len(), 1);
}

/// Attaches a sandbox as a backend of the service `shop`.
fn serve(daemon: &Daemon, sandbox: &Path, name: &str) -> Endpoint {
    let wanted = AttachEndpoint {
        network: "web".to_owned(),
        name: name.to_owned(),
        service: Some("shop".to_owned()),
        netns: sandbox.to_str().unwrap().to_owned(),
        ..AttachEndpoint::default()
    };
    daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap()
}

#[test]
fn service_name_resolves_to_its_vip_and_the_tasks_dns_name_to_its_live_backends() {
    use_fast_detection();
    let test = "service_name_resolves_to_its_vip_and_the_tasks_dns_name_to_its_live_backends";
    let Some((lab, mut daemons)) = site(test, 3) else { return };
    let client = lab.namespace("client");
    daemons[0].attach("web", "client", &client);
    let names = ["shop.1", "shop.2", "shop.3"];
    let boxes: Vec<PathBuf> = names.map(|name| lab.namespace(name)).into();
    let backends: Vec<Endpoint> =
        (0..3).map(|nth| serve(&daemons[nth], &boxes[nth], names[nth])).collect();
    let v4 = |endpoint: &Endpoint| addresses(endpoint)[0].to_string();
    let mut all: Vec<String> = backends.iter().map(v4).collect();
    all.sort();
    // Before the service is created, its name resolves to the addresses of the endpoints that declare themselves its
    // backends.
    until("all are known", || short(&client, "shop A") == all);
    let wanted = CreateService {
        name: "shop".to_owned(),
        network: "web".to_owned(),
        ..CreateService::default()
    };
    let service = daemons[1].ask(daemons[1].client.create_service(&wanted)).unwrap();
    let vip = service.vips.iter().find(|vip| !vip.contains(':')).unwrap().clone();
    until("its address is known", || short(&client, "shop A") == [vip.clone()]);
    assert_eq!(short(&client, "tasks.shop A"), all);
    assert_eq!(short(&client, "shop.2.shop A"), [v4(&backends[1])]);
    assert_eq!(short(&client, &format!("-x {vip}")), ["shop.web.netnode.internal."]);
    // Backends that are draining, unhealthy or on a failed host are left out, and return later.
    let without = |gone: usize| {
        let gone = v4(&backends[gone]);
        all.iter().filter(|address| **address != gone).cloned().collect::<Vec<_>>()
    };
    let change = |nth: usize, change: ChangeBackend| {
        let daemon: &Daemon = &daemons[nth];
        daemon.ask(daemon.client.change_backend(names[nth], &change)).unwrap();
    };
    let state = |state: &str| ChangeBackend { state: Some(state.to_owned()), ..Default::default() };
    change(1, state("draining"));
    until("it drains", || short(&client, "tasks.shop A") == without(1));
    assert_eq!(short(&client, "shop.2 A"), [v4(&backends[1])]);
    let told = daemons[0].ask(daemons[0].client.dns_query("client", "tasks.shop", "A")).unwrap();
    let parts = || told.parts.iter().filter(|part| part.kind == "endpoint");
    assert_eq!((told.status.as_str(), told.ours, parts().count()), ("NOERROR", true, 3));
    let draining: Vec<_> = parts().filter(|part| !part.told).map(|part| &*part.name).collect();
    assert_eq!(draining, ["shop.2"]);
    change(1, state("ready"));
    let health =
        |health: &str| ChangeBackend { health: Some(health.to_owned()), ..Default::default() };
    change(2, health("unhealthy"));
    until("it is not well", || short(&client, "tasks.shop A") == without(2));
    change(2, health("healthy"));
    until("all serve", || short(&client, "tasks.shop A") == all);
    lab.set_connected(2, false);
    daemons[2].kill();
    until("its host is gone", || short(&client, "tasks.shop A") == without(2));
    assert_eq!(short(&client, "shop A"), [vip]);
    lab.set_connected(2, true);
    daemons[2].start();
    until("its host is back", || short(&client, "tasks.shop A") == all);
}

#[test]
fn external_names_are_forwarded_to_upstream_resolvers() {
    let test = "external_names_are_forwarded_to_upstream_resolvers";
    let Some((lab, mut daemons)) = site(test, 1) else { return };
    if Command::new("dnsmasq").arg("--version").output().is_err() {
        skips::left_out(test, "`dnsmasq` is missing: `apt-get install dnsmasq-base` brings it");
        return;
    }
    let dnsmasq = Dnsmasq::on(&lab.hosts[0].namespace, &["--address=/example.org/198.51.100.7"]);
    daemons[0].kill();
    daemons[0].set("NETNODE_DNS_RESOLVERS", "192.0.2.1");
    daemons[0].start();
    let daemon = &daemons[0];
    daemon.create("overlay", "inner", true);
    let (open, shut) = (lab.namespace("open"), lab.namespace("shut"));
    daemon.attach("web", "open", &open);
    daemon.attach("inner", "shut", &shut);
    until("the upstream answers", || short(&open, "example.org A") == ["198.51.100.7"]);
    assert_eq!(status(&open, "nowhere.example A"), "NXDOMAIN");
    assert_eq!(status(&open, "nobody A"), "NXDOMAIN");
    // Queries for container names are never forwarded upstream, and no query from an internal network is forwarded.
    assert_eq!(status(&open, "open MX"), "NOERROR");
    assert_ne!(status(&shut, "example.org A"), "NOERROR");
    assert_eq!(short(&shut, "shut A").len(), 1);
    drop(dnsmasq);
    // Earlier answers stay cached for a while.
    assert_eq!(short(&open, "example.org A"), ["198.51.100.7"]);
    assert_eq!(status(&open, "later.example A"), "SERVFAIL");
}

#[test]
fn name_on_two_networks_is_resolved_by_priority_then_network_name() {
    let test = "name_on_two_networks_is_resolved_by_priority_then_network_name";
    let Some((lab, daemons)) = site(test, 1) else { return };
    let daemon = &daemons[0];
    daemon.create("overlay", "blog", false);
    let [of_blog, of_web] = ["blog", "web"].map(|network| {
        [addresses(&daemon.attach(network, "db", &lab.namespace(network)))[0].to_string()]
    });
    for (name, networks, expected) in [
        ("one", [("blog", 0), ("web", 0)], &of_blog),
        ("two", [("web", 0), ("blog", 0)], &of_blog),
        ("three", [("blog", 0), ("web", 1)], &of_web),
    ] {
        let sandbox = lab.namespace(name);
        for (network, gw_priority) in networks {
            let (network, netns) = (network.to_owned(), sandbox.to_str().unwrap().to_owned());
            let name = name.to_owned();
            let wanted = AttachEndpoint { network, name, netns, gw_priority, ..Default::default() };
            daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap();
        }
        until("both networks are seen", || {
            short(&sandbox, "db.blog A") == of_blog && short(&sandbox, "db.web A") == of_web
        });
        assert_eq!(short(&sandbox, "db A"), expected, "{name}");
        let told = daemon.ask(daemon.client.dns_query(name, "db", "A")).unwrap();
        assert!(told.records.len() == 1 && told.records[0].ends_with(&expected[0]), "{told:?}");
    }
}

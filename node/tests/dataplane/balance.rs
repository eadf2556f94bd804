//! Tests load balancing over virtual IPs with real clients: which backend gets a connection, and what happens to the
//! connection when backends change.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use netdb_tests::{beside::beside, blocking::use_fast_detection, progress::Progress};
use netnode::dataplane::reconcile::{Comparer, reconcile};
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeBackend, Endpoint},
    networks::CreateNetwork,
    services::{CreateService, UpdateService},
};
use netnode_kernel::Kernel;
use netnode_plan::{
    cow_map::CowMap,
    host::{
        desired::Desired,
        firewall::{Firewall, SandboxFirewall},
        lb::{Balance, Spread},
        links::Netns,
        reconcile::Action,
    },
    records::NetworkId,
};

use crate::{
    daemon::{Daemon, addresses, cluster, serving, until, until_slowly},
    hosts_off::until_alive,
    lab::{Lab, by_hand, inside},
    ping::answers,
    silence::{Fate, Probe, is_silent},
    talk::{Call, Flow, serve_as},
};

/// The port of all backends.
const PORT: u16 = 80;

/// A cluster with an overlay `web`, a client on its last host and a service `api`.
struct Site {
    /// Dropped before the lab, which then ends their tunnels.
    daemons: Vec<Daemon>,
    lab: Lab,
    client: PathBuf,
    client_at: Vec<IpAddr>,
    vips: Vec<SocketAddr>,
}

impl Site {
    fn new(test: &str, hosts: u8) -> Option<Self> {
        let lab = Lab::new(test, hosts)?;
        let daemons = cluster(&lab, lab.hosts.len());
        let client = lab.namespace("client");
        let attached = daemons[usize::from(hosts) - 1].attach("web", "client", &client);
        let vips = create(&daemons[0], "web", false);
        Some(Self { lab, daemons, client, client_at: addresses(&attached), vips })
    }

    /// Adds a backend of `api`, which answers with its name.
    fn serve(&self, host: usize, name: &str, weight: u16) -> (PathBuf, Endpoint) {
        let sandbox = self.lab.namespace(name);
        let endpoint = attach(&self.daemons[host], "web", name, &sandbox, weight);
        (sandbox, endpoint)
    }

    fn change(&self, host: usize, name: &str, change: &ChangeBackend) {
        let daemon = &self.daemons[host];
        daemon.ask(daemon.client.change_backend(name, change)).unwrap();
    }

    fn until_served_by(&self, names: &[&str]) {
        for vip in &self.vips {
            until("exactly they serve", || {
                let met = meet(&self.client, *vip, 20 * names.len());
                met.keys().map(String::as_str).eq(names.iter().copied())
            });
        }
    }
}

fn create(daemon: &Daemon, network: &str, prefer_local: bool) -> Vec<SocketAddr> {
    let (name, network) = ("api".to_owned(), network.to_owned());
    let wanted = CreateService { name, network, prefer_local, ..CreateService::default() };
    let created = daemon.ask(daemon.client.create_service(&wanted)).unwrap();
    created.vips.iter().map(|vip| SocketAddr::new(vip.parse().unwrap(), PORT)).collect()
}

fn attach(daemon: &Daemon, network: &str, name: &str, sandbox: &Path, weight: u16) -> Endpoint {
    serve_as(sandbox, &format!("[::]:{PORT}"), name);
    let wanted = AttachEndpoint { weight: Some(weight), ..serving(network, name, sandbox) };
    daemon.ask(daemon.client.attach_endpoint(&wanted)).unwrap()
}

/// Opens new connections, and counts them by backend.
fn meet(from: &Path, to: SocketAddr, times: usize) -> BTreeMap<String, usize> {
    let mut met = BTreeMap::new();
    for _ in 0..times {
        let who =
            Call::to(from, to).map_or_else(|error| error.to_string(), |call| name(&call.hello));
        *met.entry(who).or_default() += 1;
    }
    met
}

/// How often a TCP connection in this namespace had to wait for its retransmission timer. A lost packet makes a
/// connection late, but unlike the elapsed time, this counter does not grow when the test itself is stalled.
fn tcp_timeouts(namespace: &Path) -> u64 {
    let text = inside(namespace, || fs::read_to_string("/proc/thread-self/net/netstat").unwrap());
    let mut lines = text.lines().filter(|line| line.starts_with("TcpExt:"));
    let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
    let mut counters = names.split(' ').zip(values.split(' '));
    counters.find(|(name, _)| *name == "TCPTimeouts").unwrap().1.parse().unwrap()
}

fn name(said: &str) -> String {
    said.split(' ').next().unwrap_or_default().to_owned()
}

/// Parses the client's address from a backend's reply, and converts an IPv4-mapped address to IPv4.
fn seen(said: &str) -> IpAddr {
    let address: IpAddr = said.split(' ').nth(1).unwrap().parse().unwrap();
    address.to_canonical()
}

#[test]
fn connections_are_spread_by_weight_and_the_clients_address_is_kept() {
    let test = "connections_are_spread_by_weight_and_the_clients_address_is_kept";
    let Some(site) = Site::new(test, 3) else { return };
    site.serve(0, "api-1", 1);
    site.serve(1, "api-2", 3);
    site.until_served_by(&["api-1", "api-2"]);
    for vip in &site.vips {
        let met = meet(&site.client, *vip, 400);
        assert_eq!(met.values().sum::<usize>(), 400);
        // Backend `api-1` should get a quarter of the 400 connections. Allow five standard deviations either way.
        assert!((57..=143).contains(&met["api-1"]), "{met:?}");
        let own = site.client_at.iter().find(|at| at.is_ipv4() == vip.is_ipv4());
        let call = Call::to(&site.client, *vip).unwrap();
        assert_eq!(Some(&seen(&call.hello)), own);
        let mut udp = BTreeMap::<String, usize>::new();
        for _ in 0..200 {
            let said = Flow::to(&site.client, *vip).ask().unwrap();
            assert_eq!(Some(&seen(&said)), own);
            *udp.entry(name(&said)).or_default() += 1;
        }
        assert!((20..=80).contains(&udp["api-1"]), "{udp:?}");
        assert!(answers(&site.client, vip.ip(), 56), "{vip}");
    }
    // The shares that the load balancer's API reports match the backends' weights.
    let here = &site.daemons[2];
    for of in here.ask(here.client.lb(Some("client"), Some("api"))).unwrap() {
        let shares: Vec<_> = of.backends.iter().map(|of| of.share_percent.round()).collect();
        assert!(of.balanced && shares == [25.0, 75.0], "{of:?}");
    }
    // The rules as `nft` prints them.
    let shown = by_hand(&site.client, "nft list ruleset");
    for part in ["set services-v4-4", "map slots-v6", "numgen random mod 4", "dnat ip6 to"] {
        assert!(shown.contains(part), "no {part} in {shown}");
    }
    // Rules that another program deletes are restored.
    by_hand(&site.client, "nft flush ruleset");
    site.until_served_by(&["api-1", "api-2"]);
    // Detaching the endpoint removes netnode's table, but not another program's table.
    by_hand(&site.client, "nft add table inet mine");
    site.daemons[2].ask(site.daemons[2].client.detach_endpoint("web", "client")).unwrap();
    assert_eq!(by_hand(&site.client, "nft list tables inet"), "table inet mine\n");
}

#[test]
fn backend_reaches_itself_through_its_service_vip() {
    let test = "backend_reaches_itself_through_its_service_vip";
    let Some(site) = Site::new(test, 1) else { return };
    let (sandbox, endpoint) = site.serve(0, "api-1", 1);
    site.until_served_by(&["api-1"]);
    for vip in &site.vips {
        let own = addresses(&endpoint).into_iter().find(|at| at.is_ipv4() == vip.is_ipv4());
        for _ in 0..1000 {
            let call = Call::to(&sandbox, *vip).unwrap();
            assert_eq!((name(&call.hello).as_str(), Some(seen(&call.hello))), ("api-1", own));
            let said = Flow::to(&sandbox, *vip).ask().unwrap();
            assert_eq!((name(&said).as_str(), Some(seen(&said))), ("api-1", own));
        }
    }
}

#[test]
fn service_without_backends_refuses_connections_immediately() {
    let Some(site) = Site::new("service_without_backends_refuses_connections_immediately", 2)
    else {
        return;
    };
    let refused = |when: &str| {
        for vip in &site.vips {
            until("it is refused", || {
                let timeouts = tcp_timeouts(&site.client);
                let call = Call::to(&site.client, *vip).map(drop).map_err(|error| error.kind());
                // Require an unchanged count of TCP timeouts, which shows that the first SYN was refused without a
                // retransmission.
                call == Err(io::ErrorKind::ConnectionRefused)
                    && tcp_timeouts(&site.client) == timeouts
            });
            let flow = Flow::to(&site.client, *vip).ask().map_err(|error| error.kind());
            // Accept `PermissionDenied` too, which `send` returns if the sender's own packet filter rejects the
            // datagram.
            let refused = [io::ErrorKind::ConnectionRefused, io::ErrorKind::PermissionDenied];
            assert!(flow.is_err_and(|kind| refused.contains(&kind)), "{vip} {when}");
            assert!(is_silent(&site.client, vip.ip()), "{vip} {when}");
        }
    };
    refused("before somebody serves");
    site.serve(0, "api-1", 1);
    site.until_served_by(&["api-1"]);
    let unhealthy = ChangeBackend { health: Some("unhealthy".into()), ..ChangeBackend::default() };
    site.change(0, "api-1", &unhealthy);
    refused("while the only one is not well");
    let healthy = ChangeBackend { health: Some("healthy".into()), ..ChangeBackend::default() };
    site.change(0, "api-1", &healthy);
    site.until_served_by(&["api-1"]);
}

/// Opens a TCP connection and a UDP flow to each virtual IP, and retries until each reaches the backend named `with`.
fn begin(site: &Site, with: &str) -> (Vec<Call>, Vec<Flow>) {
    let (mut calls, mut flows) = (Vec::new(), Vec::new());
    for vip in &site.vips {
        calls.push(loop {
            let call = Call::to(&site.client, *vip).unwrap();
            if name(&call.hello) == with {
                break call;
            }
        });
        flows.push(loop {
            let flow = Flow::to(&site.client, *vip);
            if name(&flow.ask().unwrap()) == with {
                break flow;
            }
        });
    }
    (calls, flows)
}

/// Checks that the TCP connections are reset, and that the UDP flows move to the backend named `by`.
fn ended(calls: &mut [Call], flows: &[Flow], by: &str) {
    for call in calls {
        until("it is cut off", || call.goes_on().is_err());
        let error = call.goes_on().unwrap_err();
        assert_ne!(error.kind(), io::ErrorKind::WouldBlock, "{error}");
    }
    for flow in flows {
        until("it is with another", || flow.poll().is_ok_and(|said| name(&said) == by));
    }
}

#[test]
fn a_draining_backend_keeps_its_connections_for_the_grace_time() {
    let test = "a_draining_backend_keeps_its_connections_for_the_grace_time";
    let Some(site) = Site::new(test, 3) else { return };
    site.serve(0, "api-1", 1);
    site.serve(1, "api-2", 1);
    site.until_served_by(&["api-1", "api-2"]);
    let (mut calls, flows) = begin(&site, "api-1");
    let drain = |grace_s| {
        let state = Some("draining".to_owned());
        site.change(0, "api-1", &ChangeBackend { state, health: None, grace_s: Some(grace_s) });
    };
    // Drain with a one-hour grace period, which can't expire during the checks however slow the machine is.
    drain(3_600);
    site.until_served_by(&["api-2"]);
    assert!(calls.iter_mut().all(|call| call.goes_on().is_ok()));
    assert!(flows.iter().all(|flow| flow.ask().is_ok_and(|said| name(&said) == "api-1")));
    drain(1);
    ended(&mut calls, &flows, "api-2");
    site.change(0, "api-1", &ChangeBackend { state: Some("ready".into()), ..Default::default() });
    site.until_served_by(&["api-1", "api-2"]);
}

#[test]
fn clients_of_a_detached_backend_are_reset() {
    let Some(site) = Site::new("clients_of_a_detached_backend_are_reset", 3) else { return };
    site.serve(0, "api-1", 1);
    site.serve(1, "api-2", 1);
    site.until_served_by(&["api-1", "api-2"]);
    let (mut calls, flows) = begin(&site, "api-1");
    let (mut others, _) = begin(&site, "api-2");
    site.daemons[0].ask(site.daemons[0].client.detach_endpoint("web", "api-1")).unwrap();
    ended(&mut calls, &flows, "api-2");
    assert!(others.iter_mut().all(|call| call.goes_on().is_ok()));
    for vip in &site.vips {
        assert_eq!(meet(&site.client, *vip, 50), [("api-2".to_owned(), 50)].into());
    }
}

#[test]
fn backends_on_a_failed_node_keep_tcp_connections_but_get_no_new_ones() {
    use_fast_detection();
    let test = "backends_on_a_failed_node_keep_tcp_connections_but_get_no_new_ones";
    let Some(mut site) = Site::new(test, 3) else { return };
    site.serve(0, "api-1", 1);
    site.serve(1, "api-2", 1);
    site.until_served_by(&["api-1", "api-2"]);
    let (mut calls, flows) = begin(&site, "api-1");
    site.daemons[0].kill();
    site.until_served_by(&["api-2"]);
    assert!(flows.iter().all(|flow| flow.ask().is_ok()));
    site.lab.set_connected(0, false);
    for flow in &flows {
        until("it is with another", || flow.poll().is_ok_and(|said| name(&said) == "api-2"));
    }
    site.lab.set_connected(0, true);
    calls.iter_mut().try_for_each(Call::resumes).unwrap();
    site.daemons[0].start();
    site.until_served_by(&["api-1", "api-2"]);
    assert!(calls.iter_mut().all(|call| call.goes_on().is_ok()));
}

#[test]
fn a_restart_keeps_the_connections_that_wait_for_an_absent_host() {
    restart_while_a_host_is_absent(
        "a_restart_keeps_the_connections_that_wait_for_an_absent_host",
        2,
    );
}

#[test]
fn a_restart_keeps_waiting_connections_although_a_host_outside_the_network_responds() {
    let test = "a_restart_keeps_waiting_connections_although_a_host_outside_the_network_responds";
    restart_while_a_host_is_absent(test, 3);
}

fn restart_while_a_host_is_absent(test: &str, hosts: u8) {
    use_fast_detection();
    let Some(mut site) = Site::new(test, hosts) else { return };
    let own = usize::from(hosts) - 1;
    site.serve(0, "api-1", 1);
    site.serve(0, "api-2", 1);
    site.serve(own, "api-3", 1);
    site.until_served_by(&["api-1", "api-2", "api-3"]);
    let (mut calls, flows) = begin(&site, "api-1");
    let (mut orphans, _) = begin(&site, "api-2");
    site.lab.set_connected(0, false);
    until_alive(&site.daemons[own], own);
    site.until_served_by(&["api-3"]);
    site.daemons[own].stop();
    site.daemons[own].start();
    // The removal of a backend makes the new process check all connections.
    site.serve(own, "api-4", 1);
    let detach = |host: usize, name| {
        site.daemons[host].ask(site.daemons[host].client.detach_endpoint("web", name)).unwrap();
    };
    detach(own, "api-3");
    detach(0, "api-2");
    ended(&mut [], &flows, "api-4");
    site.lab.set_connected(0, true);
    until_alive(&site.daemons[own], own + 1);
    site.until_served_by(&["api-1", "api-4"]);
    // Drain the backend, so that a connection that has lost its translation can't reach it again by chance.
    let state = Some("draining".to_owned());
    site.change(0, "api-1", &ChangeBackend { state, health: None, grace_s: Some(3_600) });
    site.until_served_by(&["api-4"]);
    for call in &mut calls {
        call.goes_on().unwrap();
    }
    detach(0, "api-1");
    for call in calls.iter_mut().chain(&mut orphans) {
        until_slowly("the connection to a removed backend is reset", || {
            call.goes_on().is_err_and(|error| error.kind() != io::ErrorKind::WouldBlock)
        });
    }
}

#[test]
fn a_host_restarting_without_peers_stops_balancing_to_its_exited_containers() {
    use_fast_detection();
    let test = "a_host_restarting_without_peers_stops_balancing_to_its_exited_containers";
    let Some(mut site) = Site::new(test, 2) else { return };
    let (ended, _) = site.serve(1, "api-1", 1);
    site.serve(1, "api-2", 1);
    site.serve(0, "api-3", 1);
    site.until_served_by(&["api-1", "api-2", "api-3"]);
    site.daemons[1].stop();
    site.daemons[0].kill();
    site.lab.remove_namespace(&ended);
    site.daemons[1].start();
    let vips = site.vips.clone();
    until("none is sent to the one that has ended", || {
        let met = vips.iter().flat_map(|vip| meet(&site.client, *vip, 40).into_keys());
        met.into_iter().all(|who| ["api-2", "api-3"].contains(&&*who))
    });
    // Once the restarted host treats the other host as failed, only its local backend gets connections.
    site.until_served_by(&["api-2"]);
    site.daemons[0].start();
    site.until_served_by(&["api-2", "api-3"]);
}

#[test]
fn prefer_local_sends_clients_to_backends_on_their_own_host() {
    let test = "prefer_local_sends_clients_to_backends_on_their_own_host";
    let Some(site) = Site::new(test, 2) else { return };
    site.serve(0, "api-1", 1);
    site.serve(1, "api-2", 1);
    site.until_served_by(&["api-1", "api-2"]);
    let prefer = |prefer| {
        let change = UpdateService { prefer_local: Some(prefer), ..Default::default() };
        site.daemons[0].ask(site.daemons[0].client.update_service("api", &change)).unwrap();
    };
    prefer(true);
    site.until_served_by(&["api-2"]);
    let state = Some("draining".to_owned());
    site.change(1, "api-2", &ChangeBackend { state, ..Default::default() });
    site.until_served_by(&["api-1"]);
    site.change(1, "api-2", &ChangeBackend { state: Some("ready".into()), ..Default::default() });
    site.until_served_by(&["api-2"]);
    prefer(false);
    site.until_served_by(&["api-1", "api-2"]);
}

/// Keeps opening connections to `vips` while `work` runs, and returns the failures and the number of attempts. A
/// connection that needs a retransmission counts as a failure. `work` can use its argument to wait for a number of
/// connections.
fn under_load(
    from: &Path,
    vips: &[SocketAddr],
    work: impl FnOnce(&Progress),
) -> (Vec<String>, usize) {
    let connections = Progress::default();
    let load = |over: &AtomicBool| {
        let (mut failed, mut all) = (Vec::new(), 0);
        let mut timeouts = tcp_timeouts(from);
        while !over.load(Ordering::Relaxed) {
            for vip in vips {
                all += 1;
                let call = Call::to(from, *vip).and_then(|mut call| call.goes_on());
                failed.extend(call.err().map(|error| format!("{vip}: {error}")));
                let before = std::mem::replace(&mut timeouts, tcp_timeouts(from));
                failed.extend(
                    (timeouts > before)
                        .then(|| format!("{vip}: retransmission at connection {all}")),
                );
                connections.advance();
            }
            thread::sleep(Duration::from_millis(5));
        }
        (failed, all)
    };
    beside(load, || work(&connections)).0
}

#[test]
fn no_connection_fails_while_backends_are_replaced_and_netnode_restarts() {
    let test = "no_connection_fails_while_backends_are_replaced_and_netnode_restarts";
    let Some(mut site) = Site::new(test, 3) else { return };
    site.serve(0, "old-1", 1);
    site.serve(1, "old-2", 1);
    site.until_served_by(&["old-1", "old-2"]);
    let (client, vips) = (site.client.clone(), site.vips.clone());
    let (failed, all) = under_load(&client, &vips, |connections| {
        for (host, old, new, other) in
            [(0, "old-1", "new-1", "old-2"), (1, "old-2", "new-2", "new-1")]
        {
            site.serve(host, new, 1);
            let state = Some("draining".to_owned());
            site.change(host, old, &ChangeBackend { state, ..ChangeBackend::default() });
            let mut serving = [new, other];
            serving.sort_unstable();
            site.until_served_by(&serving);
            // Wait for the connection in progress to finish before detaching the old backend, because it may still be
            // using that backend.
            connections.wait_for(1).unwrap();
            let daemon = &site.daemons[host];
            daemon.ask(daemon.client.detach_endpoint("web", old)).unwrap();
        }
        site.until_served_by(&["new-1", "new-2"]);
        // Restart netnode on the client's host, and then on a host with a backend.
        for host in [2, 1] {
            site.daemons[host].kill();
            connections.wait_for(80).unwrap();
            site.daemons[host].start();
            // These connections take at least a second, during which the restarted daemon reconciles several times.
            connections.wait_for(400).unwrap();
        }
        site.until_served_by(&["new-1", "new-2"]);
    });
    assert_eq!(failed, Vec::<String>::new(), "of {all}");
    println!("{all} connections");
}

#[test]
fn services_are_load_balanced_on_macvlan_networks() {
    let Some(lab) = Lab::new("services_are_load_balanced_on_macvlan_networks", 2) else { return };
    let daemons = cluster(&lab, lab.hosts.len());
    let wanted = CreateNetwork {
        name: "wire".into(),
        driver: "macvlan".into(),
        subnets: vec!["10.7.0.0/24".into(), "fd07::/64".into()],
        options: [("parent".to_owned(), "eth0".to_owned())].into(),
        ..CreateNetwork::default()
    };
    daemons[0].ask(daemons[0].client.create_network(&wanted)).unwrap();
    until("both know it", || daemons[1].ask(daemons[1].client.network("wire")).is_ok());
    let vips = create(&daemons[0], "wire", false);
    let client = lab.namespace("client");
    daemons[1].attach("wire", "client", &client);
    let sandboxes = ["api-1", "api-2"].map(|name| lab.namespace(name));
    for (host, sandbox) in sandboxes.iter().enumerate() {
        attach(&daemons[host], "wire", &format!("api-{}", host + 1), sandbox, 1);
    }
    for vip in vips {
        for from in sandboxes.iter().chain([&client]) {
            until("both serve", || meet(from, vip, 40).keys().eq(["api-1", "api-2"]));
        }
    }
}

/// Builds services with ten backends each. The first few have between one and ten, so that every backend count occurs.
fn many(services: u16) -> Balance {
    let mut balance = Balance::default();
    for number in 0..services {
        let [high, low] = number.to_be_bytes();
        let backends = if high == 0 { low.clamp(1, 10) } else { 10 };
        let weights = (1..=backends).map(|n| ([10, 128 + n, high, low].into(), 1)).collect();
        let spread = Spread::new(&[], &weights, BTreeMap::new());
        balance.put([10, 1, high, low].into(), Some(spread));
    }
    balance
}

#[test]
fn with_five_thousand_services_installed_a_backend_change_takes_one_kernel_update() {
    let test = "with_five_thousand_services_installed_a_backend_change_takes_one_kernel_update";
    let Some(mut lab) = Lab::new(test, 1) else { return };
    let place = Netns::Sandbox(lab.namespace("client").to_str().unwrap().to_owned());
    let network = NetworkId([1; 16]);
    let mut balance = many(5000);
    let wanted = |balance: &Balance| {
        let balances = [(network, balance.clone())].into();
        let sandbox = SandboxFirewall { balances, ..SandboxFirewall::default() };
        let firewalls = [(place.clone(), Firewall::Sandbox(sandbox))].into();
        let links = [(place.clone(), CowMap::new())].into();
        Desired { links, firewalls, ..Desired::default() }
    };
    let (kernel, mut comparer) = (&mut lab.hosts[0].kernel, Comparer::default());
    let began = Instant::now();
    let report = comparer.compare(kernel, &wanted(&balance).into()).unwrap();
    assert!(report.is_settled(), "{report:?}");
    println!("5,000 services loaded and compared in {:?}", began.elapsed());
    let vip = IpAddr::from([10, 1, 7, 7]);
    for nth in 1..=10 {
        let before = balance.get(vip).unwrap().clone();
        let left = (nth + 1..=10).map(|n| ([10, 128 + n, 7, 7].into(), 1)).collect();
        balance.put(vip, Some(Spread::new(before.slots(), &left, BTreeMap::new())));
        let began = Instant::now();
        let report = comparer.follow(kernel, &wanted(&balance).into()).unwrap();
        println!("{nth} backends less: {:?}", began.elapsed());
        assert_eq!((report.steps, report.is_settled()), (1, true));
    }
    // The incrementally tracked state equals the state read from the kernel.
    let report = reconcile(kernel, &wanted(&balance)).unwrap();
    let filters = |action: &Action| matches!(action, Action::Filter { .. });
    assert!(report.is_settled() && !report.pending.iter().any(filters));
    let seen = kernel.firewall(&place).unwrap();
    assert_eq!(seen.ours, wanted(&balance).firewalls[&place].tables(&BTreeMap::new()));
}

/// This case needs special handling, because NAT rules see only the first packet of a flow.
#[test]
fn udp_flow_started_before_the_service_existed_reaches_the_service() {
    let test = "udp_flow_started_before_the_service_existed_reaches_the_service";
    let Some(site) = Site::new(test, 1) else { return };
    let subnet = &site.daemons[0].ask(site.daemons[0].client.network("web")).unwrap();
    let subnet: ipnet::IpNet = subnet.network.subnets[0].subnet.parse().unwrap();
    let IpAddr::V4(last) = subnet.broadcast() else { panic!("{subnet}") };
    let vip = std::net::Ipv4Addr::from_bits(last.to_bits() - 5);
    // Add a backend of another service first, because the kernel tracks connections only once a NAT rule exists.
    site.serve(0, "one", 1);
    site.until_served_by(&["one"]);
    let flow = Flow::to(&site.client, SocketAddr::new(vip.into(), PORT));
    assert_eq!(Probe::datagram(&site.client, &flow).fate(), Fate::Blocked);
    let (name, network) = ("late".to_owned(), "web".to_owned());
    let vips = vec![vip.to_string()];
    let wanted = CreateService { name, network, vips, ..CreateService::default() };
    site.daemons[0].ask(site.daemons[0].client.create_service(&wanted)).unwrap();
    let sandbox = site.lab.namespace("late");
    serve_as(&sandbox, &format!("[::]:{PORT}"), "late");
    let wanted = serving("web", "late", &sandbox);
    let wanted = AttachEndpoint { service: Some("late".into()), ..wanted };
    site.daemons[0].ask(site.daemons[0].client.attach_endpoint(&wanted)).unwrap();
    until("it is served", || flow.poll().is_ok_and(|said| said.starts_with("late ")));
}

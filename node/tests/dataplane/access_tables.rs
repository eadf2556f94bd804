//! Truth tables: under random policies, the kernels of two hosts pass exactly the connections that
//! [`Workload::allows`] permits.
//!
//! TCP connections are new in each round. UDP flows last for the whole test, so they also show that a revoked
//! permission ends a flow. Set `NETDB_SEED` to replay a run, and `NETDB_STEPS` for the number of rounds.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpListener, UdpSocket},
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use ipnet::IpNet;
use netdb_tests::{effort::few_or_many, wait::WAIT_TIMEOUT};
use netnode_api::{
    endpoints::{AttachEndpoint, ChangeEndpoint, Endpoint},
    policies::{ChangeRules, EndpointPolicy},
    services::{CreateService, PublishedPort},
};
use netnode_plan::{
    access::{Connection, CoveredPorts, Group, Identity, Rules, Workload, Zone},
    records::Protocol,
};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;
use socket2::{Domain, Socket, Type};

use crate::{
    daemon::{Daemon, addresses, cluster},
    lab::{Lab, in_shell, inside},
    random::number,
    silence::drain_all,
};

const HOSTS: usize = 2;
/// The ports of every server.
const PORTS: [u16; 2] = [80, 81];
/// Further addresses of the machine outside the cluster: two public and two private ones.
const ROUTED: [&str; 4] = ["198.51.100.1", "2001:db8:1::1", "192.168.77.1", "fd77::1"];
/// The clients and (below) the targets from which random rules are built. The last item of each list is deliberately
/// invalid.
const SOURCES: &str = "any project project c0 c1 s2 s3 db db cache 192.0.2.3 [2001:db8::3] \
    198.51.100.0/24 0.0.0.0/0 [::/0] 10.0.0.256";
const TARGETS: &str = "any internet internet lan lan host host 192.0.2.2/31 [2001:db8::/126] \
    198.51.100.0/24 [fd77::1] 0.0.0.0/0 [::/0] intrenet";
const RULE_PORTS: [&str; 8] =
    ["", "", ":80", ":81/udp", ":79-80/udp", ":81-8181", ":80-81", ":8000-9180/udp"];

#[test]
fn the_kernel_enforces_random_policies_exactly_as_the_reference_model_predicts() {
    run(
        "the_kernel_enforces_random_policies_exactly_as_the_reference_model_predicts",
        4,
        few_or_many(6, 80),
    );
}

/// Runs few enough containers and rounds for the slow virtual machine, which is needed to test a kernel with
/// `nf_conntrack_bridge`.
#[test]
fn a_small_table_of_test_connections_is_filtered_as_the_policy_model_predicts() {
    run(
        "a_small_table_of_test_connections_is_filtered_as_the_policy_model_predicts",
        3,
        few_or_many(2, 6),
    );
}

fn run(test: &str, containers: u16, rounds: usize) {
    let Some(lab) = Lab::new(test, 3) else { return };
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let seed = number("NETDB_SEED").unwrap_or(if few_or_many(0, 1) == 0 { 1 } else { now });
    let rounds = number("NETDB_STEPS").unwrap_or(rounds as u64);
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut site = Site::new(&lab, containers);
    let clients = site.clients(&lab);
    site.until_matching(&clients, "without policies");
    let (mut total, mut denied) = (0, 0);
    for round in 1..=rounds {
        site.change_policies(&mut rng);
        site.until_matching(&clients, &format!("NETDB_SEED={seed} NETDB_STEPS={round}"));
        for client in &clients {
            total += client.cases.len();
            denied += client.cases.iter().filter(|case| !site.allows(client, case)).count();
        }
    }
    println!("{total} connections match the model, which denies {denied} of them");
    assert!(0 < denied && denied < total, "the policies of seed {seed} test nothing");
}

struct Site {
    daemons: Vec<Daemon>,
    containers: Vec<Container>,
    servers: Vec<(TcpListener, UdpSocket)>,
    /// The rules that were added by command, in addition to the labels.
    stored: Option<ChangeRules>,
}

/// The container `cN`, which is the only backend of the service `sN`.
struct Container {
    host: usize,
    namespace: PathBuf,
    endpoint: Endpoint,
    service: String,
    vips: Vec<IpAddr>,
    /// The offsets that are added to the container's ports to publish them: on its own host, and in the routing mesh.
    port_offsets: [u16; 2],
}

/// A client in the truth table: a container, or the machine outside the cluster.
struct Client {
    container: Option<usize>,
    namespace: PathBuf,
    cases: Vec<Case>,
}

struct Case {
    route: Route,
    from: IpAddr,
    to: SocketAddr,
    /// The server's port, after translation.
    port: u16,
    /// The socket of a UDP flow, or `None` for TCP.
    flow: Option<UdpSocket>,
}

/// How a connection reaches its server, with the index of the server's container.
#[derive(Clone, Copy, Debug)]
enum Route {
    Overlay(usize),
    Published(usize),
    External,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Blocked,
    /// The server received a datagram, but its reply was lost.
    Delivered,
    Answered,
}

impl Site {
    fn new(lab: &Lab, containers: u16) -> Self {
        let add = ROUTED.map(|address| format!("ip address add {address} dev lo"));
        in_shell(&lab.hosts[HOSTS].namespace, &add.join(" && "));
        let routes = "ip route add default via 192.0.2.3 && ip route add default via 2001:db8::3";
        for host in &lab.hosts[..HOSTS] {
            in_shell(&host.namespace, routes);
        }
        let daemons = cluster(lab, HOSTS);
        let containers: Vec<_> =
            (0..containers).map(|number| Container::start(lab, &daemons, number)).collect();
        let external = external_servers().map(|(host, at)| (&lab.hosts[host].namespace, at));
        let internal = containers.iter().map(|it| (&it.namespace, "::".parse().unwrap()));
        let servers = external.chain(internal).flat_map(|(of, at)| listen(of, at)).collect();
        Self { daemons, containers, servers, stored: None }
    }

    fn clients(&self, lab: &Lab) -> Vec<Client> {
        let mut all: Vec<_> = external_servers().map(|(_, at)| (Route::External, at, 0)).collect();
        for (index, server) in self.containers.iter().enumerate() {
            let overlay = [addresses(&server.endpoint), server.vips.clone()].concat();
            all.extend(overlay.into_iter().map(|at| (Route::Overlay(index), at, 0)));
            let [own, mesh] = server.port_offsets;
            for (host, offset) in [(server.host, own), (0, mesh), (1, mesh)] {
                all.extend(underlay(host).map(|at| (Route::Published(index), at.addr(), offset)));
            }
        }
        let client = |container: Option<usize>, namespace: &PathBuf| {
            let targets = all.iter().filter(|(route, ..)| match route {
                Route::Published(server) => container != Some(*server),
                Route::Overlay(_) | Route::External => container.is_some(),
            });
            let cases = inside(namespace, || targets.copied().flat_map(Case::all_to).collect());
            Client { container, namespace: namespace.clone(), cases }
        };
        let containers = self.containers.iter().enumerate();
        let containers = containers.map(|(index, it)| client(Some(index), &it.namespace));
        containers.chain([client(None, &lab.hosts[HOSTS].namespace)]).collect()
    }

    fn change_policies(&mut self, rng: &mut ChaCha8Rng) {
        let peer = addresses(&self.containers.choose(rng).unwrap().endpoint);
        let sources = format!("{SOURCES} {} [{}]", peer[0], peer[1]);
        for container in &mut self.containers {
            // Leave some containers' rules unchanged, to check that they still follow changes to the other containers'
            // identities.
            if rng.random_bool(0.25) {
                continue;
            }
            let policy = EndpointPolicy {
                project: rng.random_bool(0.7).then(|| pick(rng, "shop shop blog")),
                services: vec![pick(rng, "db shop_db blog_db cache")],
                allow: rng.random_bool(0.7).then(|| random_rules(rng, &sources)),
                egress: rng.random_bool(0.6).then(|| random_rules(rng, TARGETS)),
                pending: rng.random_bool(0.05),
            };
            let change = ChangeEndpoint { policy: Some(policy.clone()), ..Default::default() };
            let daemon = &self.daemons[container.host];
            daemon.ask(daemon.client.change_endpoint(&container.endpoint.id, &change)).unwrap();
            container.endpoint.policy = policy;
        }
        let daemon = &self.daemons[0];
        if let Some(rules) = self.stored.take() {
            daemon.ask(daemon.client.remove_rules("web", &rules)).unwrap();
        } else if rng.random_bool(0.5) {
            let rules = ChangeRules {
                // Use only full names. The daemon would expand `db` to `shop_db`, which the model doesn't do.
                subject: pick(rng, "any c0 s1 shop_db"),
                allow: vec![pick(rng, "none c2 s0:80 cache:81/udp 192.0.2.3:81")],
                egress: vec![pick(rng, "none lan internet:80")],
                all: false,
            };
            daemon.ask(daemon.client.add_rules("web", &rules)).unwrap();
            self.stored = Some(rules);
        }
    }

    fn workload(&self, container: usize) -> Workload {
        let Container { endpoint: Endpoint { name, policy, .. }, service, .. } =
            &self.containers[container];
        let names = policy.services.iter().chain([name, service]).cloned().map(Group::Name);
        let identity = Identity(names.chain(policy.project.clone().map(Group::Project)).collect());
        let stored = self.stored.as_ref();
        let stored =
            stored.filter(|it| identity.names().chain(["any"]).any(|name| name == it.subject));
        let allow = stored.into_iter().flat_map(|it| &it.allow).chain(&policy.allow);
        let egress = stored.into_iter().flat_map(|it| &it.egress).chain(&policy.egress);
        let ingress = Rules::parse(allow.map(String::as_str));
        let has_own = policy.allow.is_some()
            || stored.is_some_and(|it| it.subject != "any" && !it.allow.is_empty());
        Workload {
            identity,
            covered: ingress.as_ref().map_or_default(|it| CoveredPorts::new(it, has_own)),
            ingress,
            egress: Rules::parse(egress.map(String::as_str)),
            is_pending: policy.pending,
        }
    }

    fn allows(&self, client: &Client, case: &Case) -> bool {
        let accepts = |server, connection: Connection<'_>| {
            self.workload(server).allows(connection, Some((case.protocol(), case.port)))
        };
        let may_leave = client.container.is_none_or(|index| {
            let to = case.to.ip();
            let zone = Zone::of(to, &underlay(self.containers[index].host), &[]);
            let port = Some((case.protocol(), case.to.port()));
            self.workload(index).allows(Connection::Outbound { to, zone, name: None }, port)
        });
        match case.route {
            Route::External => may_leave,
            // The model can ignore masquerading, because each address block in `SOURCES` matches a container's own
            // address and its masqueraded address alike.
            Route::Published(to) => may_leave && accepts(to, Connection::Published(case.from)),
            // A container's connection to itself never leaves the container, so no rule applies.
            Route::Overlay(to) if client.container == Some(to) => true,
            Route::Overlay(to) => {
                let from = self.workload(client.container.unwrap());
                !from.is_pending && accepts(to, Connection::Peer(&from.identity, case.from))
            }
        }
    }

    /// Retries all test connections until their outcomes match the model, because policy changes take time to reach the
    /// other host.
    fn until_matching(&self, clients: &[Client], context: &str) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let is_last = Instant::now() > deadline;
            let wrong: Vec<_> = clients.iter().flat_map(|it| self.mismatches(it)).collect();
            if wrong.is_empty() {
                return;
            }
            let policies = self.containers.iter().map(|it| &it.endpoint);
            let policies = policies.map(|it| format!("{}: {:?}", it.name, it.policy));
            let report: Vec<_> = policies.chain(wrong).collect();
            assert!(!is_last, "{context}\nstored: {:?}\n{}", self.stored, report.join("\n"));
        }
    }

    fn mismatches(&self, client: &Client) -> Vec<String> {
        let mismatch = |(case, outcome): (&Case, Outcome)| {
            let expected =
                if self.allows(client, case) { Outcome::Answered } else { Outcome::Blocked };
            let (Case { route, from, to, .. }, protocol) = (case, case.protocol());
            let client = client.namespace.file_name()?.display();
            (outcome != expected).then(|| {
                format!("{client} ({from}) to {to}/{protocol}, {route:?}: wrongly {outcome:?}")
            })
        };
        client.cases.iter().zip(self.probe(client)).filter_map(mismatch).collect()
    }

    /// Tries all cases of a client at once. The servers run in this thread, so no outcome depends on timing.
    fn probe(&self, client: &Client) -> Vec<Outcome> {
        let start = || client.cases.iter().enumerate().map(|(id, it)| it.start(id)).collect();
        let streams: Vec<Option<Socket>> = inside(&client.namespace, start);
        drain_all();
        let mut outcomes = vec![Outcome::Blocked; streams.len()];
        let mut id = 0_usize.to_ne_bytes();
        for (tcp, udp) in &self.servers {
            while tcp.accept().is_ok() {}
            while let Ok((_, from)) = udp.recv_from(&mut id) {
                outcomes[usize::from_ne_bytes(id)] = Outcome::Delivered;
                // A policy that took effect after the datagram arrived can block the reply.
                if let Err(error) = udp.send_to(&id, from) {
                    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
                }
            }
        }
        drain_all();
        for ((case, stream), outcome) in client.cases.iter().zip(streams).zip(&mut outcomes) {
            if stream.is_some_and(|stream| stream.peer_addr().is_ok())
                || case.flow.as_ref().is_some_and(|flow| flow.recv(&mut id).is_ok())
            {
                *outcome = Outcome::Answered;
            }
        }
        outcomes
    }
}

impl Container {
    fn start(lab: &Lab, daemons: &[Daemon], number: u16) -> Self {
        let host = usize::from(number) % HOSTS;
        let (daemon, name, service) = (&daemons[host], format!("c{number}"), format!("s{number}"));
        let port_offsets @ [own, mesh] = [8000, 9000].map(|base| base + 100 * number);
        let ports = || PORTS.into_iter().flat_map(|port| [(port, "tcp"), (port, "udp")]);
        let in_mesh = |(target, protocol): (u16, &str)| PublishedPort {
            published: mesh + target,
            target,
            protocol: protocol.into(),
            mode: "ingress".into(),
            bind: None,
            count: None,
        };
        let create = CreateService {
            name: service.clone(),
            network: "web".into(),
            ports: ports().map(in_mesh).collect(),
            ..CreateService::default()
        };
        let vips = daemon.ask(daemon.client.create_service(&create)).unwrap().vips;
        let vips = vips.iter().map(|vip| vip.parse().unwrap()).collect();
        let namespace = lab.namespace(&name);
        in_shell(&namespace, "ip link set lo up");
        let attach = AttachEndpoint {
            network: "web".into(),
            name,
            netns: namespace.display().to_string(),
            service: Some(service.clone()),
            published: ports().map(|(port, of)| format!("{}:{port}/{of}", own + port)).collect(),
            ..AttachEndpoint::default()
        };
        let endpoint = daemon.ask(daemon.client.attach_endpoint(&attach)).unwrap();
        daemon.until_ready(&endpoint);
        Self { host, namespace, endpoint, service, vips, port_offsets }
    }
}

impl Case {
    /// Builds a test case for each port and protocol of a target, with the calling thread's namespace as the client.
    fn all_to((route, address, offset): (Route, IpAddr, u16)) -> impl Iterator<Item = Self> {
        PORTS.into_iter().flat_map(move |port| {
            let to = SocketAddr::new(address, port + offset);
            let flow = UdpSocket::from(socket(to, Type::DGRAM));
            flow.connect(to).unwrap();
            let from = flow.local_addr().unwrap().ip();
            [None, Some(flow)].map(|flow| Self { route, from, to, port, flow })
        })
    }

    fn protocol(&self) -> Protocol {
        if self.flow.is_some() { Protocol::Udp } else { Protocol::Tcp }
    }

    /// Sends a datagram, or starts a TCP connection and returns its socket. A failure counts as blocked.
    fn start(&self, id: usize) -> Option<Socket> {
        if let Some(flow) = &self.flow {
            flow.take_error().unwrap();
            drop(flow.send(&id.to_ne_bytes()));
            return None;
        }
        let stream = socket(self.to, Type::STREAM);
        stream.set_linger(Some(Duration::ZERO)).unwrap();
        drop(stream.connect(&self.to.into()));
        Some(stream)
    }
}

fn socket(to: SocketAddr, kind: Type) -> Socket {
    let socket = Socket::new(Domain::for_address(to), kind, None).unwrap();
    socket.set_nonblocking(true).unwrap();
    socket
}

fn listen(namespace: &Path, address: IpAddr) -> [(TcpListener, UdpSocket); 2] {
    let bind = |port| {
        let at = SocketAddr::new(address, port);
        let [tcp, udp] = [Type::STREAM, Type::DGRAM].map(|kind| socket(at, kind));
        tcp.bind(&at.into()).and_then(|()| tcp.listen(128)).unwrap();
        udp.bind(&at.into()).unwrap();
        (tcp.into(), udp.into())
    };
    inside(namespace, || PORTS.map(bind))
}

fn underlay(host: usize) -> [IpNet; 2] {
    [format!("192.0.2.{}/24", host + 1), format!("2001:db8::{}/64", host + 1)]
        .map(|net| net.parse().unwrap())
}

/// The servers outside containers, each with the index of its machine.
fn external_servers() -> impl Iterator<Item = (usize, IpAddr)> {
    let on_lan = (0..=HOSTS).flat_map(|host| underlay(host).map(|net| (host, net.addr())));
    on_lan.chain(ROUTED.map(|address| (HOSTS, address.parse().unwrap())))
}

fn random_rules(rng: &mut ChaCha8Rng, peers: &str) -> String {
    let count = rng.random_range(0..5);
    let rules = (0..count).map(|_| pick(rng, peers) + *RULE_PORTS.choose(rng).unwrap());
    if count == 0 { "none".into() } else { rules.collect::<Vec<_>>().join(",") }
}

fn pick(rng: &mut ChaCha8Rng, words: &str) -> String {
    (*words.split(' ').collect::<Vec<_>>().choose(rng).unwrap()).to_owned()
}

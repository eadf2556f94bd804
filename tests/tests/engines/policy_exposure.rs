//! A property test with random sets of containers that have additional networks and published ports.
//! [`Workload::allows`] must admit exactly the clients that can connect, and `policy ls` on every host must report
//! exactly the ways in which those containers' rules can be bypassed.
//!
//! Set `NETDB_SEED` to replay a run.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    thread,
    time::{Duration, SystemTime},
};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use netdb_tests::{
    effort::few_or_many,
    engines::{Engines, IMAGE, Machine},
    namespaces::inside,
    wait::until,
};
use netnode_api::policies::{ChangeRules, Policy};
use netnode_plan::{
    access::{Connection, Group, Identity, Workload},
    exposure::{self, Container, Exit, OtherNetwork, Overlay, is_loopback},
    records::{
        Direction, Driver, NetworkId, NetworkOptions, NetworkRecord, PolicyLabels, Protocol,
        StoredRule,
    },
    tables::catalog::Catalog,
};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;
use socket2::{Domain, Socket, Type};

use crate::docker::{CREATE, wait_network};

const OVERLAYS: [&str; 2] = ["one", "two"];
/// The names of each host's Docker bridge networks. Docker orders a container's networks by name, so one name is chosen
/// to sort before the overlay networks.
const BRIDGES: [&str; 2] = ["a-side", "side"];
const PORTS: [u16; 2] = [80, 81];
const CONTAINERS: u16 = 6;
/// The clients that randomly generated policy rules can name. The two plain IP addresses are those of the hosts.
const CLIENTS: [&str; 8] =
    ["any", "c0", "c1", "c2", "c3", "192.0.2.1", "192.0.2.2", "198.51.100.0/24"];
const RULE_PORTS: [&str; 5] = ["", ":80", ":80", ":81", ":8000-8999"];
/// How long a probe waits for its answers. A late answer doesn't fail the test, because the comparison is retried.
const ANSWER_TIME: Duration = Duration::from_millis(100);

on_old_and_new_docker!(predicted_reachability_matches_real_connections, 2);

/// The randomly generated settings of one test container, which is named `c0`, `c1` and so on.
#[derive(Debug)]
struct Spec {
    name: String,
    host: usize,
    networks: Vec<&'static str>,
    allow: Option<String>,
    published: Vec<String>,
    /// A rule that is added with `netdbctl` rather than a label, on the first overlay.
    stored: Option<String>,
}

/// A running container, or a host as a client of published ports.
struct Peer {
    name: String,
    host: usize,
    namespace: PathBuf,
    /// The address on each network.
    addresses: BTreeMap<String, IpAddr>,
}

async fn predicted_reachability_matches_real_connections(engines: Engines) {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let default = if few_or_many(0, 1) == 0 { 1 } else { now };
    let seed = env::var("NETDB_SEED").map_or(default, |it| it.parse().unwrap());
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    for name in OVERLAYS {
        engines.machines[0].docker(&[&CREATE[..], &["null", name]].concat()).await.unwrap();
        wait_network(&engines.machines[1], name, true).await;
    }
    for (machine, name) in engines.machines.iter().flat_map(|it| BRIDGES.map(|name| (it, name))) {
        machine.docker(&["network", "create", name]).await.unwrap();
    }
    // A new service with a gap would be refused, so let each name run once without labels.
    let idle = |number: u16| Spec {
        allow: None,
        networks: vec![OVERLAYS[0]],
        published: Vec::new(),
        ..Spec::random(&mut ChaCha8Rng::seed_from_u64(0), number)
    };
    let idle: Vec<_> = (0..CONTAINERS).map(idle).collect();
    try_join_all(idle.iter().map(|it| it.start(&engines.machines[it.host]))).await.unwrap();
    for it in &idle {
        let state = engines.cluster.nodes[it.host].state_dir().join("docker.json");
        let is_known = async || {
            ensure!(std::fs::read_to_string(&state)?.contains(&format!("\"{}\"", it.name)));
            Ok(())
        };
        until("the host remembers the service", is_known).await.unwrap();
        engines.machines[it.host].docker(&["rm", "--force", &it.name]).await.unwrap();
    }
    let (mut total, mut open, mut gaps) = (0, 0, 0);
    for round in 0..few_or_many(2, 25) {
        let stack: Vec<_> = (0..CONTAINERS).map(|number| Spec::random(&mut rng, number)).collect();
        let listed: Vec<_> = stack.iter().map(|it| format!("{it:?}")).collect();
        let context = format!("NETDB_SEED={seed}, round {round}:\n{}", listed.join("\n"));
        let counts = Box::pin(check_stack(&engines, &stack)).await.expect(&context);
        (total, open, gaps) = (total + counts[0], open + counts[1], gaps + counts[2]);
    }
    println!("{total} connections and {gaps} gaps match the model, which allows {open} of them");
    assert!(0 < open && open < total && gaps > 0, "the stacks of seed {seed} test nothing");
}

/// Starts the containers in `stack`, and compares their real connectivity with the policy model. Returns the numbers of
/// tested connections, of allowed connections, and of ways to bypass the rules.
async fn check_stack(engines: &Engines, stack: &[Spec]) -> Result<[usize; 3]> {
    let client = engines.cluster.nodes[0].client();
    for rules in stack.iter().filter_map(Spec::stored_rules) {
        client.add_rules(OVERLAYS[0], &rules).await?;
    }
    let mut peers =
        try_join_all(stack.iter().map(|it| it.start(&engines.machines[it.host]))).await?;
    peers.extend(engines.machines.iter().enumerate().map(|(host, machine)| Peer {
        name: format!("host {host}"),
        host,
        namespace: machine.host.namespace.clone(),
        addresses: BTreeMap::new(),
    }));
    let catalog = catalog(stack);
    let model: Vec<_> = stack.iter().map(|it| it.model(&catalog)).collect();
    let cases: Vec<_> = peers.iter().map(|it| cases(it, &peers, stack, &catalog)).collect();
    until("the connections match the model", async || {
        let mut wrong = Vec::new();
        for (peer, cases) in peers.iter().zip(&cases) {
            let open = probe(&peer.namespace, cases.keys().copied());
            let differing = cases.iter().filter(|(to, (is_open, _))| open.contains(to) != *is_open);
            wrong.extend(
                differing.map(|(to, expected)| format!("{} to {to}: {expected:?}", peer.name)),
            );
        }
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        Ok(())
    })
    .await?;

    let gaps = exposure::gaps(&model);
    for node in &engines.cluster.nodes {
        until("the host reports the gaps of the model", async || {
            let all = node.client().policies(None).await?.policies;
            let reported: BTreeSet<_> = all.iter().flat_map(|it| it.gaps.clone()).collect();
            let describe = |gap: &exposure::Gap| {
                let Spec { name, host, .. } = &stack[gap.container];
                format!("{name} on host {}: {}", engines.cluster.nodes[*host].name(), gap.text)
            };
            ensure!(
                reported == gaps.iter().map(describe).collect(),
                "{reported:#?}, not {gaps:#?}"
            );
            ensure!(all.iter().all(|it| it.gaps.is_empty() == (it.status == Policy::ENFORCED)));
            Ok(())
        })
        .await?;
    }

    for machine in &engines.machines {
        machine.shell("docker ps --all --quiet | xargs -r docker rm --force").await?;
    }
    for rules in stack.iter().filter_map(Spec::stored_rules) {
        client.remove_rules(OVERLAYS[0], &rules).await?;
    }
    let all = || cases.iter().flat_map(BTreeMap::values);
    Ok([all().count(), all().filter(|(is_open, _)| *is_open).count(), gaps.len()])
}

/// Lists every address at which `client` can try to reach a server, each with whether the policy model allows the
/// connection, and a description.
fn cases(
    client: &Peer,
    peers: &[Peer],
    stack: &[Spec],
    catalog: &Catalog,
) -> BTreeMap<SocketAddr, (bool, String)> {
    let (identity, mut all) =
        (Identity([Group::Name(client.name.clone())].into()), BTreeMap::new());
    for (server, spec) in peers.iter().zip(stack).filter(|(it, _)| it.name != client.name) {
        let is_near = client.host == server.host;
        for (name, port) in spec.networks.iter().flat_map(|name| PORTS.map(|port| (*name, port))) {
            let is_overlay = OVERLAYS.contains(&name);
            let Some(from) = client.addresses.get(name).filter(|_| is_overlay || is_near) else {
                continue;
            };
            let workload =
                Workload::new(spec.identity(), Some(&spec.labels()), network_id(name), catalog);
            let is_open = !is_overlay
                || workload.allows(Connection::Peer(&identity, *from), Some((Protocol::Tcp, port)));
            all.insert(
                (server.addresses[name], port).into(),
                (is_open, format!("{}:{port} on {name}", server.name)),
            );
        }
        let model = spec.model(catalog);
        for to in &model.published {
            // The server's host sees the own address of a local container, which none of the generated rules names.
            let connection = match (is_near, client.addresses.is_empty()) {
                (true, true) => Connection::Local,
                (true, false) => Connection::Published([172, 16, 0, 2].into()),
                (false, _) => Connection::Published(host_address(client.host)),
            };
            let is_open = !is_loopback(to)
                && model.workload().allows(connection, Some((Protocol::Tcp, to.to)));
            all.insert(
                (host_address(server.host), to.front.port).into(),
                (is_open, format!("{} by {to}", server.name)),
            );
        }
    }
    all
}

/// Connects to each server from `namespace`, and returns the servers that send a response. A successful connect is not
/// enough, because Docker's userland proxy accepts connections even if the container behind it doesn't.
fn probe(
    namespace: &Path,
    servers: impl Iterator<Item = SocketAddr> + Send,
) -> BTreeSet<SocketAddr> {
    let connect = |to: SocketAddr| {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_nonblocking(true).unwrap();
        drop(socket.connect(&to.into()));
        (to, socket)
    };
    let sockets: Vec<_> = inside(namespace, || servers.map(connect).collect()).unwrap();
    thread::sleep(ANSWER_TIME);
    let has_response = |socket: &Socket| {
        socket.peek(&mut [std::mem::MaybeUninit::uninit()]).is_ok_and(|len| len > 0)
    };
    sockets.into_iter().filter(|(_, socket)| has_response(socket)).map(|(to, _)| to).collect()
}

fn host_address(host: usize) -> IpAddr {
    format!("192.0.2.{}", host + 1).parse().unwrap()
}

fn network_id(name: &str) -> NetworkId {
    NetworkId([name.as_bytes()[0]; 16])
}

fn catalog(stack: &[Spec]) -> Catalog {
    let record = |name: &str| NetworkRecord {
        name: name.parse().unwrap(),
        driver: Driver::Overlay,
        subnets: Vec::new(),
        options: NetworkOptions::default(),
        created_us: 0,
    };
    let mut catalog = Catalog::new(OVERLAYS.map(|name| (network_id(name), record(name))), []);
    for (subject, rule) in stack.iter().filter_map(|it| Some((it.name.clone(), it.stored.clone()?)))
    {
        let (network, direction) = (network_id(OVERLAYS[0]), Direction::Ingress);
        catalog.handle_rule(StoredRule { network, subject, direction, rule }, true);
    }
    catalog
}

impl Spec {
    fn random(rng: &mut ChaCha8Rng, number: u16) -> Self {
        let rule = |rng: &mut ChaCha8Rng| {
            format!("{}{}", CLIENTS.choose(rng).unwrap(), RULE_PORTS.choose(rng).unwrap())
        };
        let mut networks = vec![OVERLAYS[0]];
        networks.extend(rng.random_bool(0.5).then_some(OVERLAYS[1]));
        networks.extend(rng.random_bool(0.4).then(|| *BRIDGES.choose(rng).unwrap()));
        let rules: Vec<_> = (0..rng.random_range(0..3)).map(|_| rule(rng)).collect();
        let label = if rules.is_empty() { "none".to_owned() } else { rules.join(",") };
        let published = PORTS.into_iter().filter_map(|port| {
            let address =
                [None, Some(""), Some(""), Some("127.0.0.1:")].choose(rng).unwrap().as_ref()?;
            Some(format!("{address}{}:{port}", 8000 + 100 * number + 2 * port))
        });
        Self {
            name: format!("c{number}"),
            host: usize::from(number % 2),
            published: published.collect(),
            networks,
            allow: rng.random_bool(0.7).then_some(label),
            stored: rng.random_bool(0.3).then(|| rule(rng)),
        }
    }

    fn stored_rules(&self) -> Option<ChangeRules> {
        let allow = vec![self.stored.clone()?];
        Some(ChangeRules { subject: self.name.clone(), allow, ..ChangeRules::default() })
    }

    fn labels(&self) -> PolicyLabels {
        PolicyLabels { allow: self.allow.clone(), ..PolicyLabels::default() }
    }

    fn identity(&self) -> Identity {
        Identity([Group::Name(self.name.clone())].into())
    }

    fn model(&self, catalog: &Catalog) -> Container {
        let (overlays, bridges): (Vec<&str>, _) =
            self.networks.iter().partition(|it| OVERLAYS.contains(it));
        let overlay = |name| {
            Overlay::new(
                (network_id(name), catalog),
                self.name.clone(),
                self.identity(),
                &self.labels(),
            )
        };
        let bridge = |name: &str| OtherNetwork {
            name: name.into(),
            exit: Some(Exit::Anywhere),
            is_projects: false,
        };
        Container {
            host: String::new(),
            overlays: overlays.into_iter().filter_map(overlay).collect(),
            other_networks: bridges.into_iter().map(bridge).collect(),
            published: self.published.iter().map(|it| it.parse().unwrap()).collect(),
        }
    }

    async fn start(&self, machine: &Machine) -> Result<Peer> {
        let Self { name, networks, .. } = self;
        let label = self.allow.iter().map(|it| format!("--label netnode.allow={it}"));
        let flags = label
            .chain(self.published.iter().map(|it| format!("-p {it}")))
            .collect::<Vec<_>>()
            .join(" ");
        let more = networks[1..].iter().map(|it| format!("docker network connect {it} {name} && "));
        let more: String = more.collect();
        let servers = "nc -ll -p 80 -e echo hello & exec nc -ll -p 81 -e echo hello";
        let create = format!(
            "docker create --name {name} --network {} {flags} {IMAGE} sh -c '{servers}'",
            networks[0]
        );
        machine.shell(&format!("{create} && {more}docker start {name}")).await?;
        let format =
            "{{range $name, $it := .NetworkSettings.Networks}}{{$name}}={{$it.IPAddress}} {{end}}";
        let listed = machine.docker(&["inspect", "--format", format, name]).await?;
        let addresses = listed.split_whitespace().filter_map(|it| it.split_once('='));
        let (init, pid) = (machine.host.init.unwrap(), machine.pid(name).await?);
        Ok(Peer {
            name: name.clone(),
            host: self.host,
            namespace: format!("/proc/{init}/root/proc/{pid}/ns/net").into(),
            addresses: addresses.map(|(name, at)| (name.to_owned(), at.parse().unwrap())).collect(),
        })
    }
}

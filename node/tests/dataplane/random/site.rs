//! Sets up the hosts and containers of a randomised test, and executes its steps.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use netnode_api::{
    client::Client,
    endpoints::{AttachEndpoint, Endpoint},
    services::{CreateService, PublishedPort},
};

use super::{
    intruder,
    laws::{self, Received},
    steps::{HOSTS, How, Member, Net, Step},
};
use crate::{
    daemon::{Daemon, members, until_known},
    hosts_off::until_alive,
    lab::{Lab, by_hand, inside},
    talk::{serve, serve_as},
};

/// The time within which all invariants must hold.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The test's own namespace, with the switch.
const SWITCH: &str = "/proc/thread-self/ns/net";

/// The test's services, as (name, host address on which the port is published, port).
pub(super) const SERVICES: [(&str, &str, u16); 4] = [
    ("red-at", "192.0.2.1", 8080),
    ("blue-at", "192.0.2.2", 8080),
    ("red-v4", "0.0.0.0", 8081),
    ("blue-v6", "::", 8081),
];

/// The first hosts run a netnode; the last one is a neighbour outside of the cluster.
pub(super) struct Site {
    /// Dropped before the lab, which then ends their tunnels.
    pub(super) daemons: Vec<Daemon>,
    pub(super) lab: Lab,
    /// Each member's namespace and received datagrams.
    pub(super) places: BTreeMap<Member, (PathBuf, Received)>,
    pub(super) cut_off: Option<usize>,
    told: Vec<String>,
}

/// A member's attachment to a network, as netnode reports it.
pub(super) struct Attached {
    pub(super) place: Member,
    pub(super) net: Net,
    pub(super) endpoint: Endpoint,
}

impl Attached {
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.endpoint.addresses.iter().map(|net| net.split_once('/').unwrap().0.parse().unwrap())
    }

    pub(super) fn serves(&self, service: &str) -> bool {
        self.endpoint.backend.as_ref().is_some_and(|backend| backend.service == service)
    }
}

/// A request to a netnode.
enum Request {
    Join(Box<AttachEndpoint>),
    Leave(Net, String),
}

impl Request {
    fn send(&self, socket: &Path) -> Result<(), String> {
        let client = Client::new(socket);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let done = runtime.block_on(async {
            match self {
                Self::Join(wanted) => client.attach_endpoint(wanted).await.map(drop),
                Self::Leave(net, name) => client.detach_endpoint(net.name(), name).await.map(drop),
            }
        });
        done.map_err(|error| error.to_string())
    }

    fn describe(&self) -> String {
        match self {
            Self::Join(wanted) => {
                let AttachEndpoint { name, network, service, published, gw_priority, .. } =
                    wanted.as_ref();
                format!("{name} joins {network}, {service:?} {published:?} priority {gw_priority}")
            }
            Self::Leave(net, name) => format!("{name} leaves {}", net.name()),
        }
    }
}

impl Site {
    /// Prints a message and returns `None` if namespaces are unavailable.
    pub(super) fn new(test: &str) -> Option<Self> {
        let lab = Lab::new(test, u8::try_from(HOSTS + 1).unwrap())?;
        serve(&lab.hosts[HOSTS].namespace, "[::]:80");
        let daemons = members(&lab, HOSTS);
        let mut places = BTreeMap::new();
        for place in Member::all() {
            let namespace = if place.is_host() {
                let namespace = lab.hosts[place.0].namespace.clone();
                // Enable forwarding, as Docker does on every host.
                by_hand(&namespace, "sysctl -q -w net.ipv4.ip_forward=1");
                let [_, second] = intruder::host_addresses(place.0);
                by_hand(&namespace, &format!("ip address add {second}/24 dev eth0"));
                namespace
            } else {
                let sandbox = lab.namespace(&place.name());
                serve_as(&sandbox, "[::]:80", &place.name());
                sandbox
            };
            let received = Received::at(&namespace);
            places.insert(place, (namespace, received));
        }
        for net in Net::ALL {
            if net == Net::Side {
                for daemon in &daemons {
                    daemon.create("bridge", net.name(), false);
                }
            } else {
                daemons[0].create("overlay", net.name(), net == Net::Inner);
                until_known(&daemons, net.name());
            }
        }
        let mut site = Self { lab, daemons, places, cut_off: None, told: Vec::new() };
        for (name, ..) in SERVICES {
            site.toggle_service(name);
        }
        Some(site)
    }

    pub(super) fn log(&mut self, what: impl Into<String>) {
        self.told.push(what.into());
    }

    pub(super) fn at(&self, place: Member) -> &Path {
        &self.places[&place].0
    }

    /// Whether two hosts can reach each other.
    pub(super) fn are_joined(&self, one: usize, other: usize) -> bool {
        one == other || ![one, other].iter().any(|host| self.cut_off == Some(*host))
    }

    /// All attachments, except netnode's internal endpoints.
    pub(super) fn attached(&self) -> Vec<Attached> {
        let all = self.daemons.iter().flat_map(|d| d.ask(d.client.endpoints()).unwrap());
        let of = |endpoint: Endpoint| {
            let place = Member::all().find(|place| place.name() == endpoint.name)?;
            let name = endpoint.network_name.as_deref();
            let net = Net::ALL.into_iter().find(|net| name == Some(net.name()))?;
            Some(Attached { place, net, endpoint })
        };
        all.filter_map(of).collect()
    }

    pub(super) fn take(&mut self, step: &Step) {
        self.log(format!("{step:?}"));
        match step {
            Step::Toggle(place, net, how) => {
                let requests = self.requests(*place, &[(*net, *how)]);
                self.send(*place, &requests, 0);
            }
            Step::MoveTo(place, all, pause_ms) => {
                let on = self.attached().into_iter().filter(|there| there.place == *place);
                let on: Vec<Net> = on.map(|there| there.net).collect();
                let mut wanted = all.clone();
                // Unchanged attachments need no request.
                wanted.retain(|(net, _)| !on.contains(net));
                let left = on.into_iter().filter(|net| all.iter().all(|(stays, _)| stays != net));
                wanted.extend(left.map(|net| (net, How::default())));
                let requests = self.requests(*place, &wanted);
                self.send(*place, &requests, *pause_ms);
            }
            Step::KillDuring(place, net, how, after_ms) => {
                let [request] = &self.requests(*place, &[(*net, *how)])[..] else { return };
                let daemon = &mut self.daemons[place.host()];
                let socket = daemon.socket();
                let ended = thread::scope(|scope| {
                    let sent = scope.spawn(|| request.send(&socket));
                    thread::sleep(Duration::from_millis(*after_ms));
                    daemon.kill();
                    sent.join().unwrap()
                });
                daemon.start();
                self.log(format!("  {}: {ended:?}", request.describe()));
            }
            Step::Restart(host) => {
                self.daemons[*host].stop();
                self.daemons[*host].start();
            }
            Step::CutOff(host) => {
                by_hand(Path::new(SWITCH), &format!("ip link set dev host{} nomaster", host + 1));
                self.cut_off = Some(*host);
            }
            Step::Join(host) => {
                let joined = format!("ip link set dev host{} master switch", host + 1);
                by_hand(Path::new(SWITCH), &joined);
                self.cut_off = None;
                // Requests that need the other side of the partition fail until gossip has reconnected.
                for daemon in &self.daemons {
                    until_alive(daemon, HOSTS);
                }
            }
            Step::Service(name) => self.toggle_service(name),
        }
    }

    /// The requests that attach a member to exactly these networks.
    fn requests(&self, place: Member, all: &[(Net, How)]) -> Vec<Request> {
        let attached: Vec<Attached> =
            self.attached().into_iter().filter(|there| there.place == place).collect();
        let port = place.port();
        let mut has_port = attached.iter().any(|there| there.endpoint.published.contains(&port));
        let mut requests = Vec::new();
        for (net, how) in all {
            if attached.iter().any(|there| there.net == *net) {
                requests.push(Request::Leave(*net, place.name()));
                continue;
            }
            let publishes = how.publishes && !std::mem::replace(&mut has_port, true);
            let netns = if place.is_host() { "host" } else { self.at(place).to_str().unwrap() };
            requests.push(Request::Join(Box::new(AttachEndpoint {
                network: net.name().to_owned(),
                name: place.name(),
                netns: netns.to_owned(),
                service: how.service.map(str::to_owned),
                published: publishes.then(|| port.clone()).into_iter().collect(),
                gw_priority: how.gw_priority,
                ..AttachEndpoint::default()
            })));
        }
        requests
    }

    /// Sends requests to the member's netnode concurrently.
    fn send(&mut self, place: Member, requests: &[Request], pause_ms: u64) {
        let socket = self.daemons[place.host()].socket();
        let ended: Vec<Result<(), String>> = thread::scope(|scope| {
            let sent = requests.iter().map(|request| {
                let sent = scope.spawn(|| request.send(&socket));
                thread::sleep(Duration::from_millis(pause_ms));
                sent
            });
            let sent: Vec<_> = sent.collect();
            sent.into_iter().map(|sent| sent.join().unwrap()).collect()
        });
        for (request, ended) in requests.iter().zip(ended) {
            self.log(format!("  {}: {ended:?}", request.describe()));
            // Requests may fail during a partition, because the isolated host's addresses and unreplicated rows are
            // unavailable.
            let may_fail = self.cut_off.is_some();
            assert!(ended.is_ok() || may_fail, "a request was refused:\n{}", self.told.join("\n"));
        }
    }

    fn toggle_service(&mut self, name: &str) {
        let (_, bind, published) = SERVICES.into_iter().find(|(of, ..)| *of == name).unwrap();
        let daemon = &self.daemons[usize::from(self.cut_off == Some(0))];
        let network = Net::ALL.into_iter().find(|net| net.services().contains(&name)).unwrap();
        let ended = if daemon.ask(daemon.client.service(name)).is_ok() {
            daemon.ask(daemon.client.remove_service(name)).map(drop)
        } else {
            let port = PublishedPort {
                protocol: "tcp".into(),
                published,
                target: 80,
                mode: "ingress".into(),
                bind: Some(bind.into()),
                count: None,
            };
            let (name, network) = (name.to_owned(), network.name().to_owned());
            let wanted = CreateService { name, network, ports: vec![port], ..Default::default() };
            daemon.ask(daemon.client.create_service(&wanted)).map(drop)
        };
        self.log(format!("  service {name}: {ended:?}"));
        let may_fail = self.cut_off.is_some();
        assert!(ended.is_ok() || may_fail, "a request was refused:\n{}", self.told.join("\n"));
    }

    pub(super) fn assert_attacks_fail(&self) {
        let succeeded = intruder::attack(self).join("\n");
        assert!(succeeded.is_empty(), "BROKEN:\n{succeeded}\nafter\n{}", self.told.join("\n"));
    }

    /// Waits until every invariant holds.
    pub(super) fn until_lawful(&self) {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        loop {
            let broken = laws::broken(self);
            if broken.is_empty() {
                return;
            }
            let steps = self.told.join("\n");
            assert!(Instant::now() < deadline, "BROKEN:\n{}\nafter\n{steps}", broken.join("\n"));
        }
    }

    /// The host outside of the cluster.
    pub(super) fn outside(&self) -> &Path {
        &self.lab.hosts[HOSTS].namespace
    }
}

/// Runs code in several namespaces, all at once.
pub(super) fn in_each<T: Send>(all: Vec<(PathBuf, impl FnOnce() -> T + Send)>) -> Vec<T> {
    thread::scope(|scope| {
        let all: Vec<_> =
            all.into_iter().map(|(at, work)| scope.spawn(move || inside(&at, work))).collect();
        all.into_iter().map(|one| one.join().unwrap()).collect()
    })
}

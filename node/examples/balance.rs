//! Benchmarks load balancing in one sandbox, with ten backends per service: loading all services, changing a
//! backend, connecting, and kernel memory. Prints JSON. Needs root, and creates its own namespaces. `cargo
//! xtask bench services` runs it.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a measurement that can't do what it needs has failed"
)]

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use netdb_tests::namespaces::{Namespaces, by_hand, inside, set_apart};
use netnode::dataplane::reconcile::{Comparer, Report};
use netnode_kernel::Linux;
use netnode_plan::{
    cow_map::CowMap,
    host::{
        desired::Desired,
        firewall::{Firewall, SandboxFirewall},
        lb::{Balance, Spread},
        links::Netns,
    },
    records::NetworkId,
};

/// The numbers of services to measure.
const COUNTS: [u16; 3] = [100, 1_000, 10_000];
/// How many times all services are loaded, each time into a new sandbox.
const LOADS: u32 = 5;
/// How many times a backend is removed and added again.
const CHANGES: u16 = 100;
/// The number of connections to measure, alternating between a virtual address and its backend.
const CONNECTIONS: u32 = 1_000;

fn main() {
    set_apart().unwrap();
    let namespaces = Namespaces::new().unwrap();
    let mut told = BTreeMap::new();
    for count in COUNTS {
        let (mut load, mut memory) = (Vec::new(), Vec::new());
        let (mut own, mut kernels) = (0, 0);
        let mut last = None;
        for nth in 0..LOADS {
            let sandbox = namespaces.make(&format!("s{count}-{nth}")).unwrap();
            let mut rules = Rules::new(&sandbox, many(count));
            let (before, cpu_before) = (slab(), cpu_time());
            load.push(rules.time(Comparer::compare));
            own += cpu_time()[0] - cpu_before[0];
            kernels += cpu_time()[1] - cpu_before[1];
            memory.push(slab().saturating_sub(before));
            last = Some((sandbox, rules));
        }
        let (sandbox, mut rules) = last.unwrap();
        let mut change = Vec::new();
        for nth in 0..CHANGES {
            let [high, low] = (count - 1 - nth % 50).to_be_bytes();
            for backends in [9, 10] {
                rules.serve([10, 1, high, low].into(), backends);
                change.push(rules.time(Comparer::follow));
            }
        }
        rules.lead_here();
        let connections = connections(&sandbox);
        memory.sort_unstable();
        let of = serde_json::json!({
            "load_us": load, "load_ticks": [own, kernels], "change_us": change, "memory_bytes": memory[memory.len() / 2],
            "direct_us": connections[0], "balanced_us": connections[1],
        });
        told.insert(count.to_string(), of);
    }
    serde_json::to_writer(io::stdout(), &told).unwrap();
}

/// A sandbox and its desired state.
struct Rules {
    kernel: Linux,
    comparer: Comparer,
    place: Netns,
    balance: Balance,
}

impl Rules {
    fn new(sandbox: &Path, balance: Balance) -> Self {
        let own = File::open("/proc/thread-self/ns/net").unwrap();
        let kernel = Linux::within(own, "/nonexistent".into()).unwrap();
        let place = Netns::Sandbox(sandbox.to_str().unwrap().to_owned());
        Self { kernel, comparer: Comparer::default(), place, balance }
    }

    /// The time to reconcile the kernel, in microseconds.
    fn time<E: std::fmt::Debug>(
        &mut self,
        bring: impl Fn(&mut Comparer, &mut Linux, &Arc<Desired>) -> Result<Report, E>,
    ) -> f64 {
        let balances = [(NetworkId([1; 16]), self.balance.clone())].into();
        let firewall =
            Firewall::Sandbox(SandboxFirewall { balances, ..SandboxFirewall::default() });
        let desired = Arc::new(Desired {
            links: [(self.place.clone(), CowMap::new())].into(),
            firewalls: [(self.place.clone(), firewall)].into(),
            ..Desired::default()
        });
        let began = Instant::now();
        let report = bring(&mut self.comparer, &mut self.kernel, &desired).unwrap();
        let took = began.elapsed();
        // Keep only the failures for the assertion message, because the full report may list thousands of elements.
        let failed: Vec<String> = report.failures.iter().map(ToString::to_string).collect();
        assert!(report.is_settled(), "{failed:?}");
        micros(took)
    }

    fn serve(&mut self, vip: IpAddr, backends: u8) {
        let before = self.balance.get(vip).unwrap().clone();
        let spread = Spread::new(before.slots(), &weights(vip, backends), BTreeMap::new());
        self.balance.put(vip, Some(spread));
    }

    /// Makes the sandbox's own address the only backend of the first service.
    fn lead_here(&mut self) {
        let weights = [(BACKEND, 1)].into();
        self.balance.put(VIP, Some(Spread::new(&[], &weights, BTreeMap::new())));
        self.time(Comparer::follow);
    }
}

/// The first service's virtual address, and the sandbox's own address, which serves as its backend.
const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 0));
const BACKEND: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 2, 0, 1));

fn many(services: u16) -> Balance {
    let mut balance = Balance::default();
    for number in 0..services {
        let [high, low] = number.to_be_bytes();
        let vip = [10, 1, high, low].into();
        // Vary the backend count of the first services from 1 to 10, so that every size of backend table occurs, as it
        // does in a cluster with many services.
        let backends = if high == 0 { low.clamp(1, 10) } else { 10 };
        balance.put(vip, Some(Spread::new(&[], &weights(vip, backends), BTreeMap::new())));
    }
    balance
}

fn weights(vip: IpAddr, backends: u8) -> BTreeMap<IpAddr, u16> {
    let IpAddr::V4(vip) = vip else { return BTreeMap::new() };
    let [.., high, low] = vip.octets();
    (1..=backends).map(|nth| ([10, 128 + nth, high, low].into(), 1)).collect()
}

/// Measures connection setup, directly to the backend and through the virtual address.
fn connections(sandbox: &Path) -> [Vec<f64>; 2] {
    for words in [
        "ip link set lo up",
        "ip address add 10.2.0.1/32 dev lo",
        "ip route add 10.1.0.0/16 dev lo",
    ] {
        by_hand(sandbox, words).unwrap();
    }
    inside(sandbox, || {
        let listener = TcpListener::bind((BACKEND, 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..CONNECTIONS {
            for (of, to) in times.iter_mut().zip([BACKEND, VIP]) {
                let began = Instant::now();
                let stream = TcpStream::connect(SocketAddr::new(to, port)).unwrap();
                of.push(micros(began.elapsed()));
                drop((stream, listener.accept().unwrap()));
            }
        }
        times
    })
    .unwrap()
}

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// Clock ticks that this process has spent outside the kernel and in it (`proc_pid_stat(5)`, `utime` and `stime`).
fn cpu_time() -> [u32; 2] {
    let text = fs::read_to_string("/proc/self/stat").unwrap();
    let (_, fields) = text.rsplit_once(") ").unwrap();
    let fields: Vec<&str> = fields.split(' ').collect();
    [11, 12].map(|place: usize| fields[place].parse().unwrap())
}

/// The kernel's slab memory, in bytes.
fn slab() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap();
    let line = text.lines().find(|line| line.starts_with("Slab:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() * 1024
}

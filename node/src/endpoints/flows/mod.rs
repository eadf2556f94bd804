//! Measures traffic rates between endpoints and services on this host's networks. Kernel counters are
//! installed only while a client keeps requesting the rates. Also reads the permanent counters of network policies.

mod published;

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io::{self, ErrorKind::NotFound},
    net::IpAddr,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use netnode_api::{doctor::Cause, traffic::Flow};
use netnode_kernel::{FlowCount, FlowCounter, FlowCounters, Sandboxes};
use netnode_plan::{
    host::{links::Netns, planner::Local},
    records::{Direction, EndpointId, NetworkId},
    tables::Rows,
};
use netnode_runtime::{state_dir::StateEntry, tasks::spawn_blocking};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::published::PublishedCounters;
use crate::{
    dataplane::planning::PlanningClient,
    networks::Networks,
    runtime::{fallbacks::Fallback, tasks},
};

const READ_DENIED: Fallback =
    Fallback::note(Cause::Kernel, "read the counters of denied packets", "they are shown as 0");

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Sampling stops this long after the last request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of flows to report. The busiest flows are kept.
const MAX_FLOWS: usize = 200;
/// The label for addresses that belong to no endpoint of the network.
const EXTERNAL_LABEL: &str = "elsewhere";

type Counts = BTreeMap<(IpAddr, IpAddr), FlowCount>;
type Rates = Result<Vec<Flow>, String>;

/// The connection attempts to and from an endpoint that network policies have denied.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Denied {
    ingress: u64,
    pub(crate) egress: u64,
}

impl Denied {
    pub(crate) fn of(self, direction: Direction) -> u64 {
        match direction {
            Direction::Ingress => self.ingress,
            Direction::Egress => self.egress,
        }
    }
}

/// The state of a running sampler.
#[derive(Debug)]
struct Sampling {
    last_request: Instant,
    rates: Rates,
}

/// Each network's counter and its previous reading.
type Counters = BTreeMap<NetworkId, (FlowCounter, Counts)>;

/// Samples the traffic counters on demand, and caches the latest rates.
#[derive(Debug)]
pub(crate) struct Flows {
    networks: Networks,
    planning: PlanningClient,
    state_dir: PathBuf,
    sandboxes: Sandboxes,
    state: Mutex<Option<Sampling>>,
}

impl Flows {
    pub(super) fn new(
        networks: &Networks,
        planning: &PlanningClient,
        state_dir: PathBuf,
        sandboxes: Sandboxes,
    ) -> Arc<Self> {
        Arc::new(Self {
            networks: networks.clone(),
            planning: planning.clone(),
            state_dir,
            sandboxes,
            state: Mutex::default(),
        })
    }

    /// Returns the current sending rates of local endpoints, or the reason why the kernel cannot count. The
    /// first call starts sampling and returns an empty list.
    pub(crate) fn rates(self: &Arc<Self>) -> Rates {
        let last_request = Instant::now();
        let (rates, is_new) = self.with_state(|state| {
            let is_new = state.is_none();
            let state = state.get_or_insert(Sampling { last_request, rates: Ok(Vec::new()) });
            state.last_request = last_request;
            (state.rates.clone(), is_new)
        });
        if is_new {
            tasks::stateless("the traffic sampler", self, Self::sample);
        }
        rates
    }

    /// Reads the counts of the local endpoints that have rules.
    pub(crate) async fn denied(self: &Arc<Self>) -> BTreeMap<EndpointId, Denied> {
        let flows = Arc::clone(self);
        spawn_blocking(move || flows.read_denied()).await.ok().flatten().unwrap_or_default()
    }

    /// Opens the networks' namespaces. Blocks the thread.
    pub(super) fn kernel(&self) -> io::Result<FlowCounters> {
        FlowCounters::new(&self.state_dir.join(StateEntry::Namespaces), self.sandboxes.clone())
    }

    fn read_denied(&self) -> Option<BTreeMap<EndpointId, Denied>> {
        let (locals, catalog) = (self.planning.locals(), self.networks.catalog());
        let kernel = self.kernel().ok()?;
        let mut namespaces = BTreeMap::new();
        let mut count = |netns, chain: String| {
            let chains = namespaces.entry(netns).or_insert_with_key(|it| match kernel.denied(it) {
                // Treat a missing namespace as having no counts. A network's namespace is created only when its first
                // endpoint is set up.
                Err(error) if error.kind() == NotFound => BTreeMap::new(),
                counts => READ_DENIED.check(counts).unwrap_or_default(),
            });
            chains.get(&chain).copied().unwrap_or(0)
        };
        let mut all = BTreeMap::new();
        for (id, local) in locals.iter() {
            let (workload, mut denied) = (local.workload(&catalog), Denied::default());
            if workload.ingress.is_some() {
                denied.ingress = count(Netns::Network(local.network), format!("denied-{id}"))
                    + count(Netns::Host, format!("denied-published-{id}"));
            }
            if workload.egress.is_some() {
                denied.egress = count(Netns::Host, format!("denied-{id}"));
            }
            all.insert(*id, denied);
        }
        Some(all)
    }

    async fn sample(self: Arc<Self>) {
        let (mut counters, mut before) = (Counters::new(), Instant::now());
        let mut published = PublishedCounters::default();
        let is_wanted = || {
            self.with_state(|state| {
                state.take_if(|state| state.last_request.elapsed() > IDLE_TIMEOUT);
                state.is_some()
            })
        };
        while is_wanted() {
            let (flows, networks) = (Arc::clone(&self), self.attached_networks());
            let elapsed = before.elapsed();
            before = Instant::now();
            let counted = spawn_blocking(move || {
                let mut counted = read_counters(&flows, &networks, &mut counters);
                if let Ok(counted) = &mut counted {
                    let services = flows.networks.tables().services.borrow().clone();
                    published.read(&flows.planning.locals(), &services, &flows.sandboxes, counted);
                }
                (counted, (counters, published))
            });
            let Ok((counted, kept)) = counted.await else {
                // Stop sampling by clearing the state. The next request for traffic rates starts sampling again.
                return self.with_state(|state| *state = None);
            };
            (counters, published) = kept;
            let rates = match counted {
                Ok(counted) => Ok(self.summarise(counted, elapsed).await),
                Err(error) => {
                    Err(format!("the kernel's traffic counters are unavailable: {error}"))
                }
            };
            self.with_state(|state| {
                if let Some(state) = state {
                    state.rates = rates;
                }
            });
            sleep(SAMPLE_INTERVAL).await;
        }
    }

    fn attached_networks(&self) -> Vec<NetworkId> {
        let snapshot = self.planning.snapshot();
        let mut networks: Vec<NetworkId> =
            snapshot.locals.values().flat_map(Local::networks).collect();
        networks.sort_unstable();
        networks.dedup();
        // The routing mesh only relays the traffic of published ports, which is counted in the containers.
        networks.retain(|it| !self.networks.is_ingress(*it));
        networks
    }

    /// Sums the counts by service or endpoint name, and returns the busiest flows as rates.
    async fn summarise(
        &self,
        counted: BTreeMap<NetworkId, Counts>,
        elapsed: Duration,
    ) -> Vec<Flow> {
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).max(1);
        let mut flows = Vec::new();
        for (network, counts) in counted {
            let names = self.names_on(network).await;
            let name = |address| names.get(address).map_or(EXTERNAL_LABEL, |name| name);
            let mut sums: BTreeMap<(&str, &str), FlowCount> = BTreeMap::new();
            for ((from, to), count) in &counts {
                let sum = sums.entry((name(from), name(to))).or_default();
                sum.bytes += count.bytes;
                sum.opened += count.opened;
            }
            let network_name =
                self.networks.catalog().get(network).map(|it| it.record.name.to_string());
            let network_name = network_name.unwrap_or_else(|| network.to_string());
            let busy = sums.into_iter().filter(|(_, sum)| sum.bytes > 0);
            flows.extend(busy.map(|((from, to), sum)| Flow {
                network: network_name.clone(),
                from: from.to_owned(),
                to: to.to_owned(),
                bytes_per_s: sum.bytes.saturating_mul(1000) / millis,
                opened_per_1000_s: sum.opened.saturating_mul(1_000_000) / millis,
            }));
        }
        flows.sort_by_key(|flow| std::cmp::Reverse(flow.bytes_per_s));
        flows.truncate(MAX_FLOWS);
        flows
    }

    /// Maps each address on a network to its endpoint's service, or else to the endpoint's name.
    async fn names_on(&self, network: NetworkId) -> BTreeMap<IpAddr, String> {
        // If the rows are unavailable, remote addresses are labelled `EXTERNAL_LABEL`.
        let rows = self.networks.tables().latest().await.unwrap_or_default();
        let records = rows.of(network).into_iter().flat_map(Rows::records);
        let of_rows = records.flat_map(|(_, record)| {
            let service = record.backend.as_ref().map(|backend| &backend.service);
            let name = service.unwrap_or(&record.name);
            record.addresses.iter().map(move |address| (address.addr(), name.to_string()))
        });
        let mut names: BTreeMap<IpAddr, String> = of_rows.collect();
        // Add the local endpoints separately, because endpoints on host-local networks are not in the replicated
        // tables.
        for local in self.planning.locals().values().filter(|local| local.network == network) {
            let service = local.backend.as_ref().map(|backend| &backend.service);
            let name = service.unwrap_or(&local.name);
            for address in &local.addresses {
                names.entry(address.addr()).or_insert_with(|| name.to_string());
            }
        }
        names
    }

    fn with_state<T>(&self, act: impl FnOnce(&mut Option<Sampling>) -> T) -> T {
        act(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns the traffic on each network since the previous reading.
fn read_counters(
    flows: &Flows,
    networks: &[NetworkId],
    counters: &mut Counters,
) -> io::Result<BTreeMap<NetworkId, Counts>> {
    let sockets =
        FlowCounters::new(&flows.state_dir.join(StateEntry::Namespaces), flows.sandboxes.clone())?;
    counters.retain(|network, (counter, _)| {
        networks.contains(network) && sockets.is_of(counter, *network)
    });
    let mut sent = BTreeMap::new();
    for network in networks {
        let (counter, before) = match counters.entry(*network) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(new) => match sockets.start(*network) {
                Ok(counter) => new.insert((counter, Counts::new())),
                // A macvlan network has no bridge, and the bridge of a new network may not exist yet.
                Err(error) if error.kind() == NotFound => continue,
                Err(error) => return Err(error),
            },
        };
        sent.insert(*network, read_increase(counter, before)?);
    }
    Ok(sent)
}

/// Returns the traffic since the reading `before`, and replaces that reading.
fn read_increase(counter: &mut FlowCounter, before: &mut Counts) -> io::Result<Counts> {
    let now = counter.read()?;
    let since = now.iter().map(|(pair, count)| {
        // The counter of an address pair restarts from zero if its entry has expired.
        let earlier = before.get(pair).filter(|earlier| earlier.bytes <= count.bytes);
        let earlier = earlier.copied().unwrap_or_default();
        let (bytes, opened) =
            (count.bytes - earlier.bytes, count.opened.saturating_sub(earlier.opened));
        (*pair, FlowCount { bytes, opened })
    });
    let since = since.collect();
    *before = now;
    Ok(since)
}

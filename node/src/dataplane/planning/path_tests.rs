//! Passes the planned overlay paths to the path test driver, and turns its faults into warnings for
//! endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use netdb::{NetDb, NodeId, ServeError};
use netnode_kernel::{PathSockets, Sandboxes};
use netnode_plan::{
    host::{
        firewall::Opening,
        links::Netns,
        paths::{Advice, Cause, Path},
        planner::{Host, Planner},
    },
    records::{EndpointId, NetworkId},
    tables::Rows,
};
use tokio::sync::watch;

use crate::{
    cluster::members::host_list,
    dataplane::paths::{self, Fault, Faults, PathTestClient, TestTargets},
    runtime::state_dir::StateEntry,
    settings::Settings,
};

/// A summary of the faults on overlay paths to other hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathFaults {
    /// For each affected endpoint, warnings about faulty paths with suggested fixes.
    pub(crate) degraded: BTreeMap<EndpointId, Vec<String>>,
    /// Hosts with which traffic fails in at least one direction.
    pub(crate) cut_off: BTreeSet<NodeId>,
    /// Hosts to which the path has any fault.
    pub(crate) faulty: BTreeSet<NodeId>,
    /// The paths that work, but lose some packets.
    pub(crate) lossy: BTreeSet<Path>,
    /// Descriptions of the faults, with suggested fixes.
    pub(crate) advice: Vec<Advice>,
    /// The advice for each individual path.
    pub(crate) by_path: BTreeMap<Path, Vec<Advice>>,
    /// The inbound traffic that this host must allow for unencrypted and for encrypted overlays, in that
    /// order.
    pub(crate) openings: [Vec<Opening>; 2],
    /// The number of affected hosts for each cause.
    pub(crate) counts: BTreeMap<Cause, usize>,
}

/// The channels to and from the path test driver.
pub(super) struct PathTests {
    desired: watch::Sender<TestTargets>,
    pub(super) faults: watch::Receiver<Arc<Faults>>,
}

impl PathTests {
    pub(super) async fn start(
        db: &NetDb,
        settings: &Settings,
        sandboxes: &Sandboxes,
    ) -> Result<(Self, PathTestClient), ServeError> {
        // The error is ignored, because endpoints already report a lack of kernel access.
        let sockets =
            PathSockets::new(&settings.state_dir.join(StateEntry::Namespaces), sandboxes.clone())
                .ok();
        let (desired, wanted) = watch::channel(TestTargets::default());
        let period = settings.timings().path_test_period;
        let (faults, client) = paths::start(db, sockets, wanted, period).await?;
        Ok((Self { desired, faults }, client))
    }

    /// Tells the path test driver which overlay paths to test. New paths are added only if `settled` is true, meaning
    /// that the kernel matches the plan.
    ///
    /// Skips encrypted paths to the addresses in `missing_keys`. Also skips hosts whose netnode daemon is not running,
    /// because they can't take part in a test.
    pub(super) fn test(&self, planner: &Planner, settled: bool, missing_keys: &BTreeSet<IpAddr>) {
        let plan = planner.latest();
        let networks = plan.desired.links.keys().filter_map(|place| match place {
            Netns::Network(network) => Some(*network),
            _ => None,
        });
        let host = planner.host();
        let mut desired = TestTargets {
            paths_to_test: Arc::clone(&plan.path_params),
            has_pending_paths: false,
            networks: networks.collect(),
            openings: [openings(host, false), openings(host, true)],
            source: Some(host.tunnels.local),
        };
        let revived: BTreeSet<_> = planner.tables().revived().map(|(_, node)| node).collect();
        // While the paths are shared with the plan, comparing them takes constant time.
        if !revived.is_empty() || !missing_keys.is_empty() {
            Arc::make_mut(&mut desired.paths_to_test).retain(|path, params| {
                let has_keys = !path.encrypted || !missing_keys.contains(&params.tunnel);
                has_keys && !revived.contains(&path.node)
            });
        }
        self.desired.send_if_modified(|current| {
            let mut is_new = *current != desired;
            if is_new && !settled {
                desired.defer_additions(current);
                is_new = *current != desired;
            }
            *current = desired;
            is_new
        });
    }

    /// Summarises the current faults for the snapshot.
    pub(super) fn summary(&self, planner: &Planner) -> PathFaults {
        // Clone the faults and release the watch channel's read lock at once. Borrowing it again while it is held would
        // deadlock if a writer started to wait in between.
        let (faults, host) = (Arc::clone(&self.faults.borrow()), planner.host());
        let of_path =
            |(path, fault): (&Path, &Fault)| (*path, advice(host, [(*path, fault)].into_iter()));
        let lossy = faults.iter().filter(|(_, fault)| fault.loss_percent.is_some());
        PathFaults {
            degraded: degraded(planner, &faults),
            cut_off: cut_off(&faults),
            faulty: faults.keys().map(|path| path.node).collect(),
            lossy: lossy.map(|(path, _)| *path).collect(),
            advice: advice(host, faults.iter().map(|(path, fault)| (*path, fault))),
            by_path: faults.iter().map(of_path).collect(),
            openings: [false, true].map(|encrypted| openings(host, encrypted)),
            counts: counts(&faults),
        }
    }

    /// The hosts with which traffic fails in at least one direction.
    pub(super) fn cut_off(&self) -> BTreeSet<NodeId> {
        cut_off(&self.faults.borrow())
    }
}

fn cut_off(faults: &Faults) -> BTreeSet<NodeId> {
    let faults = faults.iter().filter(|(_, fault)| fault.found.troubles.cuts_off());
    faults.map(|(path, _)| path.node).collect()
}

fn counts(faults: &Faults) -> BTreeMap<Cause, usize> {
    let mut counts = BTreeMap::new();
    for fault in faults.values() {
        let advice = describe(fault, "", &[]);
        for cause in advice.iter().map(|advice| advice.cause).collect::<BTreeSet<_>>() {
            *counts.entry(cause).or_default() += 1;
        }
    }
    counts
}

fn degraded(planner: &Planner, faults: &Faults) -> BTreeMap<EndpointId, Vec<String>> {
    if faults.is_empty() {
        return BTreeMap::new();
    }
    let mut of_networks: BTreeMap<NetworkId, Vec<String>> = BTreeMap::new();
    let locals = planner.locals();
    let of = |network| network_warnings(planner, network, faults);
    let current = locals.iter().filter_map(|(id, local)| {
        let current = of_networks.entry(local.network).or_insert_with(|| of(local.network));
        (!current.is_empty()).then(|| (*id, current.clone()))
    });
    current.collect()
}

fn network_warnings(planner: &Planner, network: NetworkId, faults: &Faults) -> Vec<String> {
    let Some(listed) = planner.catalog().get(network) else { return Vec::new() };
    let encrypted = listed.record.options.encrypted;
    let peers = planner.tables().of(network).map_or_default(Rows::peers);
    let is_on = |node| peers.iter().any(|peer| peer.owner == node);
    let of_network = faults.iter().filter(|(p, _)| p.encrypted == encrypted && is_on(p.node));
    let advice = advice(planner.host(), of_network.map(|(path, fault)| (*path, fault)));
    advice.iter().map(Advice::to_string).collect()
}

/// Describes faults and their fixes, grouping hosts that have the same fault.
fn advice<'a>(host: &Host, faults: impl Iterator<Item = (Path, &'a Fault)>) -> Vec<Advice> {
    let mut groups: Vec<(bool, &Fault, Vec<NodeId>)> = Vec::new();
    let description = |encrypted, fault: &Fault| describe(fault, "", &openings(host, encrypted));
    for (Path { node, encrypted }, fault) in faults {
        let own = description(encrypted, fault);
        match groups.iter_mut().find(|(e, f, _)| *e == encrypted && description(*e, f) == own) {
            Some((_, _, nodes)) => nodes.push(node),
            None => groups.push((encrypted, fault, vec![node])),
        }
    }
    let current = groups.into_iter().flat_map(|(encrypted, fault, nodes)| {
        describe(fault, &host_names(host, &nodes), &openings(host, encrypted))
    });
    current.collect()
}

fn describe(
    Fault { found, here, loss_percent }: &Fault,
    hosts: &str,
    by: &[Opening],
) -> Vec<Advice> {
    let Some(percent) = loss_percent else {
        return found.troubles.advice(hosts, by, here, &found.there);
    };
    let what = format!(
        "packet loss on round trips to {hosts} is about {percent}%. Check for faulty cables, weak Wi-Fi and network \
         congestion"
    );
    vec![Advice { cause: Cause::Between, what, remedy: None }]
}

fn host_names(host: &Host, nodes: &[NodeId]) -> String {
    let name = |node: &NodeId| host.names.get(node).cloned().unwrap_or_else(|| node.to_string());
    host_list(nodes.iter().map(name))
}

/// The inbound traffic that hosts must allow for overlays.
fn openings(host: &Host, encrypted: bool) -> Vec<Opening> {
    if encrypted {
        vec![Opening::Esp, Opening::Udp(host.sealed_port)]
    } else {
        vec![Opening::Udp(host.vxlan_port)]
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use netnode_plan::host::tunnels::Tunnels;

    use super::*;

    #[test]
    fn reading_path_faults_does_not_deadlock_with_concurrent_updates() {
        let host = Host {
            node: NodeId::default(),
            vxlan_port: 4789,
            sealed_port: 4790,
            resolver: None,
            names_at: None,
            labels: BTreeMap::new(),
            tunnels: Tunnels::at([192, 0, 2, 1].into()),
            uplink_mtu: 1500,
            links: BTreeMap::new(),
            names: BTreeMap::new(),
        };
        let ((writer, faults), (done, ended)) =
            (watch::channel(Arc::default()), mpsc::sync_channel(1));
        let tests = PathTests { desired: watch::channel(TestTargets::default()).0, faults };
        thread::spawn(move || while writer.send(Arc::default()).is_ok() {});
        thread::spawn(move || {
            let planner = Planner::new(host, Arc::default());
            done.send((0..20_000).all(|_| tests.summary(&planner).faulty.is_empty())).unwrap();
        });
        assert_eq!(ended.recv_timeout(Duration::from_secs(30)), Ok(true));
    }
}

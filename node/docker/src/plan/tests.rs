//! Runs the network planner against a model of several Docker hosts in one cluster.

use std::collections::BTreeMap;

use netnode_api::networks::{CreateNetwork, NetworkConflict, Subnet};

use netnode_api::networks::Resource;

use super::*;
use crate::state::StoredNetwork;

/// A model of one host's Docker networks and plugin state.
#[derive(Default)]
struct Host {
    engine: Vec<EngineNetwork>,
    stored: StoredState,
}

/// A model of the cluster, in which replication is instantaneous.
#[derive(Default)]
struct Cluster {
    networks: Vec<Network>,
    claims: Vec<Claim>,
    hosts: BTreeMap<&'static str, Host>,
    now_us: u64,
    ids: u32,
}

fn network(id: &str, name: &str, for_engines: bool) -> Network {
    let subnet = Subnet {
        subnet: "10.0.0.0/20".into(),
        gateway: Some("10.0.0.1".into()),
        ip_range: None,
        aux_addresses: BTreeMap::new(),
    };
    Network {
        id: id.into(),
        name: name.into(),
        driver: "overlay".into(),
        scope: "cluster".into(),
        subnets: vec![subnet],
        options: BTreeMap::new(),
        internal: false,
        attachable: true,
        labels: for_engines
            .then(|| (MANAGED_LABEL.to_owned(), "yes".to_owned()))
            .into_iter()
            .collect(),
        created_us: 0,
        conflicts: Vec::new(),
    }
}

impl Cluster {
    fn with(hosts: &[&'static str]) -> Self {
        let hosts = hosts.iter().map(|name| (*name, Host::default())).collect();
        Self { hosts, ..Self::default() }
    }

    /// `docker network create` on a host, with a label.
    fn create(&mut self, on: &str, name: &str) {
        let labels = [("project".to_owned(), "shop".to_owned())].into();
        self.add(on, Spec { name: name.into(), labels, ..Spec::default() }, false);
    }

    fn add(&mut self, on: &str, spec: Spec, followed: bool) {
        self.ids += 1;
        let id = format!("engine{}", self.ids);
        let definition = CreateNetwork::default();
        let known =
            StoredNetwork { definition, followed, listed: true, ..StoredNetwork::default() };
        let host = self.hosts.get_mut(on).unwrap();
        host.stored.networks.insert(id.clone(), known);
        host.engine.push(EngineNetwork { id, spec, ..EngineNetwork::default() });
    }

    /// `docker network rm` on a host.
    fn remove(&mut self, on: &str, name: &str) {
        let host = self.hosts.get_mut(on).unwrap();
        let place = host.engine.iter().position(|there| there.spec.name == name).unwrap();
        let known = host.stored.networks.remove(&host.engine.remove(place).id).unwrap();
        let id = known.network.unwrap();
        host.stored.removed.insert(id.clone());
        if !known.followed {
            self.claims.retain(|claim| (claim.network.as_str(), claim.node.as_str()) != (&*id, on));
            if !self.claims.iter().any(|claim| claim.network == id) {
                self.networks.retain(|network| network.id != id || network.labels.is_empty());
            }
        }
    }

    /// Applies steps on all hosts until none remain.
    fn settle(&mut self) {
        for _ in 0..20 {
            let mut is_done = true;
            for name in self.hosts.keys().copied().collect::<Vec<_>>() {
                let host = &self.hosts[name];
                let snapshot = Snapshot {
                    cluster: &self.networks,
                    claims: &self.claims,
                    projects: &Projects::default(),
                    engine: &host.engine,
                    stored: &host.stored,
                    driver: "netnode",
                    own: name,
                    now_us: self.now_us,
                };
                for step in steps(&snapshot) {
                    is_done = false;
                    self.take(name, step);
                }
            }
            if is_done {
                return;
            }
        }
        panic!("there is no end");
    }

    fn take(&mut self, on: &'static str, step: Step) {
        let host = self.hosts.get_mut(on).unwrap();
        match step {
            Step::Settle { id } => {
                let called =
                    host.engine.iter().find(|there| there.id == id).unwrap().spec.name.clone();
                let found = self.networks.iter().find(|network| network.name == called);
                let found = found.map(|network| network.id.clone());
                let found = found.unwrap_or_else(|| {
                    self.ids += 1;
                    let new = format!("cluster{}", self.ids);
                    self.networks.push(network(&new, &called, true));
                    new
                });
                host.stored.removed.remove(&found);
                host.stored.networks.get_mut(&id).unwrap().network = Some(found);
            }
            Step::Forget { id } => drop(host.stored.networks.remove(&id)),
            Step::Claim { network, spec } => {
                self.claims.push(Claim { network, node: on.to_owned(), spec });
            }
            Step::Create { spec, .. } => self.add(on, spec, true),
            Step::Remove { id } => {
                host.engine.retain(|there| there.id != id);
                host.stored.networks.remove(&id);
            }
            Step::Drop { network } => self.networks.retain(|there| there.id != network),
            Step::Merge { id } => panic!("{id} has no older namesake"),
        }
    }

    /// The hosts whose engine has a network.
    fn with_network(&self, name: &str) -> Vec<&str> {
        let has = |host: &Host| host.engine.iter().filter(|there| there.spec.name == name).count();
        assert!(self.hosts.values().all(|host| has(host) < 2), "twice on one engine");
        self.hosts.iter().filter(|(_, host)| has(host) == 1).map(|(name, _)| *name).collect()
    }
}

#[test]
fn network_creation_and_removal_propagate_to_all_engines() {
    let mut cluster = Cluster::with(&["a", "b", "c"]);
    cluster.create("a", "web");
    cluster.settle();
    assert_eq!(cluster.with_network("web"), ["a", "b", "c"]);
    assert!(cluster.hosts["c"].engine[0].spec.labels.contains_key("project"));
    cluster.remove("a", "web");
    cluster.settle();
    assert_eq!(cluster.with_network("web"), [""; 0]);
    assert_eq!(cluster.networks.len(), 0);
}

#[test]
fn removing_a_mirrored_network_on_one_docker_host_keeps_it_on_the_other_hosts() {
    let mut cluster = Cluster::with(&["a", "b", "c"]);
    cluster.create("a", "web");
    cluster.networks.push(network("n", "by-hand", false));
    cluster.settle();
    cluster.remove("b", "web");
    cluster.remove("b", "by-hand");
    cluster.settle();
    assert_eq!(cluster.with_network("web"), ["a", "c"]);
    assert_eq!(cluster.with_network("by-hand"), ["a", "c"]);
    cluster.create("b", "web");
    cluster.settle();
    // Hosts `a` and `b` have both created `web`, so it must survive its removal on `a`.
    cluster.remove("a", "web");
    cluster.settle();
    assert_eq!(cluster.with_network("web"), ["b", "c"]);
}

#[test]
fn concurrent_creates_converge_to_one_network() {
    let mut cluster = Cluster::with(&["a", "b", "c"]);
    cluster.create("a", "web");
    cluster.create("b", "web");
    cluster.settle();
    assert_eq!((cluster.networks.len(), cluster.claims.len()), (1, 2));
    assert_eq!(cluster.with_network("web"), ["a", "b", "c"]);
}

#[test]
fn one_hosts_conflicting_network_options_are_not_copied_to_docker_on_other_hosts() {
    let mut cluster = Cluster::with(&["a", "b"]);
    cluster.networks.extend([network("n", "web", false), network("m", "db", false)]);
    let spec = Spec { name: "web".into(), internal: true, ..Spec::default() };
    cluster.claims.push(Claim { network: "n".into(), node: "a".into(), spec: spec.clone() });
    // Host `a` has a Docker network that the cluster rejects, so the network stays unregistered.
    let refused = EngineNetwork { id: "e".into(), spec, ..EngineNetwork::default() };
    let host = cluster.hosts.get_mut("a").unwrap();
    host.engine.push(refused);
    host.stored
        .networks
        .insert("e".into(), StoredNetwork { listed: true, ..StoredNetwork::default() });
    let created = |cluster: &Cluster, on: &str| {
        let host = &cluster.hosts[on];
        let snapshot = Snapshot {
            cluster: &cluster.networks,
            claims: &cluster.claims,
            projects: &Projects::default(),
            engine: &host.engine,
            stored: &host.stored,
            driver: "netnode",
            own: "",
            now_us: 0,
        };
        let made = steps(&snapshot).into_iter().filter_map(|step| match step {
            Step::Create { spec, .. } => Some((spec.name, spec.internal)),
            _ => None,
        });
        made.collect::<Vec<_>>()
    };
    assert_eq!(created(&cluster, "a"), [("db".to_owned(), false)]);
    assert_eq!(created(&cluster, "b"), [("web".to_owned(), false), ("db".to_owned(), false)]);
}

#[test]
fn a_cluster_network_that_no_docker_host_uses_is_removed_after_a_grace_period() {
    let mut cluster = Cluster::with(&["a"]);
    cluster.networks.push(network("n", "left", true));
    cluster.settle();
    assert_eq!((cluster.networks.len(), cluster.with_network("left").len()), (1, 0));
    cluster.now_us = CLAIM_TIMEOUT_US + 1;
    cluster.settle();
    assert_eq!(cluster.networks.len(), 0);
}

#[test]
fn network_is_not_mirrored_if_docker_has_a_same_named_network_of_another_driver() {
    let mut cluster = Cluster::with(&["a"]);
    let spec = Spec { name: "web".into(), ..Spec::default() };
    let theirs = EngineNetwork { id: "bridge".into(), spec, ..EngineNetwork::default() };
    cluster.hosts.get_mut("a").unwrap().engine.push(theirs);
    cluster.networks.extend([network("n", "web", false), network("i", "ingress", false)]);
    cluster.settle();
    assert_eq!(cluster.hosts["a"].engine.len(), 1);
}

#[test]
fn a_mirrored_docker_network_is_removed_if_the_user_created_one_with_the_same_name() {
    let (mut stored, mut engine) = (StoredState::default(), Vec::<EngineNetwork>::new());
    for (id, followed) in [("ours", true), ("users", false)] {
        let network = Some("ab".to_owned());
        stored
            .networks
            .insert(id.into(), StoredNetwork { network, followed, ..Default::default() });
        let there = serde_json::json!({ "Id": id, "Name": "web", "Driver": "netnode" });
        engine.push(serde_json::from_value(there).unwrap());
    }
    let network = serde_json::json!({
        "id": "ab", "name": "web", "driver": "overlay", "scope": "cluster", "options": {}, "subnets": [],
        "internal": false, "attachable": true, "labels": {}, "created_us": 1, "conflicts": [],
    });
    let cluster = &[serde_json::from_value(network).unwrap()];
    let (engine, stored) = (&engine, &stored);
    let snapshot = Snapshot {
        cluster,
        claims: &[],
        projects: &Projects::default(),
        engine,
        stored,
        driver: "netnode",
        own: "a",
        now_us: 1,
    };
    let mut removals = steps(&snapshot);
    removals.retain(|step| matches!(step, Step::Remove { .. }));
    assert_eq!(removals, [Step::Remove { id: "ours".into() }]);
}

#[test]
fn a_network_that_lost_a_name_conflict_is_not_mirrored_to_docker() {
    for (kind, is_mirrored) in
        [(Resource::Name, false), (Resource::DnsName, true), (Resource::Vni, true)]
    {
        let conflict =
            NetworkConflict { kind: Some(kind), claim: String::new(), with: "cd".into() };
        let cluster = &[Network { conflicts: vec![conflict], ..network("ab", "web", false) }];
        let stored = &StoredState::default();
        let snapshot = Snapshot {
            cluster,
            claims: &[],
            projects: &Projects::default(),
            engine: &[],
            stored,
            driver: "netnode",
            own: "a",
            now_us: 1,
        };
        assert_eq!(matches!(steps(&snapshot)[..], [Step::Create { .. }]), is_mirrored, "{kind:?}");
    }
}

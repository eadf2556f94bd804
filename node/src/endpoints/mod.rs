//! The endpoints of this host. An endpoint connects a sandbox (a network namespace) to a network.
//!
//! [`Endpoints`] implements the operations that involve several components: `start`, `attach`, `change`,
//! `detach`, `moves` between hosts, and the cleanup of `ended` sandboxes. Each component owns its state:
//!
//! | Component | Responsibility |
//! | --- | --- |
//! | [`PlanningClient`] | access to the task that stores endpoints and plans the kernel state |
//! | [`ChangeGate`] | ordering of concurrent changes |
//! | [`Addresses`] | address allocation and conflicts |
//! | [`RowPublisher`] | gossip scopes and this host's rows |
//! | [`SandboxHandles`] | open namespaces and interface names |
//! | [`Gateway`] | egress links for containers on overlays |
//! | [`ForwardingTester`] | tests of the host's other firewalls |
//! | [`redirects::Redirector`] | the gateway address, multicast and published ports in Docker containers |
//! | [`Flows`] | traffic rates and denied connections |
//!
//! Further background tasks join the routing `mesh`, drain `backends`, `survey` the host's configuration and
//! follow `docker_ports`. `routers` attaches the host to routed networks, and `device_gateways` attaches devices.
//! `host_access` attaches the host to the overlays in that setting. `clashes` repairs duplicate allocations after a partition.
//! `docker_rules` chooses the host's rules for the ports that Docker publishes.
//! `open_connections` applies a first ingress rule to older connections.
//! `resets` ends the connections to released addresses, and `pinning` chooses the addresses of placed services.
//! `outside_docker` lists the Docker networks that other endpoints use.
#![expect(
    clippy::result_large_err,
    reason = "next to the system calls of an operation, moving its error costs nothing"
)]

mod access;
mod addresses;
mod attach;
mod backends;
mod change;
pub(crate) mod clashes;
mod detach;
mod device_gateways;
mod docker_ports;
pub(crate) mod docker_rules;
mod ended;
mod env;
mod errors;
mod exit_monitor;
mod exits;
mod flows;
mod forwarding;
mod gate;
mod gateway;
mod host_access;
mod mesh;
mod moves;
mod network_uses;
mod open_connections;
mod pinning;
pub(crate) mod policy_labels;
mod port_rules;
mod redirects;
mod resets;
mod resolv_conf;
mod routers;
mod rows;
mod sandboxes;
mod start;
mod survey;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netdb::{NetDb, NodeId, Stopped};
use netnode_kernel::Sandboxes;
use netnode_plan::{
    host::{
        dns::lookup_order,
        lb::Explained,
        paths::{Advice, Cause, Path},
        planner::{Local, State},
        publish::Published,
    },
    records::{EndpointId, NetworkId, ServiceId},
    tables::conflicts::{FindError, find_id},
};
use tokio::sync::watch;

pub(crate) use access::Unenforceable;
use addresses::Addresses;
pub(crate) use attach::AttachRequest;
pub(crate) use backends::{BackendRequest, BackendUpdate, UpdateError};
pub(crate) use change::Changes as EndpointChanges;
pub(crate) use detach::DetachError;
pub(crate) use device_gateways::DeviceGateway;
pub(crate) use errors::{AddressError, AttachError, OwnRowsError, UnusableNetwork};
pub(crate) use flows::Denied;
use flows::Flows;
use forwarding::ForwardingTester;
use gate::ChangeGate;
use gateway::Gateway;
pub(crate) use moves::{GoneError, MOVES};
pub(crate) use resets::{RELEASED_ADDRESSES, decode_released};
use rows::RowPublisher;
use sandboxes::SandboxHandles;

use crate::{
    dataplane::planning::{Command, EndpointsSnapshot, PlanningClient, ports},
    networks::Networks,
    runtime::fallbacks,
};

/// A cloneable handle for attaching, changing, detaching and querying this host's endpoints.
#[derive(Clone, Debug)]
pub(crate) struct Endpoints {
    db: NetDb,
    networks: Networks,
    gate: ChangeGate,
    gateway: Arc<Gateway>,
    routers: Arc<routers::Routers>,
    /// Held while the pins of a project are replaced.
    pinning: Arc<tokio::sync::Mutex<()>>,
    pub(crate) host_access: host_access::HostAccess,
    pub(crate) port_rules: Arc<port_rules::PortRuleSource>,
    pub(crate) planning: PlanningClient,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) rows: Arc<RowPublisher>,
    pub(crate) sandboxes: Arc<SandboxHandles>,
    pub(crate) forwarding: Arc<ForwardingTester>,
    pub(crate) flows: Arc<Flows>,
    /// The ports of Docker whose IPv6 clients still go through Docker's proxy.
    pub(crate) proxied: watch::Sender<Vec<docker_rules::Proxied>>,
    pub(crate) redirector: Arc<redirects::Redirector>,
}

/// A local endpoint with its current state.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub(crate) id: EndpointId,
    pub(crate) local: Local,
    /// Host ports that are forwarded to the endpoint because its service publishes them.
    pub(crate) hosted: Vec<Published>,
    pub(crate) state: State,
    /// A description of another endpoint with the same name on the same network, if any.
    pub(crate) namesake: Option<String>,
    /// The reasons why the endpoint works only partly.
    pub(crate) degraded: Vec<String>,
    /// The subset of `degraded` that `doctor` already reports through other checks: faulty paths to other hosts,
    /// blocking firewalls, and rules that the kernel rejected.
    pub(crate) diagnosed: Vec<String>,
    /// MTU in bytes, if known.
    pub(crate) mtu: Option<u32>,
}

impl Endpoints {
    /// All endpoints of this host.
    pub(crate) fn list(&self) -> Vec<Endpoint> {
        self.select(|_, _| true)
    }

    /// Returns the local endpoints that match `is_wanted`.
    pub(crate) fn select(&self, is_wanted: impl Fn(EndpointId, &Local) -> bool) -> Vec<Endpoint> {
        let snapshot = self.planning.snapshot();
        let selected = snapshot.locals.iter().filter(|(id, local)| is_wanted(**id, local));
        selected.map(|(id, local)| self.describe(&snapshot, *id, local)).collect()
    }

    pub(crate) fn get(&self, id: EndpointId) -> Option<Endpoint> {
        let snapshot = self.planning.snapshot();
        snapshot.locals.get(&id).map(|local| self.describe(&snapshot, id, local))
    }

    /// Returns the local endpoint that `text` identifies (see [`Self::resolve`]).
    pub(crate) fn lookup(&self, text: &str) -> Result<Endpoint, UpdateError> {
        let unknown = || FindError::Unknown { kind: "endpoint", text: text.to_owned() };
        Ok(self.get(self.resolve(text)?).ok_or_else(unknown)?)
    }

    /// Finds a local endpoint by its key, name, ID or ID prefix, in that order.
    fn resolve(&self, text: &str) -> Result<EndpointId, UpdateError> {
        if let Some(known) = self.find_by_key(Some(text)) {
            return Ok(known.id);
        }
        let all = self.planning.locals();
        let mut named = all.iter().filter(|(_, local)| local.name.as_str() == text);
        match (named.next(), named.next()) {
            (Some((only, _)), None) => Ok(*only),
            (Some((_, first)), Some(_)) => Err(UpdateError::Ambiguous(first.name.clone())),
            (None, _) => Ok(find_id("endpoint", all.keys().copied(), text)?),
        }
    }

    /// Finds a local endpoint by the key that its creator supplied.
    fn find_by_key(&self, key: Option<&str>) -> Option<Endpoint> {
        let key = key?;
        self.select(|_, local| local.key.as_deref() == Some(key)).into_iter().next()
    }

    fn describe(&self, snapshot: &EndpointsSnapshot, id: EndpointId, local: &Local) -> Endpoint {
        let state = snapshot.states.get(&id).cloned();
        let state =
            state.unwrap_or_else(|| State::Pending("network setup has not started yet".into()));
        let state = self.rows.effective_state(id, state);
        let mtu = snapshot.mtus.get(&local.network).copied();
        let hosted = snapshot.hosted.get(&id).cloned().unwrap_or_default();
        let namesake = snapshot.namesakes.get(&id).cloned();
        let mut diagnosed = snapshot.paths.degraded.get(&id).cloned().unwrap_or_default();
        diagnosed.extend(forwarding::describe_block(snapshot, local));
        diagnosed.extend(self.rejections(snapshot, id, local).map(|(_, why)| why.clone()));
        let mut degraded = diagnosed.clone();
        degraded.extend(ports::missing_support(&local.published));
        degraded.extend(failed_operations(id, local));
        Endpoint { id, local: local.clone(), hosted, state, namesake, degraded, diagnosed, mtu }
    }

    /// Returns a predicate for endpoints that may have a fault in the current snapshot. This is cheaper than
    /// [`Self::get`].
    pub(crate) fn may_be_faulty(&self) -> impl Fn(EndpointId, &Local) -> bool + use<> {
        let snapshot = self.planning.snapshot();
        let failed = snapshot.states.iter();
        let failed =
            failed.filter(|(_, state)| matches!(state, State::Conflict(_) | State::Error(_)));
        let faulty = failed.map(|(id, _)| id).chain(snapshot.paths.degraded.keys());
        let subjects = fallbacks::subjects();
        let on_record = subjects.iter().filter_map(|subject| subject.parse().ok());
        let faulty: BTreeSet<EndpointId> = faulty.copied().chain(on_record).collect();
        move |id, local| {
            faulty.contains(&id)
                || !snapshot.rejected.is_empty()
                || subjects.binary_search(&local.netns).is_ok()
                || ports::missing_support(&local.published).is_some()
                || forwarding::describe_block(&snapshot, local).is_some()
        }
    }

    /// Subscribes to snapshots of the local endpoints and their states.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<EndpointsSnapshot>> {
        self.planning.watch()
    }

    /// Open handles on the sandboxes of this host.
    pub(crate) fn sandboxes(&self) -> Sandboxes {
        self.sandboxes.handles().clone()
    }

    /// Returns the path of an endpoint's sandbox, and that sandbox's networks in DNS lookup order. `text` is
    /// interpreted as in [`Self::resolve`], but may name several endpoints of one sandbox.
    pub(crate) fn sandbox_of(&self, text: &str) -> Result<(String, Vec<NetworkId>), UpdateError> {
        let all = self.planning.locals();
        let mut named = all.values().filter(|local| local.name.as_str() == text);
        let local = match named.next() {
            Some(first) if named.all(|other| other.netns == first.netns) => Some(first),
            _ => all.get(&self.resolve(text)?),
        };
        let sandbox = local.map_or_default(|local| local.netns.clone());
        let siblings = all.values().filter(|local| local.netns == sandbox);
        let networks = siblings.map(|local| (local.network, local.gw_priority)).collect();
        Ok((sandbox, lookup_order(networks, &self.networks.watch().borrow())))
    }

    /// Whether an endpoint of this host is on a network.
    pub(crate) fn is_used(&self, network: NetworkId) -> bool {
        self.planning.is_used(network)
    }

    /// Lists the removed networks (by name, or else by ID) that still have local endpoints, with the names of
    /// those endpoints. This happens if a network is removed by force while this host is unreachable.
    pub(crate) fn on_removed_networks(&self) -> Vec<(String, Vec<String>)> {
        let catalog = self.networks.catalog();
        let mut left: BTreeMap<NetworkId, Vec<String>> = BTreeMap::new();
        for local in self.planning.locals().values() {
            if catalog.get(local.network).is_none() {
                left.entry(local.network).or_default().push(local.name.to_string());
            }
        }
        let named = |(network, mut names): (NetworkId, Vec<String>)| {
            names.sort();
            let name = self.networks.name_of_removed(network);
            (name.map_or_else(|| network.to_string(), |name| name.to_string()), names)
        };
        left.into_iter().map(named).collect()
    }

    /// Whether the cluster has any services.
    pub(crate) fn has_services(&self) -> bool {
        self.networks.tables().services.borrow().iter().next().is_some()
    }

    /// Describes how this host load-balances the virtual IPs of `services`.
    pub(crate) async fn explain(
        &self,
        services: Vec<ServiceId>,
    ) -> Result<Vec<(ServiceId, Vec<Explained>)>, Stopped> {
        self.planning.request(|reply| Command::Explain { services, reply }).await
    }

    /// Counts the hosts with a faulty path to or from this host, by cause.
    pub(crate) fn path_faults(&self) -> [(Cause, usize); Cause::ALL.len()] {
        let snapshot = self.planning.snapshot();
        Cause::ALL
            .map(|cause| (cause, snapshot.paths.counts.get(&cause).copied().unwrap_or_default()))
    }

    /// The faults that the periodic path tests have found, with suggested fixes.
    pub(crate) fn path_advice(&self) -> Vec<Advice> {
        self.planning.snapshot().paths.advice.clone()
    }

    /// The hosts with which container traffic fails in at least one direction.
    pub(crate) fn cut_off(&self) -> BTreeSet<NodeId> {
        self.planning.snapshot().paths.cut_off.clone()
    }

    /// The hosts whose path has a fault but still carries small packets.
    pub(crate) fn impaired(&self) -> BTreeSet<NodeId> {
        let paths = &self.planning.snapshot().paths;
        &paths.faulty - &paths.cut_off
    }

    /// Retests the paths to other hosts, waits for the results, and returns the tested paths. Packet loss
    /// is measured on only a few paths, starting with those in `focus`.
    pub(crate) async fn test_paths(&self, focus: BTreeSet<Path>) -> Result<Vec<Path>, Stopped> {
        let paths = self.planning.path_tests.clone().test_all(focus).await;
        self.planning.replan().await?;
        Ok(paths)
    }

    /// The inbound traffic that this host must allow for unencrypted and for encrypted overlays, in that
    /// order.
    pub(crate) fn tunnel_openings(&self) -> [Vec<netnode_plan::host::firewall::Opening>; 2] {
        self.planning.snapshot().paths.openings.clone()
    }
}

/// Returns the background operations that have failed for this endpoint or its sandbox, as recorded for diagnostics.
fn failed_operations(id: EndpointId, local: &Local) -> impl Iterator<Item = String> {
    fallbacks::reasons(&id.to_string()).chain(fallbacks::reasons(&local.netns))
}

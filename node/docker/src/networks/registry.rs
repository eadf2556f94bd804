//! Registers Docker's networks in the cluster, as `netnode_lifecycle::admission` decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use netnode_api::networks::{CreateNetwork, Network, RemovalIntent};
use netnode_lifecycle::{
    admission::{self, Admission, Applicant},
    docker::{CreateRequest, EngineNetwork, Spec, definition, wanted_name, with_subnet},
    ids::{ClusterId, DockerId},
    stored::{Link, StoredNetwork},
};
use netnode_runtime::lock;

use crate::{
    engine::ApiState,
    env::Env,
    error::{CallError, Result, if_found, retry_while_exists},
    networks::{
        pools::{Pools, provisional_name},
        removal::{drop_network, drop_reservation, free_subnets},
        snapshot,
    },
    notes::record_attempt,
    tables,
};

const UNKNOWN_AT_BOOT: &str = "netnode has no record of this network, and Docker's API isn't available yet; run `docker start` once it is";
/// How long Compose may take to create a network after the last time that Docker listed the bridge which it replaces.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_mins(2);
/// How long Docker may take to list a network that it has asked the plugin to create.
const CREATION_TIMEOUT: Duration = Duration::from_mins(1);
/// The maximum number of retries when another host is creating the same network.
const MAX_CREATE_RETRIES: usize = 10;
/// How long to wait for the claims of other hosts, which may be off, before lost networks are restored. If the
/// first request for a running host's rows gets no answer, the store repeats it only after five seconds.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The networks that are being created.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    pub(crate) pools: Pools,
    /// The time of each recent request to create a network.
    creating: std::sync::Mutex<BTreeMap<DockerId, Instant>>,
    /// The last time that Docker listed each network of another driver, by name.
    bridges: std::sync::Mutex<BTreeMap<String, Instant>>,
    /// The name of the cluster network that the plugin is adding to Docker.
    mirroring: std::sync::Mutex<Option<String>>,
    /// Whether the last attempt to restore lost networks failed.
    has_lost: AtomicBool,
}

impl Registry {
    /// Creates the cluster network immediately, so that errors reach the user. Docker reveals the network's
    /// name only after this call, so a provisional name is used unless an option specifies the name.
    pub(crate) async fn create(&self, env: &Env, request: CreateRequest) -> Result<()> {
        let definition = self.pools.pending.complete(definition(&request, &env.driver)?);
        let has_chosen_subnets = self.pools.pending.has_provisional_subnet(&definition.subnets);
        let pool_ids = self.pools.pending.numbered_ids(&definition.subnets);
        let mut known =
            StoredNetwork { has_chosen_subnets, pool_ids, ..StoredNetwork::new(definition) };
        if known.name().is_none() {
            known.link = self.link_unnamed(env, &known.settings).await?;
        }
        let id = &request.network_id;
        lock(&self.creating).insert(id.clone(), Instant::now());
        env.state.change(|all| all.docker.networks.insert(id.clone(), known.clone()))?;
        if known.name().is_some()
            && let Err(error) = self.register(env, id).await
        {
            env.state.change(|all| all.docker.networks.remove(id))?;
            return Err(error);
        }
        env.networks_changed.notify_one();
        Ok(())
    }

    /// Recognises the plugin's own mirror by its subnet, or else reserves the subnets of the user's network.
    async fn link_unnamed(&self, env: &Env, settings: &CreateNetwork) -> Result<Link> {
        let _allocating = self.pools.allocation.lock().await;
        let all = env.node.networks().await?;
        let mirroring = lock(&self.mirroring).clone();
        let reservation = match (&with_subnet(&all, &settings.subnets)[..], mirroring) {
            (holders, Some(name)) if holders.iter().any(|it| it.name == name) => {
                return Ok(Link::Named(name));
            }
            (holders @ [_, ..], _) => {
                admission::check_unnamed(holders, &env.engine.networks().await?).map(|()| None)?
            }
            ([], Some(_)) => None,
            ([], None) => {
                let name = provisional_name(env, &all).await?;
                let provisional = CreateNetwork { name, compare: true, ..settings.clone() };
                Some(self.create_in_cluster(env, &provisional).await?.id.as_str().into())
            }
        };
        Ok(Link::Unnamed { reservation })
    }

    /// The name of the cluster network for which Docker has probably just requested this subnet.
    pub(super) fn expected_name(&self, subnet: &str) -> Option<String> {
        self.pools.pending.name(subnet).or_else(|| lock(&self.mirroring).clone())
    }

    /// The networks that Docker may still be creating.
    pub(super) fn creating(&self) -> BTreeSet<DockerId> {
        let mut all = lock(&self.creating);
        all.retain(|_, since| since.elapsed() < CREATION_TIMEOUT);
        all.keys().cloned().collect()
    }

    /// Records the networks of other drivers, and returns the names of those that Docker has had recently.
    pub(super) fn former_bridges(
        &self,
        driver: &str,
        listed: &[EngineNetwork],
    ) -> BTreeSet<String> {
        let (mut all, others) =
            (lock(&self.bridges), listed.iter().filter(|it| it.driver != driver));
        all.extend(others.map(|it| (it.spec.name.clone(), Instant::now())));
        all.retain(|_, at| at.elapsed() < REPLACEMENT_TIMEOUT);
        all.keys().cloned().collect()
    }

    /// Returns the ID of the cluster network for a Docker network, and creates the cluster network if
    /// necessary.
    pub(crate) async fn register(&self, env: &Env, id: &DockerId) -> Result<ClusterId> {
        let _allocating = self.pools.allocation.lock().await;
        let known = match env.state.network(id) {
            Some(StoredNetwork { link: Link::Linked(_, network), .. }) => {
                return env.state.ensure_saved(id).map(|()| network);
            }
            Some(known) => known,
            None => recover(env, id).await?,
        };
        let network = self.admit(env, id, &known).await?;
        env.state.change(|all| all.docker.link(id, known.clone(), &network))?;
        Ok(network.id.as_str().into())
    }

    async fn admit(&self, env: &Env, id: &DockerId, known: &StoredNetwork) -> Result<Network> {
        let (mut cluster, mut spec) = (snapshot::cluster(env).await?, None);
        let mut with_devices: BTreeSet<_> =
            env.node.devices().await?.into_iter().map(|it| it.network).collect();
        let mut removed = env.state.networks().removed;
        loop {
            let applicant = Applicant {
                known,
                spec: spec.as_ref(),
                with_devices: &with_devices,
                removed: &removed,
            };
            match admission::decide(&cluster, applicant)? {
                Admission::NeedsSpec => spec = Some(env.engine.network(id).await?.spec),
                Admission::Replace { old, new } => {
                    drop_network(env, &old, RemovalIntent::Replaced).await?;
                    if let Some(reservation) = known.reservation() {
                        drop_reservation(env, reservation).await?;
                    }
                    self.create_in_cluster(env, &new).await?;
                    with_devices.clear();
                    removed.clear();
                    cluster = snapshot::cluster(env).await?;
                }
                Admission::Join(found) => {
                    if known.settings.isolates() {
                        let name = found.name.clone();
                        env.node
                            .create_network(&CreateNetwork {
                                name,
                                compare: true,
                                ..known.settings.clone()
                            })
                            .await?;
                    }
                    return Ok(found.clone());
                }
                Admission::Request { reservation, definition } => {
                    if let Some(reservation) = reservation {
                        drop_reservation(env, reservation).await?;
                    }
                    return self.create_in_cluster(env, &definition).await;
                }
            }
        }
    }

    /// Registers the Docker networks that have running containers, but were lost with the state file or are newer than a
    /// restored backup. At the next boot, Docker starts their containers before its API could describe the networks.
    pub(crate) async fn restore_lost(&self, env: &Env) {
        let error = self.register_lost(env).await.err();
        self.has_lost.store(error.is_some(), Ordering::Relaxed);
        record_attempt("restore its records of Docker's networks", error);
    }

    /// Repeats a failed [`Self::restore_lost`], so that its fault ends soon after the user's repair.
    pub(super) async fn retry_lost(&self, env: &Env) {
        if self.has_lost.load(Ordering::Relaxed) && env.inventory.read().is_connected() {
            self.restore_lost(env).await;
        }
    }

    async fn register_lost(&self, env: &Env) -> Result<()> {
        let (all, mut failed) = (env.engine.networks().await?, Vec::new());
        let started = Instant::now();
        for lost in
            all.iter().filter(|it| it.driver == env.driver && env.state.network(&it.id).is_none())
        {
            let found = if_found(env.engine.network(&lost.id).await)?.unwrap_or_default();
            if found.containers.is_empty() {
                continue;
            }
            env.local_node().await?;
            while started.elapsed() < SYNC_TIMEOUT && !tables::is_synced(env).await? {
                tokio::time::sleep(SYNC_TIMEOUT / 40).await;
            }
            if !admission::belongs_to_others(
                &snapshot::cluster(env).await?,
                &wanted_name(&lost.spec),
            ) {
                if let Err(error) = self.register(env, &lost.id).await {
                    failed.push(format!("network {}: {error}", lost.spec.name));
                }
                env.containers_changed.notify_one();
            }
        }
        if failed.is_empty() { Ok(()) } else { Err(failed.join("; ").into()) }
    }

    /// Registers a Docker network whose cluster network `gone` has been removed.
    pub(crate) async fn register_again(
        &self,
        env: &Env,
        id: &DockerId,
        gone: &ClusterId,
    ) -> Result<ClusterId> {
        env.state.change(|all| all.docker.unlink(id, gone))?;
        env.networks_changed.notify_one();
        self.register(env, id).await
    }

    async fn create_in_cluster(&self, env: &Env, definition: &CreateNetwork) -> Result<Network> {
        for subnet in &definition.subnets {
            self.pools.release_pool(env, subnet).await;
        }
        let create = || async { Ok(env.node.create_network(definition).await?) };
        let created = retry_while_exists(MAX_CREATE_RETRIES, create).await;
        if created.as_ref().is_err_and(CallError::is_overlap)
            && free_subnets(env, definition).await?
        {
            return create().await;
        }
        created
    }

    /// Creates a Docker network for an existing cluster network, and returns its Docker ID.
    pub(crate) async fn create_mirror(&self, env: &Env, spec: &Spec) -> Result<DockerId> {
        *lock(&self.mirroring) = Some(wanted_name(spec));
        let created = env.engine.create_network(&env.driver, spec).await;
        *lock(&self.mirroring) = None;
        Ok(created?)
    }
}

/// Rebuilds the record of a network that was lost with the state file.
async fn recover(env: &Env, id: &DockerId) -> Result<StoredNetwork> {
    // A starting engine serves its API only after it has started its containers, so waiting would delay them all.
    if env.engine.api_state().await != ApiState::Serving {
        return Err(UNKNOWN_AT_BOOT.to_owned().into());
    }
    let spec = env.engine.network(id).await?.spec;
    Ok(admission::recover(&snapshot::cluster(env).await?, &spec, &env.driver)?)
}

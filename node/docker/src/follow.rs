//! The same networks on every engine: what one engine makes, or `netdbctl`, the others get. Each netnode asks its own
//! engine for it, never from within a request of that engine.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use netnode_api::{client::ClientError, rows::Operation};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    CallError, Plugin,
    driver::ignore_unknown,
    engine::{EngineError, Spec},
    networks::LABEL,
    plan::{Claim, Seen, Step, steps},
    state::StoredNetwork,
};

/// The cluster's networks.
const NETWORKS: &str = "networks";
/// The cluster's services.
pub(crate) const SERVICES: &str = "services";
/// Claims of engines: the key is `NETWORK/NODE`, the value the network as that engine has it.
const CLAIMS: &str = "docker-networks";
/// Period of looks without a reason.
const PERIOD: Duration = Duration::from_secs(30);
/// Pause after an error.
const RETRY: Duration = Duration::from_secs(1);
/// How long netnode may take to open its control socket. Engines wait for 30 s.
const START: Duration = Duration::from_secs(20);
const START_RETRY: Duration = Duration::from_millis(20);
/// The most rounds at a time: steps lead to further ones.
const MAX_ROUNDS: usize = 8;

/// This node.
#[derive(Clone, Debug)]
pub(crate) struct Who {
    pub(crate) id: String,
    pub(crate) name: String,
}

impl Plugin {
    /// Keeps the engine's networks and the cluster's alike, for ever.
    pub(crate) async fn follow_networks(self: Arc<Self>) {
        let look = async {
            loop {
                // After the timeout it looks anyway.
                let _ = timeout(PERIOD, self.changed.notified()).await;
                match self.align().await {
                    // An engine that is away is looked for elsewhere, and leads here when it answers.
                    Ok(()) | Err(CallError::Engine(EngineError::Unreachable { .. })) => {}
                    Err(error) => {
                        tracing::debug!(%error, "failed to reconcile networks with Docker; retrying");
                        sleep(RETRY).await;
                        self.changed.notify_one();
                    }
                }
            }
        };
        tokio::join!(look, self.watch(NETWORKS, &self.changed), self.watch(CLAIMS, &self.changed));
    }

    async fn align(&self) -> Result<(), CallError> {
        for _ in 0..MAX_ROUNDS {
            let engine = self.engine.networks().await?;
            let (cluster, claims) = (self.node.networks().await?, self.claims().await?);
            let stored = self.state.change(|all| {
                for there in &engine {
                    if let Some(known) = all.networks.get_mut(&there.id) {
                        known.listed = true;
                    }
                }
                all.removed.retain(|id| cluster.iter().any(|network| network.id == *id));
                all.clone()
            })?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let steps = steps(&Seen {
                cluster: &cluster,
                claims: &claims,
                engine: &engine,
                stored: &stored,
                driver: &self.driver,
                own: &self.own().await?.id,
                now_us: u64::try_from(now.as_micros()).unwrap_or(u64::MAX),
            });
            let mut has_changed = false;
            for step in steps {
                let told = format!("{step:?}");
                match self.take(step).await {
                    Ok(changed) => has_changed |= changed,
                    Err(error) => {
                        tracing::info!(step = told, %error, "failed to synchronise a network with Docker");
                    }
                }
            }
            if !has_changed {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Takes a step; tells whether something changed.
    async fn take(&self, step: Step) -> Result<bool, CallError> {
        match step {
            Step::Settle { id } => drop(self.settle(&id).await?),
            Step::Forget { id } => self.delete_network(&id).await?,
            Step::Claim { network, spec } => self.claim(&network, &spec).await?,
            Step::Create { network, spec } => {
                self.is_following.store(true, Ordering::Relaxed);
                let created = self.engine.create_network(&self.driver, &spec).await;
                self.is_following.store(false, Ordering::Relaxed);
                let id = created?;
                tracing::info!(name = spec.name, network, "added a cluster network to Docker");
                self.state.change(|all| {
                    if let Some(known) = all.networks.get_mut(&id) {
                        known.followed = true;
                    }
                })?;
            }
            Step::Remove { id } => return self.remove_unused(&id).await,
            Step::Drop { network } => {
                // Refused as long as something is on it.
                return Ok(self.drop_network(&network).await.is_ok());
            }
        }
        Ok(true)
    }

    /// Removes a network of the engine that the cluster has no more, or a duplicate. One that containers name is kept: it comes back to
    /// the cluster when one of them starts.
    async fn remove_unused(&self, id: &str) -> Result<bool, CallError> {
        if !self.is_synced().await? || !self.engine.containers_on(id).await?.is_empty() {
            return Ok(false);
        }
        self.engine.remove_network(id).await?;
        Ok(true)
    }

    /// A network was removed from the engine: it doesn't come back by itself, and leaves the cluster if no other engine
    /// has it and it was made for engines.
    pub(crate) async fn delete_network(&self, id: &str) -> Result<(), CallError> {
        if let Some(StoredNetwork { held: Some(held), .. }) = self.state.network(id) {
            ignore_unknown(self.node.remove_network(&held).await)?;
        }
        let gone = self.state.change(|all| {
            let known = all.networks.remove(id)?;
            let network = known.network.clone()?;
            let is_same = |other: &StoredNetwork| other.network.as_ref() == Some(&network);
            if all.networks.values().any(is_same) {
                return None;
            }
            all.removed.insert(network.clone());
            (!known.followed).then_some(network)
        })?;
        self.changed.notify_one();
        match gone {
            Some(network) => self.give_up(&network).await,
            None => Ok(()),
        }
    }

    async fn give_up(&self, network: &str) -> Result<(), CallError> {
        self.delete(CLAIMS, network, &self.own().await?.id).await?;
        let mut all = self.node.networks().await?.into_iter();
        let is_for_engines = all.any(|one| one.id == network && one.labels.contains_key(LABEL));
        if !is_for_engines || self.claims().await?.iter().any(|claim| claim.network == network) {
            return Ok(());
        }
        if let Err(error) = self.drop_network(network).await {
            tracing::info!(network, %error, "a network that was removed from Docker remains in the cluster");
        }
        Ok(())
    }

    async fn claim(&self, network: &str, spec: &Spec) -> Result<(), CallError> {
        let value = serde_json::to_vec(spec).map_err(EngineError::from)?;
        let own = &self.own().await?.id;
        Ok(self.write(CLAIMS, (network, own), Operation::Upsert, Some(value)).await?)
    }

    /// The claims of all engines. Those that can't be read are a newer netnode's. Those of nodes that have left go.
    async fn claims(&self) -> Result<Vec<Claim>, CallError> {
        let (rows, is_former) = (self.rows(CLAIMS, "").await?, self.is_former().await?);
        let mut claims = Vec::new();
        for row in rows {
            let Some((network, node)) = row.key.as_text().and_then(|key| key.split_once('/'))
            else {
                continue;
            };
            if is_former(node) {
                self.delete(CLAIMS, network, node).await?;
            } else if let Ok(spec) = serde_json::from_slice(&row.value.0) {
                let (network, node) = (network.to_owned(), node.to_owned());
                claims.push(Claim { network, node, spec });
            }
        }
        Ok(claims)
    }

    /// The node beside the engine. It starts after this plugin: an engine that starts at the same time has to wait, since it
    /// gives up on containers whose requests fail.
    pub(crate) async fn own(&self) -> Result<&Who, CallError> {
        let ask = async || {
            let deadline = Instant::now() + START;
            loop {
                match self.node.status().await {
                    Err(ClientError::Unreachable { .. }) if Instant::now() < deadline => {
                        sleep(START_RETRY).await;
                    }
                    Err(error) => return Err(error),
                    Ok(status) => return Ok(Who { id: status.node, name: status.name }),
                }
            }
        };
        Ok(self.own.get_or_try_init(ask).await?)
    }
}

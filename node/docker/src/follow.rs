//! Mirrors cluster networks into the local Docker Engine, so that a network created on one host exists on all
//! hosts. Applies the steps from `plan` in a background task, never while handling a request from Docker.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use netnode_api::rows::Operation;
use tokio::time::{sleep, timeout};

use crate::{
    Plugin,
    engine::{EngineError, Spec},
    error::{CallError, Result, ignore_not_found},
    networks::MANAGED_LABEL,
    plan::{Claim, Snapshot, Step, steps},
    state::StoredNetwork,
    tables,
};

/// The name of the cluster's network table.
const NETWORKS_TABLE: &str = "networks";
/// The name of the cluster's service table.
pub(crate) const SERVICES_TABLE: &str = "services";
/// The table of [`Claim`]s. The key is `NETWORK/NODE`, and the value is the network's [`Spec`] on that node.
const CLAIMS_TABLE: &str = "docker-networks";
/// The interval between reconciliations when no change is signalled.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of planning rounds per reconciliation. Applying a step can make more steps necessary.
const MAX_ROUNDS: usize = 8;

impl Plugin {
    /// Keeps Docker's networks in sync with the cluster's. Never returns.
    pub(crate) async fn follow_networks(self: Arc<Self>) {
        let reconcile = async {
            loop {
                // A timeout triggers a reconciliation too.
                let _ = timeout(RECONCILE_INTERVAL, self.env.networks_changed.notified()).await;
                let failed = match self.reconcile_networks().await {
                    Ok(failed) => failed,
                    // If Docker is down, the event loop signals `networks_changed` after it has reconnected.
                    Err(CallError::Engine(EngineError::Unreachable { .. })) => Vec::new(),
                    Err(error) => {
                        sleep(RETRY_DELAY).await;
                        self.env.networks_changed.notify_one();
                        vec![error.to_string()]
                    }
                };
                let error = (!failed.is_empty()).then(|| failed.join("; "));
                self.env.notes.record_attempt("synchronise networks with Docker", error);
            }
        };
        tokio::join!(
            reconcile,
            tables::watch(&self.env, NETWORKS_TABLE, &self.env.networks_changed),
            tables::watch(&self.env, CLAIMS_TABLE, &self.env.networks_changed)
        );
    }

    /// Returns the errors of the steps that failed in the last round.
    async fn reconcile_networks(&self) -> Result<Vec<String>> {
        let mut failed = Vec::new();
        for _ in 0..MAX_ROUNDS {
            let engine = self.env.engine.networks().await?;
            let (cluster, claims) = (self.env.node.networks().await?, self.claims().await?);
            let stored = self.env.state.change(|all| {
                for in_docker in &engine {
                    if let Some(known) = all.networks.get_mut(&in_docker.id) {
                        known.listed = true;
                    }
                }
                all.removed.retain(|id| cluster.iter().any(|network| network.id == *id));
                all.clone()
            })?;
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
            let steps = steps(&Snapshot {
                cluster: &cluster,
                claims: &claims,
                engine: &engine,
                stored: &stored,
                driver: &self.env.driver,
                own: &self.env.local_node().await?.id,
                now_us: u64::try_from(now.as_micros()).unwrap_or(u64::MAX),
            });
            let mut has_changed = false;
            failed.clear();
            for step in steps {
                let name = step.network_name(&engine).to_owned();
                match self.apply_step(step).await {
                    Ok(changed) => has_changed |= changed,
                    Err(error) => {
                        tracing::info!(name, %error, "failed to synchronise a network with Docker");
                        failed.push(format!("network {name}: {error}"));
                    }
                }
            }
            if !has_changed {
                break;
            }
        }
        Ok(failed)
    }

    /// Returns whether the step changed anything.
    async fn apply_step(&self, step: Step) -> Result<bool> {
        match step {
            Step::Settle { id } => drop(self.register_network(&id).await?),
            Step::Forget { id } => self.delete_network(&id).await?,
            Step::Claim { network, spec } => self.claim(&network, &spec).await?,
            Step::Create { network, spec } => {
                self.is_mirroring.store(true, Ordering::Relaxed);
                let created = self.env.engine.create_network(&self.env.driver, &spec).await;
                self.is_mirroring.store(false, Ordering::Relaxed);
                let id = created?;
                tracing::info!(name = spec.name, network, "added a cluster network to Docker");
                self.env.state.change(|all| {
                    if let Some(known) = all.networks.get_mut(&id) {
                        known.followed = true;
                    }
                })?;
            }
            Step::Remove { id } => return self.remove_unused_network(&id).await,
            Step::Drop { network } => {
                // This fails while the network is still in use.
                return Ok(self.drop_network(&network).await.is_ok());
            }
        }
        Ok(true)
    }

    /// Removes a Docker network that is a duplicate or no longer exists in the cluster. A network that
    /// containers refer to is kept, and is recreated in the cluster when one of them starts.
    async fn remove_unused_network(&self, id: &str) -> Result<bool> {
        if !tables::is_synced(&self.env).await?
            || !self.env.engine.containers_on(id).await?.is_empty()
        {
            return Ok(false);
        }
        self.env.engine.remove_network(id).await?;
        Ok(true)
    }

    /// Handles a network's removal from Docker, and stops mirroring it to this host. Also removes the cluster
    /// network if the plugin created it and no other host claims it.
    pub(crate) async fn delete_network(&self, id: &str) -> Result<()> {
        if let Some(StoredNetwork { held: Some(held), .. }) = self.env.state.network(id) {
            ignore_not_found(self.env.node.remove_network(&held).await)?;
        }
        let gone = self.env.state.change(|all| {
            let known = all.networks.remove(id)?;
            let network = known.network.clone()?;
            let is_same = |other: &StoredNetwork| other.network.as_ref() == Some(&network);
            if all.networks.values().any(is_same) {
                return None;
            }
            all.removed.insert(network.clone());
            (!known.followed).then_some(network)
        })?;
        self.env.networks_changed.notify_one();
        match gone {
            Some(network) => self.release_claim(&network).await,
            None => Ok(()),
        }
    }

    async fn release_claim(&self, network: &str) -> Result<()> {
        tables::delete(&self.env, CLAIMS_TABLE, network, &self.env.local_node().await?.id).await?;
        let mut all = self.env.node.networks().await?.into_iter();
        let is_for_engines =
            all.any(|one| one.id == network && one.labels.contains_key(MANAGED_LABEL));
        if !is_for_engines || self.claims().await?.iter().any(|claim| claim.network == network) {
            return Ok(());
        }
        if let Err(error) = self.drop_network(network).await {
            tracing::info!(network, %error, "a network that was removed from Docker remains in the cluster");
        }
        Ok(())
    }

    async fn claim(&self, network: &str, spec: &Spec) -> Result<()> {
        let value = serde_json::to_vec(spec).map_err(EngineError::from)?;
        let own = &self.env.local_node().await?.id;
        Ok(tables::write(&self.env, CLAIMS_TABLE, (network, own), Operation::Upsert, Some(value))
            .await?)
    }

    /// Reads all claims, and deletes the claims of departed nodes. Skips unparsable rows, which come from
    /// newer releases.
    async fn claims(&self) -> Result<Vec<Claim>> {
        let (rows, departure_check) = (
            tables::rows(&self.env, CLAIMS_TABLE, "").await?,
            tables::departure_check(&self.env).await?,
        );
        let mut claims = Vec::new();
        for row in rows {
            let Some((network, node)) = row.key.as_text().and_then(|key| key.split_once('/'))
            else {
                continue;
            };
            if departure_check(node) {
                tables::delete(&self.env, CLAIMS_TABLE, network, node).await?;
            } else if let Ok(spec) = serde_json::from_slice(&row.value.0) {
                let (network, node) = (network.to_owned(), node.to_owned());
                claims.push(Claim { network, node, spec });
            }
        }
        Ok(claims)
    }
}

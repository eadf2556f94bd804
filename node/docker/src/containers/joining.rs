//! Fetches what the steps of one `Join` need to know from Docker, each fact at most once.
//!
//! Docker passes no labels to plugins, and holds the container's lock during `Join`. Inspecting a network and
//! listing containers don't take that lock, so `Join` finds the labels that way.

use std::{path::PathBuf, time::Duration};

use netnode_lifecycle::docker::EngineNetwork;
use tokio::{sync::OnceCell, time::timeout};

use crate::{
    engine::{ApiState, ContainerSummary},
    env::Env,
    error::Result,
    protocol::Join,
};

/// How long `Join` waits for the labels. Docker abandons the request after 30 s.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The result of asking Docker's API about a joining endpoint. The steps of one `Join` share it.
pub(crate) struct Joining {
    pub(crate) container: Option<ContainerSummary>,
    pub(crate) api: ApiState,
    networks: OnceCell<Vec<EngineNetwork>>,
    folders: OnceCell<Vec<PathBuf>>,
}

impl Joining {
    pub(crate) fn new(container: Option<ContainerSummary>, api: ApiState) -> Self {
        Self { container, api, networks: OnceCell::new(), folders: OnceCell::new() }
    }

    pub(crate) async fn look_up(env: &Env, join: &Join) -> Self {
        let api = env.engine.api_state().await;
        let container = if api == ApiState::Serving {
            timeout(LOOKUP_TIMEOUT, joining_container(env, join)).await.ok().flatten()
        } else {
            None
        };
        Self::new(container, api)
    }

    /// Lists Docker's networks, on the first call.
    pub(crate) async fn networks(&self, env: &Env) -> Result<&[EngineNetwork]> {
        Ok(self.networks.get_or_try_init(|| env.engine.networks()).await?)
    }

    /// Finds the container's folder, or those of all containers if it is unknown, on the first call.
    pub(super) async fn folders(&self, env: &Env) -> &[PathBuf] {
        let id = self.container.as_ref().map(|it| it.id.as_str());
        self.folders.get_or_init(|| env.engine.container_folders(id)).await
    }
}

/// Finds the container that is joining a network. It is looked up by name, because until `Join` returns, Docker lists
/// the endpoint with the container's name but without the container's ID.
async fn joining_container(env: &Env, join: &Join) -> Option<ContainerSummary> {
    let endpoints = env.engine.network(&join.network_id).await.ok()?.containers;
    let endpoint = endpoints.values().find(|it| it.endpoint_id == join.endpoint_id)?;
    env.engine.container_named(&endpoint.name).await.ok()?
}

//! Finds a container of the engine by name, to explain why it is on none of our networks.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::{
    Config,
    engine::{Engine, Listed},
    names::compose_service,
};

/// How long the engine may take to list its containers.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The digits of an id that `docker ps` shows.
const SHORT_ID: usize = 12;

/// A container of the engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundContainer {
    /// Its name.
    pub name: String,
    /// Whether it runs.
    pub is_running: bool,
    /// Docker's names of its networks, such as `bridge`, or else its network mode.
    pub networks: Vec<String>,
}

/// The container with this name, id or Compose service, preferably a running one. `None` if the engine does not answer.
pub async fn find_container(config: &Config, name: &str) -> Option<FoundContainer> {
    let mut all = timeout(TIMEOUT, Engine::new(&config.engine).containers()).await.ok()?.ok()?;
    all.retain(|it: &Listed| {
        it.name().eq_ignore_ascii_case(name)
            || compose_service(&it.labels).is_some_and(|service| service.eq_ignore_ascii_case(name))
            || (name.len() >= SHORT_ID && it.id.starts_with(name))
    });
    let found = all.into_iter().max_by_key(Listed::runs)?;
    let mut networks: Vec<String> = found.network_settings.networks.keys().cloned().collect();
    if networks.is_empty() {
        networks.push(found.host_config.network_mode.clone());
    }
    Some(FoundContainer { name: found.name().to_owned(), is_running: found.runs(), networks })
}

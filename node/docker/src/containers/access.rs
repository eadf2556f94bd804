//! Applies a container's network policy before the container can send or receive a packet.
//!
//! A starting engine restarts containers before it serves its API. If rules may apply to such a container, its
//! endpoint is pending until the container's first sync.

use std::collections::BTreeSet;

use netnode_api::{
    endpoints::{ChangeEndpoint, Endpoint},
    policies::EndpointPolicy,
};
use tokio::time::timeout;

use crate::{
    containers::{
        deploy_labels::DeployLabels,
        exposure,
        joining::{Joining, LOOKUP_TIMEOUT},
    },
    engine::{ApiState, Container, ContainerSummary, ListedPort},
    env::Env,
    error::{Result, ignore_not_found},
    keys::endpoint_key,
    labels::{
        names::{Labels, compose_project, dns_names, is_hook},
        policy::{LabelPolicy, inherit},
    },
    notes::Note,
    protocol::Join,
    services::endpoint::ContainerEndpoint,
    tables,
};

/// The tables of rules from `netdbctl policy`. A rule from older state may be only in the first, until it moves
/// to the second.
const RULE_TABLES: [&str; 2] = ["policy-rules", "kept-policy-rules"];

/// Derives and applies the policies of containers.
#[derive(Debug, Default)]
pub(crate) struct Policies {
    pub(crate) deploy_labels: DeployLabels,
}

impl Policies {
    /// Returns the policy of a joining endpoint, unless the endpoint already has it. Fails if the container could
    /// bypass its rules.
    pub(crate) async fn admit(
        &self,
        env: &Env,
        join: &Join,
        endpoint: &Endpoint,
        joining: &Joining,
    ) -> Result<Option<EndpointPolicy>> {
        let Joining { container, api, .. } = joining;
        let key = endpoint_key(&join.endpoint_id);
        let policy = if let Some(container) = container {
            let ContainerSummary { id, labels, .. } = container;
            let mut policy = self.label_policy(env, id, labels).await.policy;
            exposure::check_new_service(env, joining, &policy, &join.ports()).await?;
            self.remember_rules(env, id, labels, &policy).await?;
            if has_stored_rules(env).await? {
                add_name(env, &mut policy, (container.name(), labels), endpoint).await?;
                // Block all traffic of a starting container that has several networks until its rules are known. Docker
                // gives it external connectivity (the gateway bridge) after the first `Join`, but its rules may belong
                // to a network that it joins later.
                policy.pending |= !container.is_running()
                    && container.network_settings.networks.len() > 1
                    && env.state.is_overlay(&join.network_id);
            }
            policy
        } else if env.state.is_overlay(&join.network_id)
            && (*api != ApiState::Starting || may_have_rules(env, endpoint).await?)
        {
            let note = "all traffic is dropped until netnode can read the container's labels from Docker. If \
                        this persists, check the `docker_engine` setting";
            env.notes.set(&key, &endpoint.name, vec![Note::warning(note)]);
            EndpointPolicy { pending: true, ..EndpointPolicy::default() }
        } else {
            EndpointPolicy::default()
        };
        Ok(Some(policy).filter(|policy| *policy != endpoint.policy))
    }

    /// Sets the network policy and Docker's ports of a running container's endpoint. This also unblocks an endpoint whose traffic was
    /// dropped while its rules were unknown.
    pub(crate) async fn update_policy(
        &self,
        env: &Env,
        Container { id, name, config, network_settings, .. }: &Container,
        ContainerEndpoint { key, endpoint, .. }: &ContainerEndpoint,
        mut policy: EndpointPolicy,
    ) -> Result<()> {
        let remembered = self.remember_rules(env, id, &config.labels, &policy).await;
        add_name(env, &mut policy, (name, &config.labels), endpoint).await?;
        let bound: Vec<_> = ListedPort::all(&network_settings.ports).collect();
        let mut ports = exposure::docker_ports(&bound);
        for on in network_settings.networks.values() {
            if env.state.network(&on.network_id).is_none() {
                ports.addresses.extend(on.addresses());
            }
        }
        let change = ChangeEndpoint {
            policy: Some(policy).filter(|policy| *policy != endpoint.policy),
            docker_ports: Some(ports),
            ..ChangeEndpoint::default()
        };
        ignore_not_found(env.node.change_endpoint(key, &change).await)?;
        remembered
    }

    pub(crate) async fn label_policy(&self, env: &Env, id: &str, labels: &Labels) -> LabelPolicy {
        let project = match compose_project(labels).filter(|_| is_hook(labels)) {
            Some(name) => timeout(LOOKUP_TIMEOUT, env.engine.containers_of(name))
                .await
                .ok()
                .and_then(std::result::Result::ok),
            None => Some(Vec::new()),
        };
        let inherited = project.as_deref().and_then(|all| inherit(labels, all));
        let (id, labels) = inherited.as_ref().map_or((id, labels), |it| (it.0, &it.1));
        let misplaced = self.misplaced_labels(env, id, labels).await;
        let mut found = LabelPolicy::new(labels, &misplaced, env.check_rules);
        // A hook has no traffic while its service's rules are unknown.
        found.policy.pending = project.is_none();
        found
    }

    /// Records on disk that a container has rules. When Docker next starts, it restarts containers before its API can
    /// report their labels.
    async fn remember_rules(
        &self,
        env: &Env,
        id: &str,
        labels: &Labels,
        policy: &EndpointPolicy,
    ) -> Result<()> {
        if policy.has_rules() {
            let misplaced = self.misplaced_labels(env, id, labels).await;
            env.state.change(|all| all.restricted.insert(id.to_owned(), misplaced.clone()))?;
        }
        Ok(())
    }

    /// Returns the keys of netnode labels that the container's Compose file has only under `deploy.labels`, where they
    /// have no effect. Keys saved earlier in the state file take precedence over the Compose file, so that moving that
    /// file never lifts the container's restrictions.
    async fn misplaced_labels(&self, env: &Env, id: &str, labels: &Labels) -> BTreeSet<String> {
        match env.state.misplaced_labels(id) {
            Some(stored) => stored,
            None => self.deploy_labels.misplaced(id, labels).await,
        }
    }
}

/// Whether any policy rules exist that might apply to this endpoint. Used when Docker's API can't tell which container
/// the endpoint belongs to.
async fn may_have_rules(env: &Env, endpoint: &Endpoint) -> Result<bool> {
    if !env.state.snapshot().restricted.is_empty() || has_stored_rules(env).await? {
        return Ok(true);
    }
    let network = env.node.networks().await?.into_iter().find(|it| it.id == endpoint.network);
    Ok(network.is_some_and(|it| it.options.contains_key("isolate")))
}

async fn has_stored_rules(env: &Env) -> Result<bool> {
    for table in RULE_TABLES {
        if tables::has_rows(env, table).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Adds the container's name to the names by which policy rules match this endpoint, in case the endpoint itself has a
/// different name.
async fn add_name(
    env: &Env,
    policy: &mut EndpointPolicy,
    (container, labels): (&str, &Labels),
    endpoint: &Endpoint,
) -> Result<()> {
    let name = dns_names((container, ""), labels, &[], &env.local_node().await?.name).name;
    if let Err(at) = policy.services.binary_search(&name)
        && name != endpoint.name
    {
        policy.services.insert(at, name);
    }
    Ok(())
}

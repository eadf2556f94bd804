//! Keeps the upgrade from release 0.5.0 from stopping or hiding a container, and respects the hosts that still run it.

use netnode_api::{
    compose::{Instance, InstanceKind, InstanceOrigin, OnHost, Projects},
    node::MemberState,
};

use super::{Facts, Holders, start::placed_elsewhere};
use crate::{
    env::Env, error::Result, labels::names::compose_project, services::usage_table,
    state::Inherited,
};

impl Holders {
    /// Records what has run on this host, when Docker first answers after the upgrade.
    pub(super) async fn inherit(&self, env: &Env) -> Result<()> {
        if env.state.is_inherited(|_| true) {
            return Ok(());
        }
        let _writing = self.writing.lock().await;
        if env.state.is_inherited(|_| true) {
            return Ok(());
        }
        let (containers, projects) = (env.engine.containers().await?, env.node.projects().await?);
        let mut found = Inherited::default();
        for container in containers.iter().filter(|it| !it.is_new()) {
            let facts = Facts::listed(env, container);
            if facts.networks.is_empty() {
                continue;
            }
            found.projects.extend(compose_project(facts.labels).cloned());
            found.holders.extend(self.describe(env, &facts).await?.1.iter().map(Instance::key));
            if let Some((_, project, service)) = facts.key()
                && !placed_elsewhere(env, &projects, &facts, (&project, &service)).is_empty()
            {
                found.misplaced.insert((project, service));
            }
        }
        if let Err(error) = env.state.change(|all| all.inherited = Some(found.clone())) {
            tracing::warn!(%error, "failed to record the containers from before the upgrade");
        }
        Ok(())
    }
}

/// Adds an instance for each host that has data of these services, but records that only in the format of release 0.5.0.
pub(super) async fn add_earlier_hosts(
    env: &Env,
    projects: &mut Projects,
    services: &[Instance],
) -> Result<()> {
    for local in services.iter().filter(|it| it.kind == InstanceKind::Data) {
        let Some(name) = &local.service_name else { continue };
        let usages = usage_table::usages(env, &format!("{name}/")).await?;
        let own = &env.local_node().await?.id;
        for node in usages.unrecorded_hosts(projects, local).into_iter().filter(|it| *own != *it) {
            let mut members = env.node.members().await?.into_iter();
            let member = members.find(|it| it.id == node && it.state != MemberState::Left);
            let Some(member) = member else { continue };
            projects.instances.push(OnHost {
                host: member.name.unwrap_or(member.id),
                host_id: node,
                // The rank follows a stored instance, and precedes an instance that is only about to start.
                record: Instance {
                    rank: projects.own_instance(local).map_or(0, |_| i64::MAX),
                    origin: InstanceOrigin::Upgrade,
                    is_removed: false,
                    ..local.clone()
                },
                ..OnHost::default()
            });
        }
    }
    Ok(())
}

//! Keeps the upgrade from release 0.5.0 from stopping or hiding a container, and respects the hosts that still run it.

use netnode_api::{
    compose::{Instance, InstanceKind, InstanceOrigin, OnHost, Projects},
    node::MemberState,
};

use super::{Facts, Holders, start::placed_elsewhere};
use crate::{env::Env, error::Result, labels::names::compose_project, services::usage_table};

impl Holders {
    /// Records what an earlier release has run on this host, when Docker first answers after netnode's start.
    pub(crate) async fn inherit(&self, env: &Env) -> Result<()> {
        self.has_inherited.get_or_try_init(|| self.record_inherited(env)).await.copied()
    }

    async fn record_inherited(&self, env: &Env) -> Result<()> {
        let (containers, projects) = (env.engine.containers().await?, env.node.projects().await?);
        env.state.record_services(&containers, Some(&projects));
        let known = env.state.snapshot().inherited;
        let is_first_upgrade = known.is_none();
        let own = &env.local_node().await?.id;
        let usages =
            if is_first_upgrade { None } else { Some(usage_table::usages(env, "").await?) };
        let mut found = known.unwrap_or_default();
        for container in containers.iter().filter(|it| !it.is_new()) {
            let facts = Facts::listed(env, container);
            if facts.networks.is_empty() {
                continue;
            }
            let mut instances = self.describe(env, &facts).await?.1;
            // After a rollback, release 0.5.0 deletes the rows that it has no use for, and may leave the state file alone.
            if let Some(usages) = &usages {
                instances.retain(|it| usages.unrecorded_hosts(&projects, it).contains(&**own));
            }
            found.holders.extend(instances.iter().map(Instance::key));
            if !is_first_upgrade {
                continue;
            }
            found.projects.extend(compose_project(facts.labels).cloned());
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

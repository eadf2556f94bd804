//! Reports policy rules that are invalid, or that this host or an older host can't enforce.

use netdb::Stopped;
use netnode_api::doctor::{Cause, Finding};
use netnode_plan::{
    access::{entries, normalise},
    records::{Feature, PolicyLabels, StoredRule},
    tables::Rows,
};

use super::fault;
use crate::{cluster::compat, diagnose::Context};

pub(super) async fn examine(context: &Context) -> Result<Vec<Finding>, Stopped> {
    let Context { db, networks, endpoints, .. } = context;
    let (catalog, tables) = (networks.catalog(), networks.tables().rows.borrow().clone());
    let mut faults = Vec::new();
    for endpoint in endpoints.list() {
        let (local, name) = (&endpoint.local, &endpoint.local.name);
        if let Err(why) = endpoints.check_policy(local).await {
            faults.push(format!("the policy rules of {name} cannot be applied: {why}"));
        }
        // The Docker plugin reports the labels of its containers.
        let is_docker = local.key.as_ref().is_some_and(|key| key.starts_with(netnode_docker::KEY));
        for (direction, list) in local.policy.lists().filter(|_| !is_docker) {
            if let Some(error) = entries(list).find_map(|it| normalise(direction, it).err()) {
                faults.push(format!(
                    "the label netnode.{direction} of {name} has an {error}. That rule allows nothing; correct the \
                     label and recreate the container"
                ));
            }
        }
    }
    for (id, listed) in catalog.iter() {
        for StoredRule { subject, direction, rule, .. } in catalog.rules(id) {
            if let Err(error) = normalise(*direction, rule) {
                faults.push(format!(
                    "{subject} on network {} has an {error}. That rule allows nothing; upgrade this host, or remove \
                     the rule with `netdbctl policy rm`",
                    listed.record.name
                ));
            }
        }
    }
    if (catalog.has_policies() || tables.iter().any(|(_, rows)| has_rules(rows)))
        && let Err(error) = compat::check(db, Feature::Policies).await?
    {
        faults.push(format!("policy rules exist, but not every host enforces them: {error}"));
    }
    Ok(faults.into_iter().map(|what| fault(Cause::Network, what)).collect())
}

fn has_rules(rows: &Rows) -> bool {
    rows.records().filter_map(|(holder, _)| rows.labels(*holder)).any(PolicyLabels::has_rules)
}

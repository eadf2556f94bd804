//! Reports gaps in network policies (ways in which traffic escapes their rules), policy labels that have no effect, and
//! hosts that can't enforce policies or have brought back removed rules.

use netdb::Stopped;
use netnode_api::doctor::{Cause, Finding};
use netnode_docker::ignored_network_labels;
use netnode_plan::{
    records::{Feature, PolicyLabels, StoredRule},
    tables::{Rows, catalog::Catalog},
};

use super::{Inputs, fault, limit, network_fault};
use crate::{
    cluster::{compat, members::host_name_in},
    diagnose::Context,
    networks::api,
    policies::listing::{HostMembers, HostState, Listed, Overview},
};

/// Maximum number of policy gaps (ways for traffic to bypass the rules) that one `doctor` run reports.
const MAX_GAPS: usize = 20;

pub(super) async fn examine(inputs: &Inputs<'_>) -> Result<Vec<Finding>, Stopped> {
    let Context { db, networks, endpoints, policies, .. } = inputs.context;
    let (catalog, tables) = (networks.catalog(), networks.tables().rows.borrow().clone());
    let mut faults = Vec::new();
    for (id, listed) in catalog.iter() {
        let network = api::network(id, listed);
        let ignored = ignored_network_labels(&network.name, &network.labels);
        faults.extend(ignored.map(|what| network_fault(Cause::Network, &network.name, what)));
    }
    let stored = networks.stored_rules();
    let unbound = stored.unbound();
    if !unbound.is_empty() && compat::has_older_hosts(db, Feature::OrderedCommands).await? {
        let rest = "hosts with an older netnode don't enforce";
        faults.extend(about_rules(&catalog, unbound, rest, |rule, name| {
            format!(
                "hosts with an older netnode don't enforce {rule} on the recreated network {name} yet. Start or \
                 upgrade those hosts, or add the rule again with `netdbctl policy`"
            )
        }));
    }
    let rest = "hosts with an older netnode have brought back";
    let revived = about_rules(&catalog, stored.revived(), rest, |rule, name| {
        format!(
            "{rule} on network {name} was removed, but a host with an older netnode has stored it again. If nobody \
             added the rule there, remove it with `netdbctl policy rm`. To keep it, add it again on this host"
        )
    });
    faults.extend(revived.into_iter().map(|it| Finding { is_fault: false, ..it }));
    let has_own_rules = catalog.has_policies()
        || endpoints.planning.locals().values().any(|it| it.policy.has_rules());
    if (has_own_rules || tables.iter().any(|(_, rows)| has_rules(rows)))
        && let Err(error) = compat::check(db, Feature::Policies).await?
    {
        let what = format!("policy rules exist, but not every host enforces them: {error}");
        faults.push(fault(Cause::Network, what));
    }
    // Report this host's policy gaps here only in a passive run, as used by `status` and the dashboard. A full `doctor`
    // run collects the gaps of all hosts separately.
    if has_own_rules && inputs.is_passive {
        let name = host_name_in(&inputs.members, db.id());
        let own =
            HostMembers { name, state: HostState::Own, members: policies.own_members().await };
        faults.extend(gaps(&Overview::new(catalog, vec![own])));
    }
    Ok(faults)
}

/// Returns a fault for each rule, which `describe` builds from the rule's description and its network's name. Beyond the
/// limit, one fault says that `rest` applies to more rules.
fn about_rules(
    catalog: &Catalog,
    rules: Vec<StoredRule>,
    rest: &str,
    describe: impl Fn(&str, &str) -> String,
) -> Vec<Finding> {
    let finding = |StoredRule { network, subject, direction, rule }| {
        let name = catalog.get(network)?.record.name.as_str();
        let what = describe(&format!("the {direction} rule {rule} of {subject}"), name);
        Some(network_fault(Cause::Network, name, what))
    };
    let mut all = rules.into_iter().filter_map(finding).collect();
    limit(&mut all, MAX_GAPS, |more| fault(Cause::Network, format!("{rest} {more} more rules")));
    all
}

pub(super) fn gaps(overview: &Overview) -> Vec<Finding> {
    let all = overview.policies().into_iter().flat_map(|Listed { faults, .. }| faults);
    let all: std::collections::BTreeSet<_> = all.collect();
    let mut all = all.into_iter().map(|what| fault(Cause::Network, what)).collect();
    let rest = "more gaps; run `netdbctl policy ls` to list them";
    limit(&mut all, MAX_GAPS, |more| fault(Cause::Network, format!("policies have {more} {rest}")));
    all
}

fn has_rules(rows: &Rows) -> bool {
    rows.records().filter_map(|(holder, _)| rows.labels(*holder)).any(PolicyLabels::has_rules)
}

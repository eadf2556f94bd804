//! Reports names that several Compose projects share.
//!
//! Stacks from one template share names such as `db` and work well, so a shared name is a fault only if it fails for a
//! container that has used it, or if recreating a container would move it to other data.

use std::collections::{BTreeMap, BTreeSet};

use netdb::Stopped;
use netnode_api::{
    compose::shell_word,
    doctor::{Cause, Finding},
};
use netnode_plan::host::dns::{Contender, lookup_order};

use super::{fault, limit, warning};
use crate::{
    cluster::projects,
    diagnose::{Context, Fault, list, shared_names},
    dns::shared_names::{Conflict, NamedSandboxes, SharedName},
};

const MAX_FINDINGS: usize = 12;

pub(super) async fn examine(context: &Context) -> Result<Vec<Finding>, Stopped> {
    let sandboxes = sandboxes(context);
    let (mut all, conflicts) =
        (switches(context.dns.switches(&sandboxes)), context.dns.conflicts(&sandboxes));
    if !conflicts.is_empty() {
        // A service that has not run since the upgrade has no label for its data.
        let projects = projects::read(&context.db).await?;
        // Two services often share several names, which needs one note unless a container has used the name.
        let mut seen = BTreeSet::new();
        let is_new = |it: &&Conflict| {
            let services =
                it.contest.contenders.iter().map(|it| it.service.clone()).collect::<Vec<_>>();
            seen.insert(services) || !it.askers.is_empty()
        };
        all.extend(conflicts.iter().filter(is_new).filter_map(|it| {
            let network = it.network.to_string();
            let on_network =
                projects.instances.iter().filter(|it| it.record.networks.contains(&network));
            conflict(it, |of| {
                of.has_data || on_network.clone().any(|it| it.record.serves(&of.full_name))
            })
        }));
    }
    all.sort_by_key(|it| !it.is_fault);
    let rest = "more findings about shared names are not shown; run `netdbctl service ls` to see the conflicts";
    limit(&mut all, MAX_FINDINGS, |more| warning(Cause::Container, format!("{more} {rest}")));
    Ok(all)
}

fn sandboxes(context: &Context) -> NamedSandboxes {
    let mut all = BTreeMap::new();
    for local in context.endpoints.list().iter().map(|it| &it.local).filter(|it| !it.is_waiting()) {
        let (_, networks) =
            all.entry(local.netns.clone()).or_insert_with(|| (local.name.to_string(), Vec::new()));
        networks.push((local.network, local.gw_priority));
    }
    let catalog = context.networks.catalog();
    all.into_iter().map(|(path, (name, on))| (path, (name, lookup_order(on, &catalog)))).collect()
}

/// Returns one finding for all containers in which a name switches in the same way.
fn switches(all: Vec<(String, SharedName)>) -> Vec<Finding> {
    let mut groups = BTreeMap::new();
    for (container, shared) in all {
        let text = shared_names::switch(&[], &shared);
        groups.entry(text).or_insert_with(|| (Vec::new(), shared)).0.push(container);
    }
    let finding = |(mut containers, shared): (Vec<String>, SharedName)| {
        containers.sort();
        let Fault { what, advice, .. } = shared_names::switch(&containers, &shared);
        let SharedName { now, recreated, .. } = &shared;
        let mut services = now.contest.winners().chain(recreated.contest.winners());
        // A container outside the projects, which may never use the name, only loses some of its servers.
        let is_narrowed = !recreated.contest.is_own
            && recreated.local.is_empty()
            && recreated.services().is_subset(&now.services());
        let is_fault = !is_narrowed && services.any(|it| it.has_data);
        Finding { is_fault, ..fault(Cause::Container, format!("{what}. {advice}")) }
    };
    groups.into_values().map(finding).collect()
}

fn conflict(
    Conflict { name, contest, askers, .. }: &Conflict,
    has_data: impl Fn(&Contender) -> bool,
) -> Option<Finding> {
    let holder = contest.winners().find(|it| has_data(it))?;
    let (held_by, network) = (&holder.full_name, &holder.network);
    let rivals = contest.contenders.iter().filter(|it| !it.answers);
    let rivals = rivals.filter(|it| it.project.is_none() || it.project != holder.project);
    let is_stopped = contest.is_restricted && contest.winners().all(|it| !it.is_running);
    if let Some(rival) = rivals.clone().find(|it| is_stopped && it.is_running)
        && (has_data(rival) || !askers.is_empty())
    {
        let (rival, remove) = (&rival.full_name, shell_word(&holder.service));
        let clients = if askers.is_empty() {
            "containers of other projects".to_owned()
        } else {
            list(askers)
        };
        let what = format!(
            "the name {name} on network {network} does not work for {clients}: it stays with service {held_by}, which \
             has data but is not running, and does not move to {rival}. Start {held_by} or its host, or use the full \
             name {rival}. If you no longer need {held_by}, free the name with `netdbctl service rm {remove}`, which \
             deletes no volume"
        );
        return Some(Finding { is_fault: !askers.is_empty(), ..fault(Cause::Container, what) });
    }
    let rival = rivals.clone().find(|it| has_data(it))?;
    let services =
        list(contest.contenders.iter().filter(|it| has_data(it)).map(|it| &it.full_name));
    let older = contest.contenders.iter().take_while(|it| !it.answers).find(|it| has_data(it));
    let until = older.map_or_default(|it| format!(", but only until {} starts", it.full_name));
    let others =
        if askers.is_empty() { String::new() } else { format!(", such as {},", list(askers)) };
    let what = format!(
        "services {services} have separate data, and share the name {name} on network {network}. The name leads to a \
         container's own project if possible. Other containers{others} reach {held_by}{until}. To choose a service, \
         use its full name, such as {}",
        rival.full_name
    );
    Some(warning(Cause::Container, what))
}

#[cfg(test)]
mod tests {
    use netnode_plan::{host::dns::Contest, records::NetworkId};

    use super::*;

    /// Each service is given as whether it has data, is running, and answers.
    fn report(services: [(bool, bool, bool); 2], askers: &[&str]) -> Option<Finding> {
        let contender = |(project, (has_data, is_running, answers)): (&str, _)| Contender {
            full_name: format!("{project}_db"),
            service: format!("{project}_db.shared"),
            network: "shared".into(),
            project: Some(project.into()),
            has_data,
            is_running,
            answers,
        };
        let contenders: Vec<_> = ["one", "two"].into_iter().zip(services).map(contender).collect();
        let is_restricted = contenders.iter().any(|it| it.answers && it.has_data);
        let contest = Contest { contenders, is_own: false, is_restricted };
        let askers = askers.iter().map(ToString::to_string).collect();
        let found = Conflict { network: NetworkId::default(), name: "db".into(), contest, askers };
        conflict(&found, |it| it.has_data)
    }

    #[test]
    fn a_shared_name_is_a_fault_only_if_it_fails_for_a_container_that_has_used_it() {
        let (running, stopped, rival) =
            ((true, true, true), (true, false, true), (true, true, false));
        for (services, askers, is_fault, text) in [
            ([running, rival], &[][..], false, "Other containers reach one_db."),
            ([running, rival], &["proxy"], false, "such as proxy, reach one_db."),
            ([stopped, rival], &[], false, "does not move to two_db"),
            ([stopped, rival], &["proxy"], true, "`netdbctl service rm one_db.shared`"),
            ([stopped, (false, true, false)], &["proxy"], true, "does not work for proxy"),
            (
                [(true, false, false), running],
                &[],
                false,
                "reach two_db, but only until one_db starts",
            ),
        ] {
            let found = report(services, askers).unwrap();
            assert!(found.is_fault == is_fault && found.what.contains(text), "{found:?}");
        }
        for services in [[(false, true, true), rival], [running, (false, true, false)]] {
            assert_eq!(report(services, &["proxy"]), None);
        }
    }
}

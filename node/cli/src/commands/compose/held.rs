//! Compares the services that would run on this host with the hosts that hold their data. This module does no I/O.

use std::collections::BTreeSet;

use netnode_api::compose::{Instance, OnHost, allows_several_hosts, shell_word};

use super::{
    assignment::words, docker::Storage, model::unescape, placement::data_mounts, plan::Facts,
};

/// The other hosts that hold services which would run here. `local` is `None` if the project isn't placed on this host.
pub(super) fn remote_holders<'a>(
    facts: &'a Facts,
    local: Option<&'a BTreeSet<String>>,
) -> impl Iterator<Item = &'a OnHost<Instance>> {
    let is_in_file = |name: &String| facts.project.networks.values().any(|it| it.name == *name);
    facts.projects.remote_holders(&facts.project.name).filter(move |it| {
        let Instance { service, networks, network_names, is_lasting, .. } = &it.record;
        // The row of a volume outlasts its removal from the file, but a container without data is never refused.
        let is_guarded = facts.project.services.get(service).is_some_and(|found| {
            !allows_several_hosts(&found.labels)
                && (!is_lasting || data_mounts(&facts.project, found).next().is_some())
        });
        let existing = facts.cluster.iter().filter(|it| networks.contains(&it.id));
        is_guarded
            && local.is_none_or(|it| it.contains(service))
            && network_names.iter().chain(existing.map(|it| &it.name)).any(is_in_file)
    })
}

/// Refuses to run a service that has run on this host, while another host holds it only because it started first there.
/// This host's other services would otherwise switch to that host's data.
pub(super) fn check_first_host(
    facts: &Facts,
    local: Option<&BTreeSet<String>>,
    storage: &Storage,
) -> BTreeSet<String> {
    let unchosen = remote_holders(facts, local).filter(|it| !it.record.is_promoted());
    let ordered = if facts.has_ordered_flag { " --ordered" } else { "" };
    let refusal = |holder: &OnHost<Instance>| {
        let (name, compose) = (&holder.record.service, &facts.command);
        let (data, word) = (data_of(facts, name, storage)?, shell_word(name));
        Some(format!(
            "service {name} has data on this host, {} ({data}), but {} holds the service, because it started there \
             first on the cluster's network. Nothing was changed. If this host has the data that you want, run \
             `netdbctl {compose} promote {word}` here. If the other host has it, leave the service out, with \
             `netdbctl {compose} place --drop {word}{ordered}` here",
            facts.host,
            holder.shown_host()
        ))
    };
    unchosen.filter_map(refusal).collect()
}

/// Tells how to move the services that would run here, but whose data is on another host.
pub(super) fn promotions(facts: &Facts, local: Option<&BTreeSet<String>>) -> Vec<String> {
    let advice = remote_holders(facts, local).map(|it| {
        let service = shell_word(&it.record.service);
        format!(
            "{service} has its data on {}, so it won't start here. If you have moved the data to this host or deleted \
             it there, run `netdbctl {} promote {service}`",
            it.shown_host(),
            facts.command
        )
    });
    advice.collect()
}

/// Reports the services that this host holds, and that are also placed on hosts where they can't start.
pub(super) fn placed_twice(facts: &Facts, local: &BTreeSet<String>) -> Vec<String> {
    let warning = |name: &String| {
        let others = facts.projects.hosts_of(&facts.project.name, name).filter(|it| !it.is_self);
        let others = words(others.map(|it| &it.host));
        (!others.is_empty() && holder(facts, name)?.is_self).then(|| {
            format!(
                "service {name} is also placed on {others}, but this host holds it. Unless you are moving the service \
                 there, run `netdbctl compose place --drop {}` there",
                shell_word(name)
            )
        })
    };
    local.iter().filter_map(warning).collect()
}

/// Refuses to take a service from a host that has data of it, unless the user passes `--drop`. That includes a service
/// that an update has added or renamed, because the previous override file let it start here.
pub(super) fn check_data(
    facts: &Facts,
    local: &BTreeSet<String>,
    dropped: &[String],
    storage: &Storage,
) -> Vec<String> {
    let previous = facts.projects.own_placement(&facts.project.name);
    let leaves = |name: &&String| {
        let could_run = previous.is_none_or(|it| !it.removed.contains(*name));
        could_run && !local.contains(*name) && !dropped.contains(name)
    };
    let refusal = |name: &String| {
        let (data, word) = (data_of(facts, name, storage)?, shell_word(name));
        let keep = "Name it with this host's other services in `netdbctl compose place`";
        let drop = format!(
            "pass `--drop {word}` to `netdbctl compose place`; `docker compose up --remove-orphans` then removes its \
             container"
        );
        let advice = match holder(facts, name) {
            Some(it) if it.is_self => format!(
                "and this host holds the service. {keep}. To move it with its data, run `netdbctl compose move {word} \
                 HOST`"
            ),
            Some(it) => format!(
                "but {} holds the service. To leave this host's data unused, {drop}. If this host has the data that \
                 you want, run `netdbctl compose promote {word}` here instead",
                it.shown_host()
            ),
            None => format!(
                "which doesn't move to another host. {keep}. To take it off this host anyway, {drop}"
            ),
        };
        Some(format!("service {name} has data on this host ({data}), {advice}"))
    };
    facts.project.services.keys().filter(leaves).filter_map(refusal).collect()
}

/// The host that alone has the names of a service.
fn holder<'a>(facts: &'a Facts, service: &str) -> Option<&'a OnHost<Instance>> {
    let all = facts.projects.instances.iter().filter(|it| {
        it.record.cluster_project() == facts.project.name && it.record.service == service
    });
    all.filter(|it| facts.projects.is_only_holder(it)).max_by_key(|it| it.is_self)
}

/// Describes a service's data on this host. A directory alone proves nothing, because users copy it with the project, and
/// neither does an empty volume.
fn data_of(facts: &Facts, name: &str, storage: &Storage) -> Option<String> {
    let project = &facts.project;
    let mut own = facts.projects.instances.iter().filter(|it| it.is_self).map(|it| &it.record);
    let is_recorded = own.any(|it| it.project == project.name && it.service == name);
    let has_run = is_recorded || storage.started.contains(name);
    let mut found = data_mounts(project, project.services.get(name)?).filter_map(|mount| {
        match project.volume(mount).map(|it| &it.name) {
            Some(volume) => {
                let is_used = has_run || !storage.empty_volumes.contains(volume);
                (storage.volumes.contains(volume) && is_used).then(|| format!("volume {volume}"))
            }
            None => has_run.then(|| unescape(&mount.source.to_string_lossy())),
        }
    });
    found.next().or_else(|| {
        storage.with_anonymous_volume.contains(name).then(|| "an anonymous volume".into())
    })
}

//! Decides whether a container may start. Whether the other host is up changes nothing.

use alloc::{collections::BTreeSet, string::String, vec::Vec};

use netnode_api::compose::{Instance, InstanceOrigin, OnHost, Placement, Projects};

/// Returns the record to store before a container starts, unless it is stored already. The record keeps other hosts from
/// starting the service at the same time, and ends if the start fails.
///
/// # Errors
/// The holder, if it excludes the container. A copy from before the upgrade starts until the user promotes a host.
pub fn admit<'a>(
    projects: &'a Projects,
    local: &Instance,
    now_us: i64,
) -> Result<Option<Instance>, &'a OnHost<Instance>> {
    let stored = projects.own_instance(local).map(|it| &it.record);
    let own = projects.continued(local, now_us);
    let holder = projects.holder_over(&own).or_else(|| {
        // The holder may have run `down`, which removed the network.
        let is_alone = stored.is_none() && projects.ranking(&own.record).is_empty();
        let named = projects.all_instances().filter(|it| it.record.competes_by_name_with(local));
        let first = named.filter(|_| is_alone).min_by_key(|it| it.record.rank)?;
        projects.excludes(first, &projects.continued(local, i64::MAX)).then_some(first)
    });
    let is_known = stored.is_none_or(|it| it.rank == own.record.rank);
    let is_excused = |holder: &&OnHost<Instance>| {
        own.record.predates_rule() && is_known && !holder.record.is_promoted()
    };
    if let Some(holder) = holder.filter(|it| !is_excused(it)) {
        return Err(holder);
    }
    let Instance { networks, network_names, host_project, rank, .. } = own.record.clone();
    let row = match stored {
        Some(stored) => Instance { networks, network_names, host_project, rank, ..stored.clone() },
        None if local.predates_rule() => own.record,
        None => Instance { origin: InstanceOrigin::Starting, ..own.record },
    };
    Ok(Some(row).filter(|row| stored != Some(row)))
}

/// The hosts on which a service is placed, unless this host is among them. `networks` are the names of the container's
/// cluster networks, which tell a placed project from an unrelated project with the same name.
pub fn placed_elsewhere<'a>(
    projects: &'a Projects,
    (project, service): (&'a str, &'a str),
    networks: &BTreeSet<String>,
) -> Vec<&'a OnHost<Placement>> {
    let hosts: Vec<_> = projects.hosts_of(project, service).collect();
    let is_related = projects.own(project).is_some()
        || projects.own_placement(project).is_some()
        || hosts.iter().any(|it| !it.record.networks.is_disjoint(networks));
    if is_related && hosts.iter().all(|it| !it.is_self) { hosts } else { Vec::new() }
}

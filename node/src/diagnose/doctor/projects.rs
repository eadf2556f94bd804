//! Reports the services that keep data on several hosts, and the values of `netnode.service` that several projects use.

use netdb::{NetDb, Stopped};
use netnode_api::{
    compose::{Instance, InstanceKind, OnHost, Projects, SERVICE_LABEL, VOLUMES_LABEL, shell_word},
    doctor::{Cause, Finding},
};

use super::{docker::usages, fault, limit};
use crate::cluster::{members::host_name_in, projects};

const MAX_FINDINGS: usize = 20;

type Row = OnHost<Instance>;

pub(super) async fn copies(db: &NetDb) -> Result<Vec<Finding>, Stopped> {
    let all = projects::read(db).await?;
    let is_own = |(later, first): &(&Row, &Row)| {
        (later.is_self || first.is_self) && !later.record.is_removed
    };
    let hidden = all.copies().filter(is_own).map(|(copy, first)| match copy.record.kind {
        InstanceKind::Data => describe(copy, first),
        InstanceKind::Label => {
            describe_label(copy, first, "The name leads only to the first of them")
        }
    });
    let undecided = all.undecided().filter(is_own).map(|(later, first)| match later.record.kind {
        InstanceKind::Data => describe_split(first, &later.host),
        InstanceKind::Label => describe_label(later, first, "They share its requests"),
    });
    let mut found: Vec<_> = hidden.chain(undecided).chain(of_former_hosts(&all)).collect();
    let (usages, members) = (usages(db, None).await?, db.members().await?);
    for own in all.instances.iter().filter(|it| it.is_self && !it.record.is_removed) {
        let nodes = usages.unrecorded_hosts(&all, &own.record);
        let nodes = nodes.iter().filter(|_| !all.choice(&own.record).allows_copies);
        for host in nodes.filter_map(|it| Some(host_name_in(&members, it.parse().ok()?))) {
            found.push(format!("{}. Upgrade netnode on {host} first", describe_split(own, &host)));
        }
    }
    let mut found = found.into_iter().map(|what| fault(Cause::Container, what)).collect();
    limit(&mut found, MAX_FINDINGS, |more| {
        fault(
            Cause::Container,
            format!("{more} more services run on several hosts with separate data"),
        )
    });
    Ok(found)
}

/// Describes the services of this host's projects that can't start anywhere, because a former host holds them.
fn of_former_hosts(all: &Projects) -> impl Iterator<Item = String> {
    let is_needed = |it: &&Row| {
        let Instance { project, service, networks, .. } = &it.record;
        let own = all.own(project).filter(|own| !own.networks.is_disjoint(networks));
        own.is_some_and(|own| own.services.contains_key(service))
    };
    let lost = all.instances.iter().filter(|it| it.is_lost && all.is_only_holder(it));
    lost.filter(is_needed).map(|it| {
        format!(
            "{} is down, because its data is on the former host {}. Restore the data on another host, and run `{}` \
             there before you start the service",
            it.record.shown_service(),
            it.host,
            it.record.command("promote"),
        )
    })
}

/// Describes a service whose names lead to separate data, because it ran on both hosts before the upgrade.
fn describe_split(first: &Row, other: &str) -> String {
    let (of, mut hosts) = (&first.record, [&*first.host, other]);
    hosts.sort_unstable();
    format!(
        "{} has a separate writable volume on each of the hosts {}, so clients see different data depending on \
         which host responds. Run `{}` on the host that has the data that you want. If each host should have its own \
         data, run `{}`, or add the label `{VOLUMES_LABEL}: per-host`. If the containers only read the mount, add `:ro`",
        of.shown_service(),
        hosts.join(", "),
        of.command("promote"),
        of.command("allow-copies"),
    )
}

fn describe_label(later: &Row, first: &Row, effect: &str) -> String {
    let [one, other] =
        [first, later].map(|it| format!("project {} on {}", it.record.project, it.shown_host()));
    format!(
        "{one} and {other} both have the label {SERVICE_LABEL}={}. {effect}. Give one of them another value, or run `{}` \
         on {} to move the name there. If they are replicas of one service, run `{}`",
        later.record.service,
        later.record.command("promote"),
        later.host,
        later.record.command("allow-copies"),
    )
}

/// netnode can't know which host has the right data, so each remedy has its condition, and the removal comes last.
fn describe(copy: &Row, first: &Row) -> String {
    let (of, host) = (&copy.record, &copy.host);
    let reason = if first.record.is_promoted() { "was promoted" } else { "ran the service first" };
    let (holder, state) = match (first.is_lost, first.record.is_removed) {
        (true, _) => ("The former host", "although it was removed or replaced"),
        (_, true) => ("Host", "although its container there has been removed"),
        _ => ("Host", "even while no container runs there"),
    };
    let mut remedies = [
        format!("If {host} has the data that you want, run `{}` there.", of.command("promote")),
        format!(
            "If the containers are members of one cluster, or their volumes are only caches, run `{}`.",
            of.command("allow-copies")
        ),
    ];
    if of.has_other_names_than(&first.record) {
        remedies.reverse();
    }
    let remove = match &*of.project {
        "" => "docker rm -f CONTAINER".to_owned(),
        project => {
            format!("docker compose -p {} rm -sf {}", shell_word(project), shell_word(&of.service))
        }
    };
    format!(
        "{} has a second copy with its own data on host {host}. {holder} {} {reason}, so the service's name leads only \
         there, {state}. {} If you started the copy by mistake, run `{remove}` on {host}, which keeps its volumes",
        of.shown_service(),
        first.host,
        remedies.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use netnode_api::compose::Participation;

    use super::*;

    fn on(host: &str, rank: i64, name: &str) -> OnHost<Instance> {
        let (project, service, names) = ("shop".into(), "db".into(), Some([name.into()].into()));
        let record = Instance { project, service, rank, names, ..Instance::default() };
        OnHost { host: host.into(), record, ..OnHost::default() }
    }

    #[test]
    fn a_former_host_that_holds_a_service_of_this_hosts_project_is_a_fault() {
        let networks = BTreeSet::from(["net".to_owned()]);
        let mut holder = on("b", 5, "db");
        holder.record.networks.clone_from(&networks);
        let services = [("db".into(), "postgres".into())].into();
        let record =
            Participation { project: "shop".into(), services, networks, ..Default::default() };
        let mut all = Projects::default();
        all.participants.push(OnHost { is_self: true, record, ..OnHost::default() });
        all.instances.push(holder);
        assert_eq!(of_former_hosts(&all).count(), 0);
        all.instances[0].is_lost = true;
        let found = of_former_hosts(&all).next().unwrap();
        assert!(found.contains("former host b") && found.contains("promote db"), "{found}");
        all.participants.clear();
        assert_eq!(of_former_hosts(&all).count(), 0);
    }

    #[test]
    fn the_advice_for_a_copy_names_the_first_host_and_ends_with_the_removal() {
        for (rank, name, reason, order) in [
            (5, "db-b", "Host a ran the service first", ["promote db", "allow-copies", "rm -sf"]),
            (-5, "db-b", "Host a was promoted", ["promote db", "allow-copies", "rm -sf"]),
            (5, "db-a", "Host a ran the service first", ["allow-copies", "promote db", "rm -sf"]),
        ] {
            let text = describe(&on("b", 9, "db-b"), &on("a", rank, name));
            assert!(text.contains(reason), "{text}");
            assert!(order.map(|it| text.find(it).unwrap()).is_sorted(), "{text}");
        }
    }
}

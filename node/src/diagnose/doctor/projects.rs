//! Reports the services of `netdbctl compose` that keep data on several hosts.

use netdb::{NetDb, Stopped};
use netnode_api::{
    compose::{Instance, OnHost, shell_word},
    doctor::{Cause, Finding},
};

use super::fault;
use crate::cluster::projects;

const MAX_FINDINGS: usize = 20;

pub(super) async fn copies(db: &NetDb) -> Result<Vec<Finding>, Stopped> {
    let all = projects::read(db).await?;
    let own = all.copies().filter(|(copy, first)| copy.is_self || first.is_self);
    let findings = own.filter(|(copy, _)| !copy.record.is_removed).take(MAX_FINDINGS);
    Ok(findings.map(|(copy, first)| fault(Cause::Container, describe(copy, first))).collect())
}

/// netnode can't know which host has the right data, so each remedy has its condition, and the removal comes last.
fn describe(copy: &OnHost<Instance>, first: &OnHost<Instance>) -> String {
    let (project, service) = (shell_word(&copy.record.project), shell_word(&copy.record.service));
    let (host, first_host) = (&copy.host, &first.host);
    let reason = if first.record.was_promoted_over(&copy.record) {
        "was promoted"
    } else {
        "ran the service first"
    };
    let state = if first.record.is_removed {
        "although its container there has been removed"
    } else {
        "even while no container runs there"
    };
    let mut remedies = [
        format!(
            "If {host} has the data that you want, run `netdbctl compose -p {project} promote {service}` there."
        ),
        format!(
            "If the containers are members of one cluster, or their volumes are only caches, run \
             `netdbctl compose -p {project} allow-copies {service}`."
        ),
    ];
    if copy.record.has_other_names_than(&first.record) {
        remedies.reverse();
    }
    format!(
        "service {service} of project {project} has a second copy with its own data on host {host}. Host {first_host} \
         {reason}, so the service's name leads only to {first_host}, {state}. {} If you started the copy by mistake, \
         run `docker compose -p {project} rm -sf {service}` on {host}, which keeps its volumes",
        remedies.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(host: &str, rank: i64, name: &str) -> OnHost<Instance> {
        let (project, service, names) = ("shop".into(), "db".into(), Some([name.into()].into()));
        let record = Instance { project, service, rank, names, ..Instance::default() };
        OnHost { host: host.into(), record, ..OnHost::default() }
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

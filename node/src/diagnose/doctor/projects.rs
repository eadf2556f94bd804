//! Reports the services of `netdbctl compose` that keep data on several hosts.

use netdb::{NetDb, Stopped};
use netnode_api::{
    compose::shell_word,
    doctor::{Cause, Finding},
};

use super::fault;
use crate::cluster::projects;

const MAX_FINDINGS: usize = 20;

pub(super) async fn copies(db: &NetDb) -> Result<Vec<Finding>, Stopped> {
    let all = projects::read(db).await?;
    let own = all.copies().filter(|(copy, first)| copy.is_self || first.is_self);
    let findings = own.take(MAX_FINDINGS).map(|(copy, first)| {
        let (project, service) = (shell_word(&copy.record.project), shell_word(&copy.record.service));
        let (copy, first) = (&copy.host, &first.host);
        let what = format!(
            "service {service} of project {project} has a second copy with its own data on host {copy}; its name leads \
             only to host {first}, even while no container runs there. On {copy}, remove the copy with \
             `docker compose -p {project} rm -sf {service}`, move the name to it with \
             `netdbctl compose -p {project} promote {service}`, or use both with \
             `netdbctl compose -p {project} allow-copies {service}`"
        );
        fault(Cause::Container, what)
    });
    Ok(findings.collect())
}

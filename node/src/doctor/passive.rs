//! What is wrong on this host, as far as that shows without asking all others: cheap enough for the dashboard to ask every host
//! again and again.

use netdb::{NetDb, Stopped};
use netnode_api::doctor::Finding;
use netnode_plan::host::firewall::{Barrier, Opening};
use serde::{Deserialize, Serialize};

use super::{back, firewall, host, of_advice, of_node, of_planned, refused::refused_by, wireguard};
use crate::{endpoints::Endpoints, networks::Networks, wireguard::WireGuard};

/// A finding, as hosts tell it to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportedFinding {
    pub(crate) finding: Finding,
    /// The rule that is missing, if that is the finding.
    pub(crate) rule: Option<MissingRule>,
}

/// A rule that a host's packet filter lacks. Another host builds the command from this, never from text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MissingRule {
    pub(crate) barrier: Barrier,
    pub(crate) opening: Opening,
    pub(crate) is_inside: bool,
}

impl MissingRule {
    /// The command that adds it; `None` if a name in it is no plain name.
    pub(crate) fn command(&self) -> Option<String> {
        self.barrier.is_sound().then(|| self.barrier.command(self.opening, self.is_inside))
    }
}

/// Examines this host. Faults of tunnels are those that its regular tests have found.
pub(crate) async fn examine(
    db: &NetDb,
    (networks, endpoints, link): (&Networks, &Endpoints, &WireGuard),
    of_containers: Vec<Finding>,
) -> Result<Vec<ReportedFinding>, Stopped> {
    let (info, members) = (db.info().await?, db.members().await?);
    let mut needs = firewall::needs(info.node.member.addr.port(), endpoints, &networks.catalog());
    needs.retain(|_| members.len() > 1);
    let closed =
        firewall::closed(db, needs.iter().map(|need| need.0).collect(), Vec::new()).await?;
    let rules = closed.into_iter().filter_map(|closed| {
        let (_, needed, is_used) = needs.iter().find(|need| need.0 == closed.opening)?;
        let finding = closed.finding(needed, *is_used);
        let firewall::Closed { barrier, opening, is_inside, .. } = closed;
        Some(ReportedFinding { finding, rule: Some(MissingRule { barrier, opening, is_inside }) })
    });
    let refused_by = refused_by(db, &info, &members).await?;
    let mut findings = of_node(db, &info, &members, refused_by.as_deref()).await?;
    findings.extend(endpoints.path_advice().iter().map(of_advice));
    findings.extend(host::examine(db, networks, endpoints).await?);
    findings.extend(wireguard::of_link(link));
    findings.extend(of_planned(db, (networks, endpoints), &members).await?);
    let others = findings.into_iter().chain(of_containers);
    Ok(rules.chain(others.map(|finding| ReportedFinding { finding, rule: None })).collect())
}

/// The fault if other hosts can't connect to this one. It asks those after it in the list, so that not all ask the same.
pub(crate) async fn tcp(db: &NetDb) -> Option<ReportedFinding> {
    let mut members = db.members().await.ok()?;
    let own = members.iter().position(|info| info.member.id == db.id());
    members.rotate_left(own.unwrap_or_default());
    Some(ReportedFinding { finding: back::reached(db, &members).await?, rule: None })
}

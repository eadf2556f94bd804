//! The local checks, which neither contact other hosts nor wait. `status`, the dashboard and `doctor` all
//! show these findings.

use netdb::{NetDb, Stopped};
use netnode_api::doctor::{Cause, Finding};
use netnode_kernel::Freshness;
use netnode_plan::host::firewall::{Barrier, Opening};
use serde::{Deserialize, Serialize};

use super::{back, finding_from_advice, firewall, host, node_findings, plan_findings, wireguard};
use crate::{endpoints::Endpoints, networks::Networks, wireguard::WireGuard};

/// A diagnostic finding in the form that is sent to other hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReportedFinding {
    pub(crate) finding: Finding,
    /// Set if the finding is about a missing firewall rule.
    pub(crate) rule: Option<MissingRule>,
}

/// A rule that a host's firewall lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MissingRule {
    pub(crate) barrier: Barrier,
    pub(crate) opening: Opening,
    pub(crate) is_inside: bool,
}

impl From<Finding> for ReportedFinding {
    fn from(finding: Finding) -> Self {
        Self { finding, rule: None }
    }
}

/// Runs the local checks. `refused_by` names the members that reject this host. Tunnel faults come from the
/// latest path tests.
pub(crate) async fn examine(
    db: &NetDb,
    (networks, endpoints, link): (&Networks, &Endpoints, &WireGuard),
    refused_by: Option<&str>,
    freshness: Freshness,
) -> Result<Vec<ReportedFinding>, Stopped> {
    let (info, members) = (db.info().await?, db.members().await?);
    let (closed, mut findings) =
        firewall::examine(db, endpoints, &networks.catalog(), freshness).await?;
    findings.extend(node_findings(db, &info, &members, refused_by).await?);
    findings.extend(endpoints.path_advice().iter().map(finding_from_advice));
    // The closed port is the cause of these findings.
    let is_closed = |opening: &Opening| closed.iter().any(|(it, _)| it.opening == *opening);
    if is_closed(&Opening::Udp(info.node.member.addr.port())) && refused_by.is_none() {
        findings.retain(|finding| finding.cause != Cause::CutOff);
    }
    if endpoints.tunnel_openings().iter().flatten().any(is_closed) {
        let of_paths: Vec<Finding> =
            endpoints.path_advice().iter().map(finding_from_advice).collect();
        findings.retain(|finding| !finding.is_safe || !of_paths.contains(finding));
    }
    findings.extend(host::examine(db, networks, endpoints).await?);
    findings.extend(wireguard::link_findings(link));
    findings.extend(wireguard::firewall_findings(link, &members, freshness).await);
    findings.extend(plan_findings(db, (networks, endpoints), &members).await?);
    let rules = closed.into_iter().map(
        |(firewall::BlockedPort { opening, dropper, is_inside }, finding)| {
            let rule = dropper.barrier().map(|barrier| MissingRule { barrier, opening, is_inside });
            ReportedFinding { finding, rule }
        },
    );
    Ok(rules.chain(findings.into_iter().map(ReportedFinding::from)).collect())
}

/// Tests inbound TCP connectivity. Each host asks its successors in the member list, to spread the load.
pub(crate) async fn check_inbound_tcp(db: &NetDb) -> Option<ReportedFinding> {
    let mut members = db.members().await.ok()?;
    let own = members.iter().position(|info| info.member.id == db.id());
    members.rotate_left(own.unwrap_or_default());
    back::check_inbound(db, &members).await.map(ReportedFinding::from)
}

//! Completes the Compose projects with the states of their hosts, which the judgement of placed services needs.

use netdb::{MemberState, NodeId, Stopped};
use netnode_api::compose::{HostSilence, Projects};
use netnode_lifecycle::cluster::PROTOCOL_0_5;

use super::{
    Context,
    survivors::hosts::{self, Absence},
};
use crate::cluster::projects;

pub(crate) async fn read(context: &Context) -> Result<Projects, Stopped> {
    let (db, mut all) = (&context.db, projects::read(&context.db).await?);
    all.activity = projects::records(db).await?;
    if all.placements.is_empty() {
        return Ok(all);
    }
    let (members, behind) = (db.members().await?, db.versions().await?.behind);
    let absences = hosts::absences(context, &members).await?;
    let is_old = |node| behind.iter().any(|it| it.0 == node && it.1 <= PROTOCOL_0_5);
    let silence = |node: NodeId| {
        let state = members.iter().find(|it| it.member.id == node).map(|it| it.state);
        match (absences.get(&node), state) {
            (Some((_, Absence::ShutDown(_))), _) => Some(HostSilence::ShutDown),
            (Some(_), _) | (_, Some(MemberState::Restarting)) => Some(HostSilence::NoDaemon),
            (_, None | Some(MemberState::Failed | MemberState::Left)) => Some(HostSilence::Down),
            _ => is_old(node).then_some(HostSilence::OldRelease),
        }
    };
    let others = all.placements.iter().filter(|it| !it.is_self).map(|it| &it.host_id);
    all.silent_hosts =
        others.filter_map(|id| Some((id.clone(), silence(id.parse().ok()?)?))).collect();
    // A host that has been rolled back leaves its last row behind.
    all.activity.retain(|it| !it.host_id.parse().is_ok_and(is_old));
    Ok(all)
}

/// The name under which a placed service appears among the cluster's services and in policy rules.
pub(crate) fn service_name(project: &str, service: &str) -> String {
    format!("{project}_{service}").to_ascii_lowercase()
}

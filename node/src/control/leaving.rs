//! Keeps a host from leaving with something that the remaining hosts need and that only this host has, or with
//! running containers, whose networks Docker would have to keep.

use std::collections::BTreeSet;

use netdb::{MemberState, NetDb};
use netnode_api::{
    compose::UnfinishedMove,
    error::{Code, Problem},
};
use netnode_docker::CLAIMS_TABLE;
use netnode_lifecycle::service_names::needed_elsewhere;

use super::{Control, hosts::HostRequest, problem::ApiError};
use crate::cluster::{projects, tables::cluster_table};

/// Something that would be lost, and how to save it.
struct Loss {
    what: String,
    remedy: String,
}

/// Names all losses at once, because `--force` accepts all of them.
pub(super) async fn check(control: &Control) -> Result<(), ApiError> {
    let losses = [
        held_services(&control.db).await?,
        unfinished_move(&control.db).await?,
        authority_key(control).await?,
        running_containers(control).await,
    ];
    let (what, remedies): (Vec<_>, Vec<_>) =
        losses.into_iter().flatten().map(|it| (it.what, it.remedy)).unzip();
    if what.is_empty() {
        return Ok(());
    }
    let message = format!("this host has not left, because it has {}", what.join(", and "));
    let hint = format!("{}. To leave anyway, pass --force", remedies.join("; "));
    Err(Problem::new(Code::Conflict, message).with_hint(hint).into())
}

async fn running_containers(control: &Control) -> Option<Loss> {
    let names = netnode_docker::connected_containers(control.docker.as_ref()?).await?;
    (!names.is_empty()).then(|| Loss {
        what: format!("containers that are running on netnode's networks ({})", names.join(", ")),
        remedy: format!("stop the containers with `docker stop {}`", names.join(" ")),
    })
}

async fn unfinished_move(db: &NetDb) -> Result<Option<Loss>, ApiError> {
    let (projects, own) = (projects::read(db).await?, db.id().to_string());
    let mut moves = projects.unfinished_moves().filter(UnfinishedMove::is_blocking);
    Ok(moves.find(|it| it.record.source.id == own || it.record.target.id == own).map(|it| Loss {
        what: format!("a part in an unfinished move of project {}", it.placement.record.project),
        remedy: format!("finish the move with `{}`", it.record.command(&it.record.target.name)),
    }))
}

async fn authority_key(control: &Control) -> Result<Option<Loss>, ApiError> {
    if !control.has_authority_key().await {
        return Ok(None);
    }
    let others = control.query_hosts(Vec::<bool>::new(), |_, _| HostRequest::AuthorityKey).await?;
    let answers: Vec<_> = others.items.iter().flat_map(|(_, answer)| answer).collect();
    let is_last_host = answers.is_empty() && others.silent.is_empty();
    let silent =
        if others.silent.is_empty() { "" } else { " (a host that is off or runs 0.5.0 can't)" };
    Ok((!is_last_host && !answers.contains(&&true)).then(|| Loss {
        what: format!("the authority key, which evicts hosts, and no other host reports a copy{silent}"),
        remedy: "copy the key with `netdbctl authority export` here and `netdbctl authority import` on another \
                 host, or keep it in a file with `netdbctl authority export --remove`"
            .to_owned(),
    }))
}

async fn held_services(db: &NetDb) -> Result<Option<Loss>, ApiError> {
    let (projects, members) = (projects::read(db).await?, db.members().await?);
    let others =
        members.iter().filter(|it| it.member.id != db.id() && it.state != MemberState::Left);
    let others: BTreeSet<_> = others.map(|it| it.member.id.to_string()).collect();
    let claims = cluster_table(db, CLAIMS_TABLE).await?.list("").await?;
    let claims = claims.iter().filter_map(|row| str::from_utf8(row.key()).ok()?.split_once('/'));
    let used: BTreeSet<_> = claims.filter(|it| others.contains(it.1)).map(|it| it.0).collect();
    let needed = needed_elsewhere(&projects, |network| used.contains(network));
    let services: Vec<_> = needed.iter().map(|it| it.shown_service()).collect();
    Ok(needed.first().map(|first| Loss {
        what: format!("the data of {}, which other hosts use", services.join(", ")),
        remedy: format!(
            "run `netdbctl compose move`, or copy the data to another host and run `{}` there, or else the service could \
             start with old or empty data",
            first.command("promote")
        ),
    }))
}

impl Control {
    /// A key that can't be read is of no use to the cluster.
    pub(super) async fn has_authority_key(&self) -> bool {
        self.db.authority().await.is_ok_and(|it| it.is_here)
    }
}

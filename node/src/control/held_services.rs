//! Keeps a host from leaving with the data of a service that other hosts use.

use std::collections::BTreeSet;

use netdb::{MemberState, NetDb};
use netnode_api::error::{Code, Problem};
use netnode_docker::CLAIMS_TABLE;
use netnode_lifecycle::service_names::needed_elsewhere;

use super::problem::ApiError;
use crate::cluster::{projects, tables::cluster_table};

pub(super) async fn check_none_is_needed(db: &NetDb) -> Result<(), ApiError> {
    let (projects, members) = (projects::read(db).await?, db.members().await?);
    let others =
        members.iter().filter(|it| it.member.id != db.id() && it.state != MemberState::Left);
    let others: BTreeSet<_> = others.map(|it| it.member.id.to_string()).collect();
    let claims = cluster_table(db, CLAIMS_TABLE).await?.list("").await?;
    let claims = claims.iter().filter_map(|row| str::from_utf8(row.key()).ok()?.split_once('/'));
    let used: BTreeSet<_> = claims.filter(|it| others.contains(it.1)).map(|it| it.0).collect();
    let needed = needed_elsewhere(&projects, |network| used.contains(network));
    let Some(first) = needed.first() else { return Ok(()) };
    let message = format!(
        "this host has the data of {}, which other hosts use, so it has not left",
        needed.iter().map(|it| it.shown_service()).collect::<Vec<_>>().join(", ")
    );
    let hint = format!(
        "copy the data to another host, and run `{}` there. To leave anyway, pass --force; another host can then start \
         the service with old or empty data",
        first.command("promote")
    );
    Err(Problem::new(Code::Conflict, message).with_hint(hint).into())
}

//! Whether other hosts can connect to this one by TCP: some are asked to try.

use std::{sync::Arc, time::Duration};

use netdb::{MemberInfo, MemberState, NetDb, may_name};
use netnode_api::doctor::{Cause, Finding};
use tokio::sync::Semaphore;

use super::{OPEN_PORT, fault, is_open};
use crate::members::{called, in_short};

const TOPIC: &str = "connect-back";
/// Members that are asked.
const ASKED: usize = 3;
/// Longest attempt; the asker waits for two seconds.
const TRYING: Duration = Duration::from_secs(1);
/// Attempts for others at a time; further ones are refused.
const AT_ONCE: usize = 16;

/// Connects to those who ask, at the address that they advertise and send from, until the node stops.
pub(crate) async fn serve(db: NetDb) {
    let mut requests = match db.serve(TOPIC).await {
        Ok(requests) => requests,
        Err(error) => {
            return tracing::error!(
                "failed to start the handler for TCP connectivity tests from other hosts: {error}"
            );
        }
    };
    let places = Arc::new(Semaphore::new(AT_ONCE));
    while let Some(request) = requests.next().await {
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else { continue };
        let Ok(members) = db.members().await else { return };
        let asker = members.iter().find(|info| info.member.id == request.from());
        let Some(at) = asker.map(|info| info.member.addr) else { continue };
        let (Ok(source), Ok(info)) = (db.source_of(request.from()).await, db.info().await) else {
            return;
        };
        let at = db.routes().await.unwrap_or_default().get(&request.from()).copied().unwrap_or(at);
        // Otherwise a member could have this host try any port anywhere.
        let is_own =
            source.is_some_and(|source| source.ip().to_canonical() == at.ip().to_canonical());
        if !is_own || !may_name(info.node.member.addr.ip(), at.ip()) {
            // It fails only if the node is stopping.
            let _ = request.answer([]).await;
            continue;
        }
        tokio::spawn(async move {
            let is_open = is_open(at, TRYING).await;
            // It fails only if the node is stopping.
            let _ = request.answer([u8::from(is_open)]).await;
            drop(place);
        });
    }
}

/// The fault if those who are asked can't connect.
pub(super) async fn reached(db: &NetDb, members: &[MemberInfo]) -> Option<Finding> {
    let others = members.iter().filter(|info| info.member.id != db.id());
    let mut failed = Vec::new();
    for info in others.filter(|info| info.state == MemberState::Alive).take(ASKED) {
        // An older release does not answer.
        match db.ask(info.member.id, TOPIC, Vec::new()).await.as_deref() {
            Ok([1]) => return None,
            Ok([0]) => failed.push(called(info)),
            _ => {}
        }
    }
    let port = db.info().await.ok()?.node.member.addr.port();
    let hosts = in_short(failed.iter().cloned());
    let what = format!("{hosts} cannot connect to this host on TCP port {port}{OPEN_PORT}");
    (!failed.is_empty()).then(|| fault(Cause::Blocked, what))
}

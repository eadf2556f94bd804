//! Tests inbound TCP connectivity by asking a few other hosts to connect back to this host.

use std::{slice, sync::Arc, time::Duration};

use netdb::{MemberInfo, MemberState, NetDb, NodeId, Stopped};
use tokio::sync::Semaphore;

use super::{ReportedFinding, reach::blocked_port, underlay};
use crate::{
    cluster::{
        members::{host_list, host_name},
        rpc::{self, Reply},
    },
    diagnose::probe::{connect_back_address, is_port_open},
};

const TOPIC: &str = "connect-back";
/// Maximum number of members asked to connect back.
const MAX_TESTERS: usize = 3;
/// The timeout for connecting back. It must be shorter than the requester's timeout of two seconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent tests for other hosts. Additional requests are ignored.
const MAX_CONCURRENT_TESTS: usize = 16;

/// Serves connect-back requests until the node stops.
pub(crate) async fn serve(db: NetDb) {
    let purpose = "the handler for TCP connectivity tests from other hosts";
    let Some(requests) = rpc::listen(&db, TOPIC, purpose).await else { return };
    let permits = Arc::new(Semaphore::new(MAX_CONCURRENT_TESTS));
    rpc::serve(requests, |_| Some(()), |from, ()| connect_back(&db, &permits, from)).await;
}

async fn connect_back(
    db: &NetDb,
    permits: &Arc<Semaphore>,
    from: NodeId,
) -> Result<Reply, Stopped> {
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else { return Ok(Reply::Ignore) };
    let members = db.members().await?;
    let Some(sender) = members.iter().find(|info| info.member.id == from) else {
        return Ok(Reply::Ignore);
    };
    let at =
        db.routes().await.unwrap_or_default().get(&from).copied().unwrap_or(sender.member.addr);
    // Run the test only if the requester's packets come from the address at which this host would contact it.
    // Otherwise, the result would be meaningless.
    if connect_back_address(db, from).await? != Some(at.ip().to_canonical()) {
        return Ok(Reply::Now(Vec::new()));
    }
    let response = async move { Some(vec![u8::from(is_port_open(at, CONNECT_TIMEOUT).await)]) };
    Ok(Reply::Later(permit, Box::pin(response)))
}

/// Tests inbound TCP connectivity for the dashboard. Each host asks its successors in the member list, to spread
/// the load.
pub(crate) async fn check_inbound_tcp(db: &NetDb) -> Option<ReportedFinding> {
    let mut members = db.members().await.ok()?;
    let own = members.iter().position(|info| info.member.id == db.id());
    members.rotate_left(own.unwrap_or_default());
    let mut fault = blocked_port(&test_inbound(db, &members).await?);
    underlay::explain_nat(db, &members, slice::from_mut(&mut fault)).await;
    Some(fault.into())
}

/// Describes the failure if all members that ran the test failed to connect.
pub(super) async fn test_inbound(db: &NetDb, members: &[MemberInfo]) -> Option<String> {
    let others = members.iter().filter(|info| info.member.id != db.id());
    let mut failed = Vec::new();
    for info in others.filter(|info| info.state == MemberState::Alive).take(MAX_TESTERS) {
        match db.ask(info.member.id, TOPIC, Vec::new()).await.as_deref() {
            Ok([1]) => return None,
            Ok([0]) => failed.push(host_name(info)),
            _ => {}
        }
    }
    let port = db.info().await.ok()?.node.member.addr.port();
    let hosts = host_list(failed.iter().cloned());
    (!failed.is_empty()).then(|| format!("{hosts} cannot connect to this host on TCP port {port}"))
}

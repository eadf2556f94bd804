//! Distinguishes a host that is switched off from a host that runs without netnode.
//!
//! A host is running if its containers answer, or if its kernel refuses connections to netnode's port. The second test
//! needs no rows, so it also works after this host has restarted. Its result is only reported, and must never affect
//! traffic, because another machine may have taken the address.

use std::{collections::BTreeMap, iter::once, time::Duration};

use futures_util::future::join_all;
use netdb::{MemberInfo, MemberState, Name, NodeId, Stopped, may_name};
use netnode_plan::records::Protocol;
use tokio::time::{Instant, timeout_at};

use super::{MAX_CONCURRENT_PROBES, Silence};
use crate::{
    cluster::{
        bursts::MemberChanges,
        rpc,
        shutdowns::{self, Shutdown},
    },
    diagnose::{
        Context,
        probe::{self, ProbeResult},
    },
};

/// Starts netnode, even if the unit is active because it only reports an error or is frozen.
pub(crate) const RESTART_COMMAND: &str = "systemctl restart netnode";
/// How long a host may run without netnode, as it does during a restart, an upgrade or a boot.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// Absent hosts, with their names. After a restart of this host, the list of members lacks those names.
pub(crate) type Absences = BTreeMap<NodeId, (Name, Absence)>;

/// The reason why a host doesn't respond.
pub(crate) enum Absence {
    /// netnode has stopped in an orderly way, and the host is off.
    ShutDown(Shutdown),
    /// netnode has only just stopped, and may return by itself.
    Restarting,
    /// The host is running, but netnode is not.
    NoDaemon,
}

/// Returns the hosts whose absence has a known reason.
pub(crate) async fn absences(
    context: &Context,
    members: &[MemberInfo],
) -> Result<Absences, Stopped> {
    let mut records = shutdowns::list(&context.db, members).await?;
    let mut admitted: BTreeMap<_, _> = context.db.admitted().await?.into_iter().collect();
    let running_since = context.networks.tables().running_since.borrow();
    let all = members.iter().filter(|it| is_absent(it)).filter_map(|it| {
        let (node, has_failed) = (it.member.id, it.state == MemberState::Failed);
        let record = records.remove(&node);
        let name =
            it.name.clone().or(record.clone().map(|it| it.name)).or(admitted.remove(&node))?;
        let absence = match (running_since.get(&node), record) {
            (Some(Some(since)), _) if since.elapsed() >= RESTART_GRACE => Absence::NoDaemon,
            (_, None) if has_failed && context.count_survivors(node) > 0 => Absence::NoDaemon,
            (_, None) => return None,
            (Some(None), Some(record)) => Absence::ShutDown(record),
            (None, Some(record)) if has_failed => Absence::ShutDown(record),
            (_, Some(_)) => Absence::Restarting,
        };
        Some((node, (name, absence)))
    });
    Ok(all.collect())
}

/// Probes the absent hosts until the node stops.
pub(super) async fn follow(context: &Context) -> Result<(), Stopped> {
    let (db, published) = (&context.db, &context.networks.tables().running_since);
    let (mut changes, mut silence) = (MemberChanges::follow(db).await?, None);
    loop {
        let (members, roster) = (db.members().await?, db.roster().await?);
        let (own, now) = (db.info().await?.node.member.addr.ip(), Instant::now());
        let stopped = shutdowns::list(db, &members).await?;
        let is_running = async |it: &MemberInfo| {
            let node = it.member.id;
            // A copy of another machine's disk must send nothing until it is confirmed.
            let may_probe = !context.machine.is_held()
                && roster.nodes.get(&node).is_some_and(|it| !it.is_given_up);
            // A host that has booted without netnode has no tunnel, and must not count as shut down.
            let outside = context
                .wireguard
                .machine_address(&it.member)
                .filter(|_| stopped.contains_key(&node));
            let addresses = once(it.member.addr).chain(outside);
            // Hosts on a loopback address share this machine, so a refusal says nothing about them.
            let probes = addresses
                .filter(|at| may_probe && may_name(own, at.ip()) && !at.ip().is_loopback())
                .map(|at| probe::from_host(at, Protocol::Tcp));
            context.count_survivors(node) > 0
                || join_all(probes).await.contains(&ProbeResult::Refused)
        };
        let absent: Vec<_> = members.iter().filter(|it| is_absent(it)).collect();
        let results = rpc::ask_all(absent, MAX_CONCURRENT_PROBES, is_running).await;
        published.send_modify(|all| {
            let since = |node| all.get(&node).copied().flatten().unwrap_or(now);
            let results = results.iter().map(|(it, runs)| (it.member.id, runs));
            *all = results.map(|(node, runs)| (node, runs.then(|| since(node)))).collect();
        });
        // Probe less and less often while the members stay the same and no absent host answers.
        let next = Silence::after_round(silence.as_ref(), now);
        let is_unchanged = timeout_at(next.next_probe, changes.next()).await.is_err();
        silence = (is_unchanged && results.iter().all(|(_, runs)| !runs)).then_some(next);
    }
}

fn is_absent(member: &MemberInfo) -> bool {
    matches!(member.state, MemberState::Failed | MemberState::Restarting)
}

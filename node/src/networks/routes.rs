//! Publishes the host routes that overlap the subnet pools, so that every node can avoid them when it
//! allocates a subnet.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use netdb::{Event, NetDb, NodeId, Stopped, Table, Watch};
use netnode_plan::{
    records::{ROUTES_KEY, RoutesRecord, decode, encode},
    tables::host_nets::HostNets,
};
use tokio::{
    sync::watch,
    task,
    time::{sleep, timeout},
};

use super::pools::PoolsWatch;
use crate::kernel::{host_nets, swarm_nets};

/// Interval for reading this host's routes. They are also read whenever a subnet is allocated.
const PERIOD: Duration = Duration::from_mins(1);
const PATIENCE: Duration = Duration::from_secs(5);

/// The published routes of each node.
pub(super) type Told = Arc<BTreeMap<NodeId, RoutesRecord>>;

/// Publishes the routes of this host until the node stops.
pub(super) fn tell(db: NetDb, table: Table, mut pools: PoolsWatch) {
    tokio::spawn(async move {
        let mut told = None;
        loop {
            let known = *pools.borrow();
            if let Some(pools) = known {
                let Ok(host) = with_swarm(&db).await else { return };
                let reached = host.routes.iter().copied().chain(host.needed());
                let record = RoutesRecord::new(reached, &[pools.v4, pools.v6]);
                if told.as_ref() != Some(&record) {
                    // A failed write is retried in the next iteration.
                    if table.upsert(ROUTES_KEY, encode(&record)).await.is_ok() {
                        told = Some(record);
                    }
                }
            }
            // An error means that the pools are known and their task has ended.
            match timeout(PERIOD, pools.changed()).await {
                Ok(Ok(())) | Err(_) => {}
                Ok(Err(_)) => sleep(PERIOD).await,
            }
        }
    });
}

/// Follows the routes of all nodes until this one stops.
pub(super) fn hear(mut rows: Watch) -> watch::Receiver<Told> {
    let (sender, receiver) = watch::channel(Told::default());
    tokio::spawn(async move {
        while let Some(event) = rows.next().await {
            sender.send_modify(|told| take(Arc::make_mut(told), &event));
        }
    });
    receiver
}

fn take(told: &mut BTreeMap<NodeId, RoutesRecord>, event: &Event) {
    let Some(entry) = event.kind.entry() else { return };
    let standing = event.kind.standing().and_then(|standing| standing.value.as_ref());
    match standing.map(|value| decode(value)) {
        Some(Ok(record)) => drop(told.insert(entry.row.owner, record)),
        Some(Err(error)) => tracing::warn!("ignoring an invalid route record: {error}"),
        None => drop(told.remove(&entry.row.owner)),
    }
}

/// Reads this host's routes. The result has no routes if the kernel cannot be read.
pub(super) async fn of_host(db: &NetDb) -> Result<HostNets, Stopped> {
    let tunnel: IpAddr = db.info().await?.node.member.addr.ip();
    let looked = timeout(PATIENCE, task::spawn_blocking(host_nets)).await;
    let host = match looked {
        Ok(Ok(Ok(host))) => host,
        Ok(Ok(Err(error))) => {
            tracing::debug!("{error}");
            HostNets::default()
        }
        _ => HostNets::default(),
    };
    Ok(HostNets { tunnel: Some(tunnel), ..host })
}

/// Like [`of_host`], but adds the subnets of Docker Swarm, because a container may be on both Swarm and
/// netnode networks.
pub(super) async fn with_swarm(db: &NetDb) -> Result<HostNets, Stopped> {
    let mut host = of_host(db).await?;
    if let Ok(Ok(nets)) = timeout(PATIENCE, task::spawn_blocking(swarm_nets)).await {
        host.routes.extend(nets);
    }
    Ok(host)
}

//! Publishes the host routes that overlap the subnet pools, so that every node can avoid them when it
//! allocates a subnet.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use netdb::{Event, NetDb, NodeId, Stopped, Table, Watch};
use netnode_api::doctor::Cause;
use netnode_kernel::{host_nets, swarm_nets};
use netnode_plan::{
    host::tunnels::TunnelPolicy,
    records::{ROUTES_KEY, RoutesRecord, decode, encode},
    tables::host_nets::HostNets,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::pools::PoolsWatch;
use crate::runtime::{
    fallbacks::{Fallback, INVALID_ROW},
    tasks,
};

const READ: Fallback = Fallback::note(
    Cause::Routes,
    "read this host's routes",
    "the subnets of new networks may overlap them",
);
const PUBLISH: Fallback = Fallback::retried(Cause::Routes, "advertise this host's routes");

/// Interval for reading this host's routes. They are also read whenever a subnet is allocated.
const ROUTES_POLL_INTERVAL: Duration = Duration::from_mins(1);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The published routes of each node.
pub(super) type RoutesByNode = Arc<BTreeMap<NodeId, RoutesRecord>>;

/// Publishes the routes of this host until the node stops.
pub(super) async fn publish(reader: &HostReader, table: &Table, pools: &mut PoolsWatch) {
    let mut published = None;
    loop {
        let known = *pools.borrow();
        if let Some(pools) = known {
            let Ok(host) = reader.read_with_swarm().await else { return };
            let host_routes = host.routes.iter().copied().chain(host.needed());
            let record = RoutesRecord::new(host_routes, &[pools.v4, pools.v6]);
            if published.as_ref() != Some(&record)
                && PUBLISH.check(table.upsert(ROUTES_KEY, encode(&record)).await).is_some()
            {
                published = Some(record);
            }
        }
        // `pools.changed()` fails once the pools are known and the task that waited for them has ended. From then on,
        // just sleep for the interval.
        match timeout(ROUTES_POLL_INTERVAL, pools.changed()).await {
            Ok(Ok(())) | Err(_) => {}
            Ok(Err(_)) => sleep(ROUTES_POLL_INTERVAL).await,
        }
    }
}

/// Spawns a task that tracks the routes that all nodes publish.
pub(super) fn subscribe(rows: Watch) -> watch::Receiver<RoutesByNode> {
    let (sender, receiver) = watch::channel(RoutesByNode::default());
    tasks::restartable("the route monitor", (rows, sender), |(rows, sender)| {
        Box::pin(async {
            while let Some(event) = rows.next().await {
                sender.send_modify(|published| apply_event(Arc::make_mut(published), &event));
            }
        })
    });
    receiver
}

fn apply_event(published: &mut BTreeMap<NodeId, RoutesRecord>, event: &Event) {
    let Some(entry) = event.kind.entry() else { return };
    let standing = event.kind.standing().and_then(|standing| standing.value.as_ref());
    match standing.map(|value| decode(value)) {
        Some(Ok(record)) => drop(published.insert(entry.row.owner, record)),
        Some(Err(error)) => INVALID_ROW.fail(error),
        None => drop(published.remove(&entry.row.owner)),
    }
}

/// Reads this host's addresses and routes.
#[derive(Clone, Debug)]
pub(super) struct HostReader {
    pub(super) db: NetDb,
    pub(super) policy: watch::Receiver<TunnelPolicy>,
}

impl HostReader {
    /// The result has no routes if the kernel cannot be read.
    pub(super) async fn read(&self) -> Result<HostNets, Stopped> {
        let advertised = self.db.info().await?.node.member.addr.ip();
        let tunnel = self.policy.borrow().outside.unwrap_or(advertised);
        let result = timeout(READ_TIMEOUT, spawn_blocking(host_nets)).await;
        let host = match result {
            Ok(Ok(read)) => READ.check(read),
            Ok(Err(_)) => return Err(Stopped),
            Err(elapsed) => READ.check(Err(elapsed)),
        };
        Ok(HostNets { tunnel: Some(tunnel), ..host.unwrap_or_default() })
    }

    /// Like [`Self::read`], but adds the subnets of Docker Swarm, because a container may be on both Swarm and
    /// netnode networks.
    pub(super) async fn read_with_swarm(&self) -> Result<HostNets, Stopped> {
        let mut host = self.read().await?;
        if let Ok(Ok(nets)) = timeout(READ_TIMEOUT, spawn_blocking(swarm_nets)).await {
            host.routes.extend(nets);
        }
        Ok(host)
    }
}

//! Announces the addresses that this host has released, and finds the local connections to any host's released
//! addresses, which the planner then resets. Nothing else answers for such an address, so its clients would hang.
//!
//! A missing endpoint row must never count as a release, because its host may only be unreachable or restarting. The
//! table is cluster-wide, because a host leaves a network's scope with its last endpoint.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use netdb::{CLUSTER_NETWORK, Lifetime, RowError, Stopped, Table};
use netnode_api::doctor::Cause;
use netnode_kernel::{Sandboxes, connected_peers};
use netnode_plan::{
    host::planner::{Locals, StaleConnections},
    records::{NetworkId, from_octets, octets},
};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::Endpoints;
use crate::{
    cluster::tables::{delete_if_present, watch_when_possible},
    dataplane::planning::Command,
    runtime::{fallbacks::Fallback, tasks},
};

/// The table of released addresses. A key consists of the network's ID and the address. The value is the time of the
/// release as JSON, which distinguishes a second release from the first.
pub(crate) const RELEASED_ADDRESSES: &str = "released-addresses";

const ANNOUNCE: Fallback = Fallback::retried(Cause::Network, "advertise released addresses");
const FOLLOW: Fallback = Fallback::retried(Cause::Network, "follow the released addresses");

/// How long a release is announced. An idle connection sends its first keepalive after two hours by default.
const ANNOUNCE_FOR_S: u64 = 3 * 60 * 60;
/// The delay after a change of endpoints. A container that restarts takes its address back within it.
const ANNOUNCE_DELAY: Duration = Duration::from_secs(2);
/// The interval for expiring announcements and resets, while there are any.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum pause between two searches for connections.
const MIN_SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// The pause is also this multiple of a search's duration, which limits the cost on a host with many containers.
const SEARCH_PAUSE_FACTOR: u32 = 20;

type Released = BTreeSet<(NetworkId, IpAddr)>;
/// Released addresses, each with the time of its release in seconds since the Unix epoch.
type Announcements = BTreeMap<(NetworkId, IpAddr), u64>;

impl Endpoints {
    /// Keeps this host's rows up to date, until the node stops.
    pub(super) async fn announce_releases(self) -> Result<(), Stopped> {
        self.gate.wait_open().await?;
        let (table, mut snapshot) = (self.released_table().await?, self.planning.watch());
        // The rows from before a restart are dropped unless they are written again.
        let mut announced = Announcements::new();
        loop {
            let locals = self.planning.locals();
            let mut wanted = self.addresses.released_within(ANNOUNCE_FOR_S);
            let is_idle = wanted.is_empty() && announced.is_empty();
            let vacant = self.addresses.vacant(wanted.keys().copied().collect()).await?;
            wanted.retain(|address, _| vacant.contains(address));
            ANNOUNCE.check(write_rows(&table, &mut announced, &wanted).await);
            let changed = snapshot.wait_for(|it| !Arc::ptr_eq(&it.locals, &locals));
            let changed = changed.map(|result| result.map(drop).map_err(|_| Stopped));
            timeout(if is_idle { Duration::MAX } else { EXPIRY_INTERVAL }, changed)
                .await
                .unwrap_or(Ok(()))?;
            sleep(ANNOUNCE_DELAY).await;
        }
    }

    /// Reports the connections to released addresses to the planner, until the node stops.
    pub(super) async fn find_stale_connections(self) -> Result<(), Stopped> {
        self.gate.wait_open().await?;
        let table = self.released_table().await?;
        let mut changes = watch_when_possible(&table, &[], FOLLOW).await?;
        let (mut known, mut reported) = (BTreeSet::new(), StaleConnections::new());
        loop {
            let max_wait = if reported.is_empty() { Duration::MAX } else { EXPIRY_INTERVAL };
            if let Ok(None) = timeout(max_wait, changes.next()).await {
                return Err(Stopped);
            }
            while changes.next().now_or_never().flatten().is_some() {}
            let (rows, started) = (table.list(b"").await?, Instant::now());
            let current: BTreeSet<_> = rows
                .iter()
                .filter_map(|it| Some((decode_released(it.key())?, it.value().to_vec())))
                .collect();
            // No connection can be established after a release, so only new releases can affect other endpoints.
            let networks: BTreeSet<_> =
                current.difference(&known).map(|((network, _), _)| *network).collect();
            let clients = self.planning.locals().filtered(|id, local| {
                !local.is_waiting()
                    && (networks.contains(&local.network) || reported.iter().any(|it| it.0 == *id))
            });
            let released: Released = current.iter().map(|it| it.0).collect();
            known = current;
            let sandboxes = self.sandboxes.handles().clone();
            let found = tasks::blocking(move || search(&sandboxes, &clients, &released)).await;
            if found != reported {
                reported.clone_from(&found);
                self.planning.send(Command::StaleConnections(found)).await?;
            }
            sleep(
                (started.elapsed() * SEARCH_PAUSE_FACTOR).clamp(MIN_SEARCH_PAUSE, EXPIRY_INTERVAL),
            )
            .await;
        }
    }

    async fn released_table(&self) -> Result<Table, Stopped> {
        let cluster = self.db.network_unsynced(CLUSTER_NETWORK).await?.ok_or(Stopped)?;
        cluster.table(RELEASED_ADDRESSES, Lifetime::Owner).map_err(|_| Stopped)
    }
}

/// Decodes a key of [`RELEASED_ADDRESSES`].
pub(crate) fn decode_released(key: &[u8]) -> Option<(NetworkId, IpAddr)> {
    let (network, address) = key.split_first_chunk()?;
    Some((NetworkId(*network), from_octets(address)?))
}

async fn write_rows(
    table: &Table,
    announced: &mut Announcements,
    wanted: &Announcements,
) -> Result<(), RowError> {
    let key = |(network, address): (NetworkId, IpAddr)| [&network.0[..], &octets(address)].concat();
    let unwanted: Vec<_> =
        announced.keys().copied().filter(|it| !wanted.contains_key(it)).collect();
    for outdated in unwanted {
        delete_if_present(table, &key(outdated)).await?;
        announced.remove(&outdated);
    }
    for (address, at_s) in wanted {
        if announced.get(address) != Some(at_s) {
            table.upsert(key(*address), json!({ "at_s": at_s }).to_string()).await?;
            announced.insert(*address, *at_s);
        }
    }
    Ok(())
}

fn search(sandboxes: &Sandboxes, clients: &Locals, released: &Released) -> StaleConnections {
    let mut found = StaleConnections::new();
    for (id, local) in clients {
        // A sandbox that has ended has no connections.
        let Ok(namespace) = sandboxes.find(&local.netns) else { continue };
        let peers = connected_peers(&namespace, |own| local.has_address(own)).into_iter();
        found.extend(
            peers.filter(|at| released.contains(&(local.network, *at))).map(|at| (*id, at)),
        );
    }
    found
}

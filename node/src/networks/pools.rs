//! The pools that supply a subnet when a request specifies none. The node that creates the cluster sets the
//! pools permanently, because subnets are allocated by their index in a pool.

use std::{net::Ipv4Addr, time::Duration};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netdb::{ClusterId, Entry, Lifetime, Network, NodeId, RowError, Table};
use netnode_api::doctor::Cause;
use netnode_plan::{
    numbers::spaces::SpaceId,
    records::{self, POOL4_KEY, POOL6_KEY, POOLS, Pool, PoolError, Pools},
};
use tokio::sync::watch;

use super::{SpaceName, StartError};
use crate::{
    ipam::{Ipam, Role},
    runtime::{
        fallbacks::{Fallback, INVALID_ROW},
        tasks,
        timers::Retry,
    },
    settings::Settings,
};

const APPLY: Fallback =
    Fallback::note(Cause::Setting, "apply the configuration", "remove the setting");
const PUBLISH: Fallback =
    Fallback::retried(Cause::Network, "advertise the subnet pools to other hosts");
const OPEN: Fallback =
    Fallback::note(Cause::Network, "open the subnet pools", "new networks need a --subnet");

/// The default IPv4 pool: 4,096 subnets of 4,094 endpoints each.
const POOL4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8);
const POOL4_LEN: u8 = 20;
const POOL6_LEN: u8 = 64;
/// The pool for host-local networks: 256 subnets of 4,094 endpoints each. These subnets are not routed
/// between hosts.
const LOCAL_POOL4: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The configured pools, which take effect only on the node that creates the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PoolSettings {
    pub(crate) v4: Option<Pool>,
    /// Defaults to a unique local /48 derived from the cluster ID.
    pub(crate) v6: Option<Pool>,
}

/// Watches the cluster's subnet pools, which are `None` until this node has received them.
pub(super) type PoolsWatch = watch::Receiver<Option<Pools>>;

impl From<&Settings> for PoolSettings {
    fn from(settings: &Settings) -> Self {
        let (v4, v6) = (settings.subnet_pool, settings.subnet_pool_v6);
        Self { v4: v4.map(|pool| pool.0), v6: v6.map(|pool| pool.0) }
    }
}

impl PoolSettings {
    fn pools(self, ClusterId(cluster): ClusterId) -> Result<Pools, PoolError> {
        let v4 = self.v4.map_or_else(|| Pool::new(POOL4.into(), POOL4_LEN), Ok)?;
        let v6 = self.v6.map_or_else(|| Pool::new(unique_local(cluster), POOL6_LEN), Ok)?;
        Ok(Pools { v4, v6 })
    }

    /// Logs a warning for each configured subnet pool that is ignored because the cluster was created with a different
    /// pool.
    fn warn_if_ignored(self, Pools { v4, v6 }: Pools) {
        for (name, configured, actual) in
            [("subnet_pool", self.v4, v4), ("subnet_pool_v6", self.v6, v6)]
        {
            if let Some(configured) = configured.filter(|configured| *configured != actual) {
                let (configured, actual) = (configured.to_setting(), actual.to_setting());
                APPLY.fail(format!(
                    "ignoring {name} = {configured}: this setting was fixed at {actual} when the cluster was created"
                ));
            }
        }
    }
}

/// The subnet pools for host-local networks.
pub(super) fn local(NodeId(node): NodeId) -> Result<Pools, PoolError> {
    let v4 = Pool::new(LOCAL_POOL4.into(), POOL4_LEN)?;
    Ok(Pools { v4, v6: Pool::new(unique_local(node), POOL6_LEN)? })
}

/// Derives a unique local /48 prefix (RFC 4193) from a random cluster or node ID.
fn unique_local(id: [u8; 16]) -> IpNet {
    let mut address = [0; 16];
    address[0] = 0xfd;
    for (to, from) in address.iter_mut().skip(1).zip(id).take(5) {
        *to = from;
    }
    Ipv6Net::new_assert(address.into(), 48).into()
}

/// Publishes the subnet pools if this node created the cluster, and otherwise waits for them in the background.
/// `configured` holds this node's own pool settings, which are used only to warn if they differ from the cluster's
/// pools.
pub(super) async fn start(
    network: &Network,
    ipam: &Ipam,
    founding: Option<PoolSettings>,
    configured: PoolSettings,
) -> Result<PoolsWatch, StartError> {
    let table = network.table(POOLS, Lifetime::Cluster)?;
    let mut watch = table.watch().await?;
    let mut rows = PoolRows::default();
    for row in table.list([]).await? {
        rows.update(&row.entry);
    }
    let mut known = rows.pools();
    if let Some(founding) = founding.filter(|_| known.is_none()) {
        let pools = founding.pools(ipam.cluster())?;
        known = Some(pools);
        tasks::exit_on_panic("the publication of address pools", publish(table, pools));
    }
    let (sender, receiver) = watch::channel(known);
    if let Some(pools) = known {
        let role = if founding.is_some() { Role::Founder } else { Role::Member };
        configured.warn_if_ignored(pools);
        open(ipam, pools, role).await?;
        return Ok(receiver);
    }
    let ipam = ipam.clone();
    tasks::exit_on_panic("the wait for address pools", async move {
        while let Some(event) = watch.next().await {
            let Some(entry) = event.kind.standing() else { continue };
            rows.update(entry);
            if let Some(pools) = rows.pools() {
                configured.warn_if_ignored(pools);
                match open(&ipam, pools, Role::Member).await {
                    Ok(()) | Err(StartError::Stopped(_)) => {}
                    Err(error) => OPEN.fail(error),
                }
                // Announce the pools only after their address spaces have been opened, so that waiting tasks can
                // allocate immediately.
                sender.send_replace(Some(pools));
                return;
            }
        }
    });
    Ok(receiver)
}

/// Writes the subnet pools to the replicated table. Retries indefinitely, because a full table may have room later.
async fn publish(table: Table, pools: Pools) {
    for (key, pool) in [(POOL4_KEY, pools.v4), (POOL6_KEY, pools.v6)] {
        let mut retry = Retry::every(RETRY_DELAY);
        while retry.next().await {
            let created = match table.create(key, records::encode(&pool)).await {
                Err(RowError::Exists) => Ok(()),
                Err(RowError::Stopped(_)) => return,
                created => created.map(drop),
            };
            if PUBLISH.check(created).is_some() {
                break;
            }
        }
    }
}

async fn open(ipam: &Ipam, pools: Pools, role: Role) -> Result<(), StartError> {
    for (id, pool) in [(SpaceId::Pool4, pools.v4), (SpaceId::Pool6, pools.v6)] {
        ipam.open(id, &SpaceName::Pool(pool), pool.space()?, role).await?;
    }
    Ok(())
}

/// The IPv4 and IPv6 subnet pools that have been read from the table so far.
#[derive(Debug, Default)]
struct PoolRows {
    v4: Option<Pool>,
    v6: Option<Pool>,
}

impl PoolRows {
    fn update(&mut self, entry: &Entry) {
        let slot = match &*entry.row.key {
            POOL4_KEY => &mut self.v4,
            POOL6_KEY => &mut self.v6,
            _ => return,
        };
        match entry.value.as_ref().map(|value| records::decode(value)) {
            Some(Ok(pool)) => *slot = Some(pool),
            Some(Err(error)) => INVALID_ROW.fail(error),
            None => {}
        }
    }

    fn pools(&self) -> Option<Pools> {
        Some(Pools { v4: self.v4?, v6: self.v6? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cluster_gets_a_different_ipv6_unique_local_prefix() {
        let prefix = unique_local([0x12; 16]);
        assert_eq!(prefix.to_string(), "fd12:1212:1212::/48");
        let pools = PoolSettings::default().pools(ClusterId([0xff; 16])).unwrap();
        assert_eq!(pools.v4.to_setting(), "10.0.0.0/8/20");
        assert_eq!(pools.v6.to_setting(), "fdff:ffff:ffff::/48/64");
    }

    #[test]
    fn a_configured_subnet_pool_overrides_the_default_pool() {
        let v4 = "172.20.0.0/14/24".parse().ok();
        let pools = PoolSettings { v4, v6: None }.pools(ClusterId([0; 16])).unwrap();
        assert_eq!(Some(pools.v4), v4);
    }
}

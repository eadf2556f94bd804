//! Optional figures for `status` and `members`: containers and packet loss.
//!
//! A figure that is not available promptly is unknown. It must never make the command fail or hang.

use std::{collections::BTreeSet, time::Duration};

use netnode_api::{
    client::{Client, ClientError},
    endpoints::Endpoint,
    traffic::HostLink,
};
use tokio::time::timeout;

/// The timeout for cluster-wide queries. The daemon itself would wait several seconds for a host that has
/// just failed.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for queries about this host. It allows for a busy daemon, and for the daemon's own checks to time out if
/// Docker is unresponsive.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(4);
/// The largest cluster in which every host is queried. Beyond this size, that is too expensive for a routine command.
pub(super) const MAX_QUERIED_HOSTS: usize = 64;

/// Awaits an optional request. Returns `None` if it times out or fails.
pub(super) async fn best_effort<T>(
    request: impl Future<Output = Result<T, ClientError>>,
) -> Option<T> {
    timeout(LOCAL_TIMEOUT, request).await.ok()?.ok()
}

/// Like [`best_effort`], for a request that the daemon forwards to all live hosts.
pub(super) async fn from_all_hosts<T>(
    live_hosts: usize,
    request: impl Future<Output = Result<T, ClientError>>,
) -> Option<T> {
    if live_hosts > MAX_QUERIED_HOSTS {
        return None;
    }
    timeout(REMOTE_TIMEOUT, request).await.ok()?.ok()
}

/// Fetches the link measurements (round-trip time and packet loss) from this host, whose ID is `own_id`, to the hosts
/// that respond.
pub(super) async fn local_links(
    client: &Client,
    own_id: &str,
    live_hosts: usize,
) -> Option<Vec<HostLink>> {
    let all = from_all_hosts(live_hosts, client.links()).await?;
    let mut links = all.hosts.into_iter().find(|it| it.host.id == own_id)?.links;
    links.retain(|link| link.rtt_us.is_some() && all.silent.iter().all(|host| host.id != link.to));
    Some(links)
}

/// Counts the distinct namespaces of one host's endpoints. Excludes the host namespace, where the routing
/// mesh has an endpoint.
pub(super) fn count_containers<'a>(endpoints: impl IntoIterator<Item = &'a Endpoint>) -> usize {
    let namespaces = endpoints.into_iter().map(|endpoint| endpoint.netns.as_str());
    namespaces.filter(|netns| *netns != "host").collect::<BTreeSet<_>>().len()
}

pub(super) fn percent(permille: u16) -> String {
    format!("{}.{}%", permille / 10, permille % 10)
}

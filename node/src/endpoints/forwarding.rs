//! Tests whether the host's other firewalls forward the traffic of its endpoints.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use netdb::Stopped;
use netnode_kernel::{Freshness, outside_peers, test_firewalls};
use netnode_plan::{
    host::{
        bridge::bridge_name,
        firewall::{
            Egress,
            probes::{ForwardingTests, Traffic},
        },
        planner::Local,
        routed::router_name,
    },
    records::LinkName,
};
use netnode_runtime::tasks::spawn_blocking;
use tokio::{sync::Mutex, time::timeout};

use crate::dataplane::planning::{Command, EndpointsSnapshot, Forwarding, PlanningClient};

/// How long attaching the first endpoint to a bridge waits for the test of whether the host's firewalls forward that
/// bridge's traffic.
const FIRST_TEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a diagnosis waits for pending kernel changes.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs forwarding tests and passes their results to the planning task.
#[derive(Debug)]
pub(crate) struct ForwardingTester {
    planning: PlanningClient,
    /// Held during a test, so that an older result never replaces a newer result.
    testing: Mutex<()>,
}

impl ForwardingTester {
    pub(super) fn new(planning: &PlanningClient) -> Arc<Self> {
        Arc::new(Self { planning: planning.clone(), testing: Mutex::default() })
    }

    /// Runs the tests for each new bridge and periodically, until the node stops. Unchanged rules are not
    /// tested again.
    pub(super) async fn test_periodically(self: Arc<Self>, interval: Duration) {
        let mut snapshot = self.planning.watch();
        loop {
            let is_due = |snapshot: &Arc<EndpointsSnapshot>| {
                snapshot.settled && links(snapshot) != snapshot.forwarding.links
            };
            let has_ended = async { snapshot.wait_for(is_due).await.is_err() };
            if timeout(interval, has_ended).await == Ok(true)
                || self.test_forwarding(Freshness::Background).await.is_err()
            {
                return;
            }
        }
    }

    /// Runs the tests and updates the endpoint states. Returns the previous result while kernel changes are
    /// pending.
    pub(crate) async fn test_forwarding(
        &self,
        freshness: Freshness,
    ) -> Result<Arc<Forwarding>, Stopped> {
        if freshness == Freshness::Now {
            let _ = timeout(
                SETTLE_TIMEOUT,
                self.planning.watch().wait_for(|snapshot| snapshot.settled),
            )
            .await;
        }
        let _one_at_a_time = self.testing.lock().await;
        let before = self.planning.snapshot();
        if !before.settled {
            return Ok(Arc::clone(&before.forwarding));
        }
        let result =
            Arc::new(spawn_blocking(move || test(&before, freshness)).await.map_err(|_| Stopped)?);
        self.planning
            .request(|reply| Command::Forwarding { result: Arc::clone(&result), reply })
            .await?;
        Ok(result)
    }

    /// Waits until the host's firewalls have been tested for the bridges of a new endpoint, so that the endpoint's
    /// reported state already names any firewall that blocks its traffic.
    pub(crate) async fn wait_forwarding_tested(&self, local: &Local) {
        let is_tested = |snapshot: &Arc<EndpointsSnapshot>| {
            let planned = |name: &LinkName| {
                snapshot.desired.firewalls.host().is_some_and(|it| it.bridges.contains_key(name))
            };
            let mut bridges = host_links(local).filter(planned);
            bridges.all(|name| snapshot.forwarding.links.contains(&name))
        };
        let _ = timeout(FIRST_TEST_TIMEOUT, self.planning.watch().wait_for(is_tested)).await;
    }
}

/// Describes the firewall that blocks an endpoint's access to the outside.
pub(super) fn describe_block(snapshot: &EndpointsSnapshot, local: &Local) -> Option<String> {
    let mut all = snapshot
        .forwarding
        .blocked
        .iter()
        .filter(|it| it.traffic == Traffic::Egress && !it.is_ipv6_only);
    let blocked = all.find(|it| host_links(local).any(|link| link == it.link))?;
    Some(format!(
        "{} blocks the container's outbound traffic; run `netdbctl doctor`",
        blocked.dropper.name()
    ))
}

/// The names that the bridges or router interfaces of an endpoint's networks may have.
fn host_links(local: &Local) -> impl Iterator<Item = LinkName> {
    local.networks().flat_map(|network| [bridge_name(network), router_name(network)]).flatten()
}

fn links(snapshot: &EndpointsSnapshot) -> BTreeSet<LinkName> {
    let Some(host) = snapshot.desired.firewalls.host() else { return BTreeSet::new() };
    host.bridges.keys().chain(host.mesh.iter().map(|mesh| &mesh.link)).cloned().collect()
}

fn test(snapshot: &EndpointsSnapshot, freshness: Freshness) -> Forwarding {
    let links = links(snapshot);
    let Some(host) = snapshot.desired.firewalls.host().filter(|_| !links.is_empty()) else {
        return Forwarding::default();
    };
    let tests = ForwardingTests::new(host, &outside_peers());
    let has_bridges = host.bridges.values().any(|bridge| bridge.egress == Egress::Masqueraded);
    let (blocked, error) = match test_firewalls(&tests.packets(), freshness) {
        Ok(outcomes) => (tests.blocked(&outcomes), None),
        Err(error) => (BTreeSet::new(), Some(error.to_string())),
    };
    Forwarding { links, has_bridges, blocked, error }
}

//! Looks up the host names of members while there is no direct way to them: with dynamic DNS their addresses change.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use netdb::NodeId;
use netnode_plan::wireguard::{Stage, Way};
use tokio::{
    net::lookup_host,
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{WireGuard, store::Remembered};
use crate::settings::Endpoint;

/// The time between two looks at the ways.
const PERIOD: Duration = Duration::from_secs(1);
/// The time between two lookups of a name while no public host is reached, and otherwise.
const EAGER: Duration = Duration::from_secs(3);
const CALM: Duration = Duration::from_secs(30);
/// The longest wait for a resolver.
const PATIENCE: Duration = Duration::from_secs(5);
/// The most lookups at a time.
const AT_ONCE: usize = 8;
/// The most addresses that are taken of one name.
const MAX_ADDRESSES: usize = 3;

/// What the names of each member lead to.
pub(super) type Named = Arc<BTreeMap<NodeId, Vec<SocketAddr>>>;

/// A name of a member.
struct Name {
    node: NodeId,
    host: String,
    port: u16,
    is_reached: bool,
}

/// Works until the node stops.
pub(super) async fn run(mut wireguard: WireGuard, tell: watch::Sender<Named>) {
    // When each name was asked for, and its last answer: a resolver that fails takes nothing away.
    let mut found: BTreeMap<String, (Instant, Vec<IpAddr>)> = BTreeMap::new();
    while wireguard.shown.wait_for(|shown| shown.own.stage > Stage::Off).await.is_ok() {
        let names = names(&wireguard, &wireguard.names.borrow());
        found.retain(|host, _| names.iter().any(|name| name.host == *host));
        let pause = if wireguard.shown().reaches_public { CALM } else { EAGER };
        let is_due = |name: &&Name| {
            found
                .get(&name.host)
                .is_none_or(|(asked, _)| !name.is_reached && asked.elapsed() >= pause)
        };
        let due: BTreeSet<String> =
            names.iter().filter(is_due).map(|name| name.host.clone()).collect();
        let mut answers = stream::iter(due.into_iter().map(look_up)).buffer_unordered(AT_ONCE);
        while let Some((host, addresses)) = answers.next().await {
            let before = found.remove(&host).map(|(_, before)| before);
            found.insert(host, (Instant::now(), addresses.or(before).unwrap_or_default()));
            publish(&tell, &names, &found);
        }
        publish(&tell, &names, &found);
        sleep(PERIOD).await;
        if wireguard.shown.has_changed().is_err() {
            return;
        }
    }
}

fn names(wireguard: &WireGuard, remembered: &[Remembered]) -> Vec<Name> {
    let (known, shown) = (wireguard.known(), wireguard.shown());
    let mut names = Vec::new();
    for (node, way) in &shown.ways {
        let Some(other) = known.directory.get(*node) else { continue };
        // One that didn't answer at the join, or whose node is gone, may be of any public member.
        let is_its =
            |name: &&Remembered| match name.node.filter(|of| known.members.contains_key(of)) {
                Some(of) => of == *node,
                None => other.is_public,
            };
        let announced = other.name.as_deref().and_then(Endpoint::split);
        let given = remembered.iter().filter(is_its).map(|name| (name.host.as_str(), None));
        names.extend(announced.into_iter().chain(given).map(|(host, port)| Name {
            node: *node,
            host: host.to_owned(),
            port: port.unwrap_or(other.port),
            is_reached: matches!(way, Way::Direct(_)),
        }));
    }
    names
}

async fn look_up(host: String) -> (String, Option<Vec<IpAddr>>) {
    let answer = timeout(PATIENCE, lookup_host((host.as_str(), 0))).await.ok().and_then(Result::ok);
    let mut addresses: Option<Vec<IpAddr>> = answer.map(|all| all.map(|at| at.ip()).collect());
    if let Some(addresses) = &mut addresses {
        // A resolver's order changes, and that is no news.
        addresses.sort_unstable();
        addresses.dedup();
        addresses.truncate(MAX_ADDRESSES);
    }
    (host, addresses)
}

fn publish(
    tell: &watch::Sender<Named>,
    names: &[Name],
    found: &BTreeMap<String, (Instant, Vec<IpAddr>)>,
) {
    let mut all: BTreeMap<NodeId, Vec<SocketAddr>> = BTreeMap::new();
    for Name { node, host, port, .. } in names {
        let addresses = found.get(host).into_iter().flat_map(|(_, addresses)| addresses);
        all.entry(*node).or_default().extend(addresses.map(|at| SocketAddr::new(*at, *port)));
    }
    if **tell.borrow() != all {
        tell.send_replace(Arc::new(all));
    }
}

//! The task that probes the MTU of each WireGuard path, and gives every narrow path a route with its MTU.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use netdb::Time;
use netnode_api::doctor::Cause;
use netnode_kernel::{MtuProber, path_mtus, set_path_mtus};
use netnode_plan::wireguard::{MTU_ROUND, PathMtus, Stage};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::WireGuard;
use crate::runtime::{fallbacks::Fallback, tasks};

const ADAPT: Fallback =
    Fallback::retried(Cause::WireGuard, "adapt to the MTU of the WireGuard paths");

/// Runs until the node stops. `shown` receives the MTU of each narrow path, by the other host's cluster address.
pub(super) async fn run(
    wireguard: WireGuard,
    shown: watch::Sender<BTreeMap<Ipv4Addr, u32>>,
) -> Option<()> {
    let (mut status, started) = (wireguard.status.clone(), Instant::now());
    let (mut search, mut prober) = (None, None::<MtuProber>);
    loop {
        let link = status.borrow_and_update().clone();
        if link.own.stage == Stage::Off || link.obstacle.is_some() {
            (search, prober) = (None, None);
            shown.send_replace(BTreeMap::new());
            ADAPT.succeed();
            status.changed().await.ok()?;
            continue;
        }
        let mut mtus = match search.take() {
            Some(mtus) => mtus,
            None => PathMtus::new(tasks::blocking(path_mtus).await.unwrap_or_default()),
        };
        for (host, size) in prober.iter().flat_map(MtuProber::take_replies) {
            mtus.handle_reply(host, size);
        }
        let view = wireguard.view();
        let paths = link.paths.iter().filter_map(|(node, path)| {
            Some((view.directory.get(*node)?.addresses().cluster(), *path))
        });
        // Ignore an empty list of paths. It is empty just after a start, and would discard the MTU limits that the
        // previous process has set.
        if !link.paths.is_empty() {
            mtus.handle_paths(link.mtu, paths.collect());
        }
        let now = Time(0) + started.elapsed();
        let round = mtus.next_round(now);
        let opened =
            (!round.is_empty()).then(|| prober.take().map_or_else(MtuProber::open, Ok)).transpose();
        let limits = mtus.limits().clone();
        let applied = tasks::blocking(move || set_path_mtus(&limits)).await;
        prober = ADAPT.check(applied.and(opened)).flatten();
        for (host, size) in round {
            if let Some(prober) = &prober {
                prober.send(host, size);
            }
        }
        shown.send_replace(mtus.limits().clone());
        let idle = mtus.idle_until().map_or(Duration::ZERO, |until| until.since(now));
        search = Some(mtus);
        sleep(MTU_ROUND).await;
        timeout(idle.saturating_sub(MTU_ROUND), status.changed()).await.unwrap_or(Ok(())).ok()?;
    }
}

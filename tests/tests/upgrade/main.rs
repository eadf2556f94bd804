//! Tests mixed releases: a cluster of a released version is upgraded host by host while containers use it. A long run
//! also rolls it back, and upgrades it again.
//!
//! `cargo xtask test --lane upgrade` finds or builds the released programs, and passes their directory in
//! `$NETDB_RELEASED`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test that meets the unexpected has failed"
)]
#![cfg(target_os = "linux")]

mod attach;
mod docker_rollback;
mod features;
mod load;
mod port_ranges;
mod site;
mod stored;
mod streams;
mod uses;
mod versions;

use std::{env, path::Path, time::Instant};

use netdb_tests::{
    binaries::Binaries, effort::few_or_many, namespaces::set_apart, skips::left_out,
};
use tokio::runtime::Runtime;

use crate::{
    load::{Load, Outcome},
    site::{HOSTS, Releases, Site},
};

/// The environment variable with the directory of the released netnode and netdbctl.
const RELEASED: &str = "NETDB_RELEASED";
/// If this environment variable is set, the cluster first switches to the highest protocol version that the released
/// programs support.
const FINISHED: &str = "NETDB_RELEASED_FINISHED";
/// The first protocol version whose releases support the routing mesh's ingress ports. A host that is downgraded to an
/// older release closes these ports when it starts, possibly before the other hosts have stopped using them.
const INGRESS_PORTS_SINCE: u8 = 4;

#[test]
fn a_cluster_survives_a_rolling_upgrade_and_rollback() {
    let Some(both) = releases("a_cluster_survives_a_rolling_upgrade_and_rollback") else { return };
    // Create the runtime only after entering the test's namespaces, so that its worker threads inherit them.
    let runtime = Runtime::new().unwrap();
    runtime.block_on(async {
        let mut site = Site::new(both).await;
        if env::var_os(FINISHED).is_some() {
            versions::finish_released(&mut site).await;
        }
        let same = replace_all(&mut site, 1, "restarted as they are", false).await;
        let rounds = [("upgraded", true), ("taken back", false), ("upgraded again", true)];
        // A short test run makes only the first round of upgrades, because each round takes more than a minute.
        for (round, (what, is_new)) in (2..).zip(rounds).take(few_or_many(1, rounds.len())) {
            let outcome = replace_all(&mut site, round, what, is_new).await;
            assert!(outcome.failed() <= same.failed(), "{outcome:?}\nbeside {same:?}");
        }
        versions::finish(&mut site).await;
    });
}

/// Finds the programs of both releases, and moves this thread into new namespaces. Reports a skipped test and returns
/// `None` if either step is impossible.
fn releases(test: &str) -> Option<Releases> {
    let Some(released) = env::var_os(RELEASED) else {
        let how = "`cargo xtask test --lane upgrade` finds or builds them";
        left_out(test, &format!("${RELEASED} names no released programs: {how}"));
        return None;
    };
    if let Err(why) = set_apart() {
        left_out(test, &why);
        return None;
    }
    let released = Binaries::within(Path::new(&released)).unwrap();
    Some(Releases { released, current: Binaries::find().unwrap() })
}

/// Switches the hosts to one release in turn, under load.
async fn replace_all(site: &mut Site, round: usize, what: &str, is_new: bool) -> Outcome {
    let mut load = Load::start(site);
    for place in 0..HOSTS {
        let (started, is_rollback) = (Instant::now(), site.is_new[place] && !is_new);
        site.replace(place, is_new).await;
        if is_rollback && site.protocol.1 < INGRESS_PORTS_SINCE {
            load.allow_mesh_refusals(started);
        }
        versions::check(site).await;
        // Run everyday operations between this host and the next host to be switched. Except in the last step, that
        // host still runs the other release.
        uses::all(site, place, (place + 1) % HOSTS, round).await;
        let is_mixed = [true, false].iter().all(|release| site.is_new.contains(release));
        if is_mixed && place == HOSTS / 2 {
            uses::joins(site).await;
        }
    }
    let outcome = load.end(site).await;
    println!("{HOSTS} hosts were {what}: {outcome}");
    site.check().await;
    outcome
}

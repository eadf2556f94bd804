//! Tests mixed releases: a cluster of the latest release is upgraded host by host while containers use it, and is then
//! rolled back. A long run upgrades it again.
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

mod docker_rollback;
mod encryption;
mod load;
mod protocols;
mod rules;
mod site;
mod stored;
mod streams;
mod uses;
mod versions;

use std::{env, path::Path};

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

#[test]
fn a_cluster_survives_a_rolling_upgrade_and_rollback() {
    let Some(both) = releases("a_cluster_survives_a_rolling_upgrade_and_rollback") else { return };
    // Create the runtime only after entering the test's namespaces, so that its worker threads inherit them.
    let runtime = Runtime::new().unwrap();
    runtime.block_on(async {
        let mut site = Site::new(both).await;
        let rounds = [("upgraded", true), ("rolled back", false), ("upgraded again", true)];
        // A short test run omits the last round, because each round takes more than a minute.
        for (round, (what, is_new)) in (1..).zip(rounds).take(few_or_many(2, rounds.len())) {
            let outcome = replace_all(&mut site, round, what, is_new).await;
            assert_eq!(outcome.failed(), 0, "{outcome:?}");
        }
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
    let load = Load::start(site);
    for place in 0..HOSTS {
        site.replace(place, is_new).await;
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

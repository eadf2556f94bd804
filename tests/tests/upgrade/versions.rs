//! The protocol version only advances once every host is upgraded, and the outdated hosts are reported.

use std::time::Duration;

use anyhow::ensure;
use netdb_tests::{
    node::Node,
    wait::{until, until_in},
};

use crate::{
    site::{HOSTS, Site},
    uses,
};

/// The highest protocol version that the current release supports.
const LATEST_PROTOCOL: u8 = 6;
/// The exit code of netdbctl when the cluster is not ready for the next version.
const EXIT_CONFLICT: i32 = 5;
/// The index of the host that returns with the old release after the upgrade is finished.
const LATE_HOST: usize = 2;
/// How long to wait for the rows of a host that has announced a restart to expire. They stay visible for a minute.
const ROW_EXPIRY_TIMEOUT: Duration = Duration::from_secs(90);

/// Checks that every upgraded host lists the hosts that still need an upgrade.
pub(crate) async fn check(site: &Site) {
    let hosts = || site.cluster.nodes.iter().zip(site.is_new);
    let is_behind = |is_new: bool| !is_new && site.protocol.1 < LATEST_PROTOCOL;
    let old = hosts().filter(|(_, new)| is_behind(*new));
    let old: Vec<&str> = old.map(|(node, _)| node.name()).collect();
    for (node, _) in hosts().filter(|(_, new)| *new) {
        until(&format!("{} names the hosts that are behind", node.name()), async || {
            let told = node.client().upgrade().await?;
            let mut behind: Vec<_> = told.behind.iter().filter_map(|b| b.name.as_deref()).collect();
            behind.sort_unstable();
            let will_move = old.is_empty() && site.protocol.0 < LATEST_PROTOCOL;
            ensure!(behind == old && told.moves_in_ms.is_some() == will_move, "{told:?}");
            ensure!((told.protocol, told.speaks) == (site.protocol.0, LATEST_PROTOCOL), "{told:?}");
            Ok(())
        })
        .await
        .unwrap();
        if !old.is_empty() {
            let refused = node
                .netdbctl(&["wireguard", "on", "--force"])
                .await
                .unwrap()
                .failed_with(EXIT_CONFLICT)
                .unwrap();
            assert!(
                old.iter().all(|name| refused.stderr.contains(&format!("host {name}"))),
                "{}",
                refused.describe()
            );
        }
        if !old.is_empty() && site.protocol.0 == site.protocol.1 {
            // `upgrade finish` must be refused while a running host doesn't support the new protocol version.
            node.netdbctl(&["upgrade", "finish"])
                .await
                .unwrap()
                .failed_with(EXIT_CONFLICT)
                .unwrap();
            let status = node.netdbctl(&["status"]).await.unwrap().succeeded().unwrap();
            assert!(status.stdout.contains(old[0]), "{}", status.describe());
        }
    }
}

/// Switches a cluster that runs only the released programs to their highest protocol version.
pub(crate) async fn finish_released(site: &mut Site) {
    site.cluster.nodes[0].client().finish_upgrade().await.unwrap();
    site.protocol.0 = site.protocol.1;
    for node in &site.cluster.nodes {
        follows(node, site.protocol.0).await;
    }
}

/// Finishes the upgrade. A host that returns with the old release is excluded until it is upgraded.
pub(crate) async fn finish(site: &mut Site) {
    site.cluster.nodes[0].netdbctl(&["upgrade", "finish"]).await.unwrap().succeeded().unwrap();
    for node in &site.cluster.nodes {
        follows(node, LATEST_PROTOCOL).await;
    }
    uses::all(site, 0, 1, HOSTS).await;
    if site.protocol.1 == LATEST_PROTOCOL {
        // The old release supports the latest protocol version too, so a downgraded host would not be excluded. Skip
        // that part of the test.
        return site.check().await;
    }
    let (old, new) = (site.binaries(false), site.binaries(true));
    let late = &mut site.cluster.nodes[LATE_HOST];
    late.terminate().await.unwrap();
    late.set_binaries(old);
    late.start().await.unwrap();
    let (name, node) = (late.name().to_owned(), &site.cluster.nodes[0]);
    // Tolerate this log message. Until the other hosts detect the downgrade, their startup checks report the downgraded
    // host as reachable over TCP but not over UDP.
    site.expected_fault = Some(format!("host {name} can be reached on TCP port"));
    until_in(ROW_EXPIRY_TIMEOUT, &format!("{name} is said to be left out"), async || {
        let warnings = node.client().status().await?.warnings;
        ensure!(
            warnings
                .iter()
                .any(|told| told.starts_with(&format!("host {name} is cut off from the cluster"))),
            "{warnings:?}"
        );
        Ok(())
    })
    .await
    .unwrap();
    let report = node.netdbctl(&["doctor", "--json"]).await.unwrap().stdout;
    assert!(report.contains("Upgrade netnode on") && !report.contains("not on UDP"), "{report}");
    let late = &mut site.cluster.nodes[LATE_HOST];
    late.terminate().await.unwrap();
    // Skip the log so far: an old netnode that stays excluded from the cluster reports that the other hosts don't
    // answer.
    site.excused[LATE_HOST] = late.log().len();
    late.set_binaries(new);
    late.start().await.unwrap();
    follows(&site.cluster.nodes[LATE_HOST], LATEST_PROTOCOL).await;
    site.check().await;
}

async fn follows(node: &Node, version: u8) {
    until(&format!("{} follows the next version", node.name()), async || {
        let told = node.client().upgrade().await?;
        ensure!(told.protocol == version, "{told:?}");
        Ok(())
    })
    .await
    .unwrap();
}

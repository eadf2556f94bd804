//! Hosts of both releases agree on the protocol version, and neither release reports the other as outdated.

use anyhow::ensure;
use netdb_tests::wait::until;

use crate::site::Site;

/// The highest protocol version that both releases support.
const PROTOCOL: u8 = 6;

/// Checks that no host has switched the protocol, or warns about the release of another host.
pub(crate) async fn check(site: &Site) {
    for node in &site.cluster.nodes {
        until(&format!("{} considers no host outdated", node.name()), async || {
            let upgrade = node.client().upgrade().await?;
            let is_usable = upgrade.behind.iter().all(|it| it.speaks == PROTOCOL);
            ensure!(upgrade.protocol == PROTOCOL && is_usable, "{upgrade:?}");
            let warnings = node.client().status().await?.warnings;
            ensure!(warnings.iter().all(|it| !it.contains("Upgrade netnode")), "{warnings:?}");
            // The released programs list a host here unless it advertises its features.
            let projects = node.client().projects().await?;
            ensure!(projects.outdated_hosts.is_empty(), "{projects:?}");
            Ok(())
        })
        .await
        .unwrap();
    }
}

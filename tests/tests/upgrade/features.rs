//! Tests that features which need support on every host are refused while any host runs an older release without them.

use anyhow::{Result, ensure};
use netdb_tests::{cluster::Cluster, hosts::Hosts, node::Node, wait::until};
use tokio::runtime::Runtime;

use crate::{
    port_ranges::{replace, say},
    releases,
    site::{FLAGS, Releases},
};

const CREATE: &str = "network create -o routed=true";

#[test]
fn new_features_are_unavailable_until_all_hosts_are_upgraded() {
    let Some(both) = releases("new_features_are_unavailable_until_all_hosts_are_upgraded") else {
        return;
    };
    Runtime::new().unwrap().block_on(upgrade(both)).unwrap();
}

async fn upgrade(Releases { released, current }: Releases) -> Result<()> {
    let hosts = Hosts::new(2)?;
    let mut cluster = Cluster::on_hosts(released.clone(), &hosts.hosts, FLAGS).await?;
    let [new, old] = &mut cluster.nodes[..] else { panic!("two hosts were requested") };
    replace(new, current.clone()).await?;
    until("the network is created", async || say(new, "network create shop").await).await?;
    if say(old, "policy ls").await.is_ok() {
        // The old release already supports policies, so no command may be refused pending its upgrade.
        for command in commands() {
            say(new, &command).await?;
        }
        return Ok(());
    }
    is_refused(new, old).await?;
    old.terminate().await?;
    is_refused(new, old).await?;

    old.set_binaries(current.clone());
    old.start().await?;
    until("the network is created", async || say(new, &format!("{CREATE} one")).await).await?;
    say(new, "policy egress shop db none").await?;

    // A host that is upgraded but switched off doesn't block the features, even after the other host restarts.
    old.terminate().await?;
    replace(new, current).await?;
    until("the network is created", async || say(new, &format!("{CREATE} two")).await).await?;
    say(new, "policy egress shop db lan").await?;

    // `doctor` must report a downgraded host, because that host ignores the existing policy rules.
    old.set_binaries(released);
    old.start().await?;
    until("doctor reports the old host", async || {
        let report = new.netdbctl(&["doctor", "--json"]).await?.stdout;
        ensure!(report.contains("not every host enforces them"), "{report}");
        Ok(())
    })
    .await?;
    let netns = hosts.namespaces.make("job")?;
    let attach = format!(
        "endpoint attach --network shop --name job --egress none --netns {}",
        netns.display()
    );
    // The old host must not prevent attaching a container or creating an isolated network, as a Compose project does.
    say(new, "network create --isolate closed").await?;
    say(new, &attach).await?;
    say(new, "policy rm shop db --all").await?;
    Ok(())
}

/// Returns one `netdbctl` command for each feature that requires all hosts to be upgraded.
fn commands() -> [String; 2] {
    [&format!("{CREATE} one"), "policy egress shop db none"].map(str::to_owned)
}

async fn is_refused(new: &Node, old: &Node) -> Result<()> {
    for command in commands() {
        let error = say(new, &command).await.unwrap_err().to_string();
        ensure!(
            error.contains(&format!("require a newer netnode on host {}", old.name())),
            "{error}"
        );
    }
    Ok(())
}

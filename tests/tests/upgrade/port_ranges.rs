//! Tests port ranges, which releases before 220cd37 don't support: a downgraded host must still start, and services
//! must keep their ranges.

use anyhow::{Result, ensure};
use netdb_tests::{
    binaries::Binaries, cluster::Cluster, endpoints::create_overlay, hosts::Hosts, node::Node,
    wait::until,
};
use tokio::runtime::Runtime;

use crate::{
    releases,
    site::{FLAGS, NETWORK, Releases},
};

/// The first protocol version that supports port ranges.
const RANGES_SINCE: u8 = 4;
const RANGE: &str = "30000-39999:30000-39999/udp";

#[test]
fn port_ranges_survive_the_downgrade_of_a_host() {
    let Some(both) = releases("port_ranges_survive_the_downgrade_of_a_host") else { return };
    Runtime::new().unwrap().block_on(go_back(both)).unwrap();
}

async fn go_back(Releases { released, current }: Releases) -> Result<()> {
    let hosts = Hosts::new(2)?;
    // Stay at protocol 1, because a host can be downgraded only while the cluster uses a version that the old release
    // supports.
    let init = ["--protocol", "1"];
    let mut cluster = Cluster::on_hosts_with(current.clone(), &hosts.hosts, FLAGS, &init).await?;
    create_overlay(&cluster.nodes, NETWORK).await?;
    let [new, old] = &mut cluster.nodes[..] else { panic!("two hosts were asked for") };
    say(new, &format!("service create --network {NETWORK} -p {RANGE} turn")).await?;
    let netns = hosts.namespaces.make("pbx")?;
    let ports = "-p 5060:5060 -p 5060:5060/sctp -p 10000-20000:10000-20000/udp";
    let attach = format!("endpoint attach --network {NETWORK} --name pbx {ports} --netns");
    say(old, &format!("{attach} {}", netns.display())).await?;
    shows(old, "service inspect turn", RANGE).await?;

    replace(old, released).await?;
    shows(old, "endpoint ls --json", "5060:5060/tcp").await?;
    // The first release has no protocol versioning, so this request fails there, which counts as lacking port ranges.
    if old.client().upgrade().await.is_ok_and(|told| told.speaks >= RANGES_SINCE) {
        shows(old, "service inspect turn", RANGE).await?;
        shows(old, "endpoint ls --json", "10000-20000:10000-20000/udp").await?;
    } else {
        let conflict = format!("only the first port of {RANGE} is open on host {}", old.name());
        shows(new, "service ls --json", &conflict).await?;
        let refused = say(new, "service update turn --publish-add 80-89:80-89").await.unwrap_err();
        ensure!(
            refused.to_string().contains("does not support port ranges; upgrade it"),
            "{refused}"
        );
    }
    say(old, "service update turn --label-add changed=there").await?;
    shows(new, "service inspect turn", "changed=there").await?;

    replace(old, current).await?;
    shows(old, "service inspect turn", RANGE).await?;
    shows(new, "service inspect turn", "the service has no backends").await
}

pub(crate) async fn replace(node: &mut Node, binaries: Binaries) -> Result<()> {
    node.terminate().await?;
    node.set_binaries(binaries);
    node.start().await.map(drop)
}

/// Runs netdbctl, and returns its output.
pub(crate) async fn say(node: &Node, words: &str) -> Result<String> {
    let words: Vec<&str> = words.split(' ').collect();
    Ok(node.netdbctl(&words).await?.succeeded()?.stdout)
}

async fn shows(node: &Node, words: &str, expected: &str) -> Result<()> {
    until(&format!("`{words}` shows {expected}"), async || {
        let said = say(node, words).await?;
        ensure!(said.contains(expected), "{said}");
        Ok(())
    })
    .await
}

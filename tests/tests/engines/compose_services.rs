//! Compose services on two hosts: starting containers, volumes, ports and labels.

use std::fs;

use anyhow::ensure;
use netdb_tests::{engines::Engines, node::Node, wait::until};
use netnode_api::doctor::Cause;

use crate::{
    compose_names::{REPLICATED, serving, start},
    docker::{CREATE, findings, wait_network},
    docker_edits::wait_served,
    docker_labels::{wait_note, wait_port},
};

const WEB: (&str, &str) = ("shop", "web");

async fn wait_ready(node: &Node, ready: u64, all: u64) {
    until(&format!("{ready} of {all} backends are ready"), async || {
        let count = node.client().service("shop_web").await?.service.backends;
        ensure!(count.is_some_and(|count| (count.ready, count.all) == (ready, all)), "{count:?}");
        Ok(())
    })
    .await
    .unwrap();
}

on_old_and_new_docker!(starting_containers_volumes_and_ports_behave_as_documented, 2);
async fn starting_containers_volumes_and_ports_behave_as_documented(engines: Engines) {
    let ([a, b], [n1, n2]) = (&engines.machines[..], &engines.cluster.nodes[..]) else { panic!() };
    a.docker(&[&CREATE[..], &["null", "net"]].concat()).await.unwrap();
    wait_network(b, "net", true).await;
    a.container("client", &["--network=net"], &[]).await.unwrap();
    let health =
        ["--health-cmd=test -e /well", "--health-interval=500ms", "--health-start-period=1h"];
    let flags =
        [&health[..], &["--volume=data:/data", "--label=netnode.publish=8100:80", REPLICATED]]
            .concat();
    let web = start(a, WEB, &["net"], &flags, &serving("a", "80")).await;
    wait_port(b, 8100, "a").await;
    let allow = ["compose", "-p", "shop", "allow-copies", "web"];
    n2.netdbctl(&allow).await.unwrap().succeeded().unwrap();
    // Start a container on the second host that publishes port 8100 through Docker, although its service already
    // publishes that port through a netnode label. netnode must report the conflict.
    start(b, WEB, &["net"], &[&flags[..], &["--publish=8100:80"]].concat(), &serving("b", "80"))
        .await;
    wait_note(n2, "endpoint", "port 8100 is in both `ports:` and the label", true).await;

    wait_served(a, "web", &["a", "b"]).await;
    b.docker(&["exec", &web, "touch", "/well"]).await.unwrap();
    wait_ready(n1, 1, 2).await;
    wait_served(a, "web", &["b"]).await;
    b.docker(&["rm", "--force", &web]).await.unwrap();
    wait_served(a, "web", &["a"]).await;
    wait_port(b, 8100, "a").await;

    // Wait until netnode has reclaimed port 8100 for the service. A container outside that service must then fail to
    // publish the port.
    until("netnode holds the port again", async || {
        let left = fs::read_to_string(n2.state_dir().join("program-ports.json"))?;
        ensure!(!left.contains("8100"), "{left}");
        Ok(())
    })
    .await
    .unwrap();
    b.container("other", &["--network=net", "--publish=8100:80"], &[]).await.unwrap_err();
    let warning = "container other cannot publish port 8100, because service shop_web";
    until("doctor names the port", async || {
        let all = findings(n2, Cause::Container).await.concat();
        ensure!(all.contains(warning) && findings(n2, Cause::Port).await.is_empty(), "{all}");
        Ok(())
    })
    .await
    .unwrap();

    a.docker(&["exec", &web, "touch", "/well"]).await.unwrap();
    let labels =
        ["netnode.volumes=per-host", "netnode.prefer-local=true", "netnode.publish=8101:80@host"];
    let labels = labels.into_iter().flat_map(|label| ["--label", label]);
    let flags: Vec<&str> = labels.chain(["--volume=data:/data", REPLICATED]).collect();
    start(b, WEB, &["net"], &flags, &serving("b", "80")).await;
    wait_ready(n1, 2, 2).await;
    wait_served(a, "web", &["a"]).await;
    wait_port(a, 8101, "a").await;
    wait_port(b, 8101, "b").await;
}

const FILE: &str = "
services:
  web:
    image: bb
    stop_signal: SIGKILL
    deploy: { labels: [netnode.publish=8080:80] }
networks: { default: { driver: netnode, IPAM } }
";

on_old_and_new_docker!(the_ipam_setting_suggested_by_a_compose_error_works, 2);
async fn the_ipam_setting_suggested_by_a_compose_error_works(engines: Engines) {
    let ([a, b], [node, _]) = (&engines.machines[..], &engines.cluster.nodes[..]) else { panic!() };
    let up = ["up", "--detach"];
    let error = a.compose(&[&FILE.replace(", IPAM", "")], &[], &up).await.unwrap_err();
    let error = format!("{error:#}").replace("\\\"", "\"");
    let advice = error.split('`').find(|part| part.starts_with("ipam: {")).expect(&error);
    let file = FILE.replace("IPAM", advice);
    for (machine, words) in [(a, &up[..]), (b, &up), (b, &["down"]), (b, &up)] {
        machine.compose(&[&file], &[], words).await.unwrap();
    }
    wait_ready(node, 2, 2).await;
    wait_note(node, "endpoint", "netnode.publish has no effect under `deploy.labels`", true).await;
}

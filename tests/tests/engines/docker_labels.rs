//! Tests that valid container names and netnode labels take effect on every host, and that invalid ones are reported.

use anyhow::ensure;
use netdb_tests::{
    engines::{Engines, Machine},
    node::Node,
    wait::until,
};
use netnode_api::doctor::Cause;

use crate::docker::{CREATE, findings, wait_network, wait_ping};

/// Waits until an HTTP request to `port` on the host returns the text `page`.
pub(crate) async fn wait_port(machine: &Machine, port: u16, page: &str) {
    let url = format!("http://{}:{port}/", machine.host.address);
    until(&format!("{url} says {page}"), async || {
        let told = machine.run(&["curl", "--silent", "--max-time", "1", &url]).await?;
        ensure!(told == page, "{told}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Waits until the warnings of `netdbctl WHAT ls` contain `text`, or, if `is_there` is false, until they don't.
pub(crate) async fn wait_note(node: &Node, what: &str, text: &str, is_there: bool) {
    until(&format!("`{what} ls` says {text:?}: {is_there}"), async || {
        let notes = node.netdbctl(&[what, "ls"]).await?.succeeded()?.stderr;
        ensure!(notes.contains(text) == is_there, "{notes}");
        Ok(())
    })
    .await
    .unwrap();
}

on_old_and_new_docker!(every_alias_and_label_takes_effect_or_is_reported, 2);
async fn every_alias_and_label_takes_effect_or_is_reported(engines: Engines) {
    let ([a, b], [n1, n2]) = (&engines.machines[..], &engines.cluster.nodes[..]) else { panic!() };
    a.docker(&[&CREATE[..], &["null", "net"]].concat()).await.unwrap();
    wait_network(b, "net", true).await;
    b.container("client", &["--network", "net"], &[]).await.unwrap();
    let long = ["payments-gateway"; 14].join(".");
    let aliases = (0..300).map(|n| format!("site{n}")).chain([long.clone(), "a..b".into()]);
    let aliases: Vec<_> = aliases.map(|alias| format!("--network-alias={alias}")).collect();
    let flags: Vec<&str> = aliases.iter().map(String::as_str).chain(["--network=net"]).collect();
    a.container("proxy", &flags, &[]).await.unwrap();
    for name in ["site0", "site299", "site99", &long] {
        wait_ping(b, "client", name).await;
    }
    wait_note(n1, "endpoint", "proxy: the alias \"a..b\" is ignored", true).await;

    let project = "com.docker.compose.project=feature-1432-checkout-with-saved-cards-and-vouchers";
    let publish = "netnode.publish=21:21, 30000-39999:30000-39999, 4005:4o05";
    let flags = [
        "--network=net",
        "-l",
        project,
        "-l",
        "com.docker.compose.service=recommendations",
        "--label=com.docker.compose.oneoff=False",
        "-l",
        publish,
    ];
    let serve = "echo ftp > /www/index.html; httpd -h /www -p 34567; exec httpd -f -h /www -p 21";
    a.container("ftp", &flags, &["sh", "-c", serve]).await.unwrap();
    for port in [21, 34_567] {
        wait_port(b, port, "ftp").await;
    }
    wait_ping(b, "client", "tasks.recommendations").await;
    wait_note(n2, "service", "\"4005:4o05\" in the label netnode.publish is ignored", true).await;
    wait_note(n1, "endpoint", "is not a valid service name", true).await;

    for (name, network) in [("lone", "bridge"), ("guest", "container:proxy")] {
        a.container(name, &["--network", network, "-l", "netnode.publish=81:80"], &[])
            .await
            .unwrap();
    }
    until("doctor names both", async || {
        let told = findings(n1, Cause::Container).await.join("\n");
        ensure!(told.contains("container lone: the label netnode.publish=81:80"), "{told}");
        ensure!(told.contains("shares the network of container proxy"), "{told}");
        ensure!(told.contains("4o05") && told.contains("a..b"), "{told}");
        Ok(())
    })
    .await
    .unwrap();
    a.docker(&["rm", "--force", "lone", "guest", "ftp", "proxy"]).await.unwrap();
    // Check only `doctor`'s findings about labels. Its finding about the service without backends remains until that
    // service is removed, which takes up to two periodic cleanups.
    until("doctor no longer reports the labels", async || {
        let told = findings(n1, Cause::Container).await;
        let is_stale = |it: &String| it.starts_with("container ") || it.contains("4o05");
        ensure!(!told.iter().any(is_stale), "{told:?}");
        Ok(())
    })
    .await
    .unwrap();
}

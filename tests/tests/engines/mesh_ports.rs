//! Docker's containers, labels and default bind address decide on which addresses a host opens a mesh port.

use anyhow::ensure;
use netdb_tests::{engines::Engines, hosts::Host, namespaces::by_hand, wait::until};
use nix::sys::signal::Signal;

const SERVE: [&str; 3] = ["sh", "-c", "echo ok >/www/index.html; exec httpd -f -h /www"];
/// curl's message for a port without a listener.
const REFUSED: &str = "Failed to connect";

async fn wait_port(from: &Host, at: &str, is_open: bool) {
    let is_reached = async || {
        let answer = by_hand(&from.namespace, &format!("curl -sS --max-time 1 http://{at}/"));
        let is_refused = answer.as_ref().is_err_and(|it| format!("{it:#}").contains(REFUSED));
        ensure!(if is_open { answer.is_ok() } else { is_refused }, "{answer:?}");
        Ok(())
    };
    until(&format!("{at} is open: {is_open}"), is_reached).await.unwrap();
}

#[tokio::test]
async fn a_stopped_container_opens_a_public_address_and_the_default_bind_address_closes_it() {
    let test = "a_stopped_container_opens_a_public_address_and_the_default_bind_address_closes_it";
    let Some(mut engines) = Engines::on_debian_13(test, 2).await.unwrap() else { return };
    let Engines { machines, cluster, hosts, .. } = &mut engines;
    let ([a, b], [_, node], [outside, own]) =
        (&mut machines[..], &mut cluster.nodes[..], &hosts.hosts[..])
    else {
        panic!()
    };
    node.kill().unwrap();
    node.add_flags(&["--public-services", "none"]);
    node.start().await.unwrap();
    a.start_docker(&[]).await.unwrap();
    b.start_docker(&[]).await.unwrap();
    a.shell("docker network create -d netnode --ipam-driver null shop").await.unwrap();
    crate::docker::wait_network(b, "shop", true).await;
    let flags = [
        "--network=shop",
        "-l=netnode.service=web",
        "-l=netnode.publish=8080:80, bind=0.0.0.0:8081:80",
    ];
    a.container("web-a", &flags, &SERVE).await.unwrap();
    wait_port(own, "127.0.0.1:8080", true).await;
    wait_port(outside, "192.0.2.2:8080", false).await;
    b.docker(&[&["create"], &flags[..], &["bb", "true"]].concat()).await.unwrap();
    wait_port(outside, "192.0.2.2:8080", true).await;

    let many: Vec<_> = (8080..8145).map(|it| it.to_string()).collect();
    let label = format!("-l=netnode.publish={}", many.join(","));
    let refused = a.container("many", &["--network=shop", &label], &[]).await.unwrap_err();
    assert!(format!("{refused:#}").contains("65 ports or ranges (maximum 64)"), "{refused:#}");

    b.end("dockerd", Signal::SIGTERM).await.unwrap();
    let default =
        "--default-network-opt=bridge=com.docker.network.bridge.host_binding_ipv4=127.0.0.1";
    b.start_docker(&[default]).await.unwrap();
    wait_port(outside, "192.0.2.2:8080", false).await;
    // After a reboot, netnode starts before Docker.
    b.end("dockerd", Signal::SIGTERM).await.unwrap();
    node.kill().unwrap();
    by_hand(&own.namespace, "nft delete table inet netnode").unwrap();
    node.start().await.unwrap();
    wait_port(outside, "192.0.2.2:8081", true).await;
    wait_port(own, "127.0.0.1:8080", true).await;
    wait_port(outside, "192.0.2.2:8080", false).await;
}

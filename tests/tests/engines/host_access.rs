//! Tests that the `host_access` setting lets a host reach containers, without giving access to anything else.

use anyhow::{Result, ensure};
use netdb_tests::{
    engines::{Engines, Machine},
    node::FAST_DETECTION,
    wait::until,
};
use netnode_api::node::MemberState;

use crate::docker::{CREATE, wait_network};

const SHOP: [&str; 6] = [
    "netnode",
    "--subnet=10.99.0.0/24",
    "--ipv6",
    "--subnet=fd99::/64",
    "--ip-range=fd99::100/120",
    "shop",
];
const SERVER: [&str; 3] = ["sh", "-c", "echo web >/www/index.html; exec httpd -f -h /www"];

async fn get(from: &Machine, address: &str) -> Result<String> {
    from.shell(&format!("curl -sf -m 1 'http://{address}/'")).await
}

/// Returns the host's IPv4 address, and checks that both addresses avoid the ends of the subnet or IP range.
async fn address_in_middle(host: &Machine) -> String {
    host.shell("ip address | grep 'fd99::1[78]./'").await.unwrap();
    host.shell("ip route get 10.99.0.2 | grep -o '10.99.0.1[12][0-9]'").await.unwrap()
}

#[tokio::test]
async fn host_access_reaches_containers_and_does_not_block_network_removal() {
    let engines =
        Engines::start("host_access_reaches_containers_and_does_not_block_network_removal", 2)
            .await;
    let Some(mut engines) = engines.unwrap() else { return };
    let ([a, b], nodes) = (&engines.machines[..], &mut engines.cluster.nodes) else { panic!() };
    nodes[0].add_flags(&["--host-access", "*"]);
    for node in &mut *nodes {
        node.add_flags(FAST_DETECTION);
        node.terminate().await.unwrap();
        node.start().await.unwrap();
    }
    nodes[0].wait_alive(2).await.unwrap();
    b.docker(&[&CREATE[..], &SHOP].concat()).await.unwrap();
    until("the host is attached", async || a.shell("ip route | grep ^10.99.0.0/24").await)
        .await
        .unwrap();
    // Request the subnet's first addresses, as containers often do. The endpoints that give the hosts access to the
    // network must not have taken them.
    b.container("web", &["--network=shop", "--ip=10.99.0.2", "--ip6=fd99::2"], &SERVER)
        .await
        .unwrap();
    for address in ["10.99.0.2", "[fd99::2]"] {
        until(address, async || get(a, address).await).await.unwrap();
    }
    let said = nodes[0].netdbctl(&["doctor"]).await.unwrap().stdout;
    assert!(said.contains("`nameserver 127.0.0.11` first"), "{said}");
    a.shell("echo nameserver 127.0.0.11 >/etc/resolv.conf").await.unwrap();
    until("the name resolves", async || get(a, "web.shop.netnode.internal").await).await.unwrap();
    assert!(get(a, "web").await.is_err(), "a short name can hide a machine on the LAN");

    let reader = ["--network=host", "--label=netnode.discover=shop", crate::discovery::MOUNT];
    a.container("proxy", &reader, &[]).await.unwrap();
    b.container("site", &["--network=shop", "--label=traefik.enable=true"], &[]).await.unwrap();
    let list = "curl -sf -m 5 --unix-socket /run/netnode/docker.sock http://d/containers/site/json";
    until("a proxy on the host's network sees the other host", async || a.shell(list).await)
        .await
        .unwrap();

    a.container("published", &["--publish=8080:80"], &SERVER).await.unwrap();
    until("the port is open", async || get(a, "127.0.0.1:8080").await).await.unwrap();
    let own = address_in_middle(a).await;
    for attempt in [format!("wget -qO- http://{own}:8080/"), format!("ping -c 1 {own}")] {
        assert!(
            b.shell(&format!("docker exec web timeout 1 {attempt}")).await.is_err(),
            "{attempt}"
        );
    }

    a.shell("ip route add 10.99.0.0/16 dev eth0").await.unwrap();
    until("the overlap is reported", async || {
        let said = nodes[0].netdbctl(&["status"]).await?.stdout;
        ensure!(said.contains("skips network shop") && !said.contains("has no effect"), "{said}");
        a.shell("ip route get 10.99.0.2 | grep eth0").await
    })
    .await
    .unwrap();
    a.shell("ip route delete 10.99.0.0/16").await.unwrap();
    until("access returns", async || get(a, "10.99.0.2").await).await.unwrap();

    b.shell("docker rm --force web site && docker network rm shop").await.unwrap();
    wait_network(a, "shop", false).await;
    until("the route is gone", async || a.shell("! ip route | grep ^10.99").await).await.unwrap();

    nodes[1].netdbctl(&["network", "create", "spare"]).await.unwrap().succeeded().unwrap();
    until("the other host knows that only the host uses the network", async || {
        let query =
            netnode_api::rows::RowQuery { table: Some("host-only".into()), ..Default::default() };
        let (rows, spare) = (
            nodes[1].client().rows(&query).await?.collect().await?,
            nodes[1].client().network("spare").await?,
        );
        let hex = |row: &netnode_api::rows::Row| {
            row.value.0.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
        };
        ensure!(rows.iter().any(|row| hex(row) == spare.network.id));
        Ok(())
    })
    .await
    .unwrap();
    nodes[0].kill().unwrap();
    until("the host is down", async || {
        ensure!(nodes[1].state_of("n1").await? == Some(MemberState::Failed));
        Ok(())
    })
    .await
    .unwrap();
    nodes[1].netdbctl(&["network", "rm", "spare"]).await.unwrap().succeeded().unwrap();
}

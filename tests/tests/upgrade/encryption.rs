//! A cluster of the latest release starts to encrypt at the protocol switch, unless it has opted out.

use std::{
    io::{Read, Write},
    net::{IpAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::ensure;
use netdb_tests::{
    capture::{Capture, SECRET},
    cluster::Cluster,
    endpoints::{addresses, create_overlay, plug},
    hosts::Hosts,
    namespaces::{by_hand, inside},
    node::{FAST_DETECTION, Node},
    wait::{until, until_in},
};
use tokio::runtime::Runtime;

use crate::{releases, site::Releases, streams};

/// A pair needs a few seconds for each stage.
const SWITCH_TIMEOUT: Duration = Duration::from_mins(2);
const ECHO_PORT: u16 = 81;

async fn upgrade(node: &mut Node, releases: &Releases) {
    node.terminate().await.unwrap();
    node.set_binaries(releases.current.clone());
    node.start().await.unwrap();
    // Only running hosts have the rows of a host whose netnode is stopped.
    until("it has all rows again", async || {
        let scopes = node.client().status().await?.networks;
        ensure!(scopes.iter().all(|it| it.synced), "{scopes:?}");
        Ok(())
    })
    .await
    .unwrap();
}

/// Skips the ten minutes for which the cluster would wait.
async fn finish(node: &Node) {
    until("the protocol switches", async || Ok(node.client().finish_upgrade().await?))
        .await
        .unwrap();
}

async fn until_encryption(node: &Node, wanted: &str) {
    until_in(SWITCH_TIMEOUT, &format!("{} says {wanted}", node.name()), async || {
        let summary = node.client().status().await?.encryption.unwrap().summary;
        ensure!(summary.starts_with(wanted), "{summary}");
        Ok(())
    })
    .await
    .unwrap();
}

/// A connection between two containers.
struct Connection(TcpStream);

impl Connection {
    async fn open((from, _): &(PathBuf, IpAddr), (_, to): &(PathBuf, IpAddr)) -> Self {
        let (to, timeout) = ((*to, ECHO_PORT).into(), Duration::from_secs(1));
        let connect = async || Ok(inside(from, || TcpStream::connect_timeout(&to, timeout))??);
        let stream = until("the containers connect", connect).await.unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        Self(stream)
    }

    /// Sends the secret, and returns whether the capture saw clear text between the hosts with these indexes.
    fn is_clear(&mut self, capture: &Capture, hosts: &Hosts, pair: [usize; 2]) -> bool {
        capture.take();
        // The capture has read the first exchange by the time that the later ones are done.
        for _ in 0..20 {
            self.0.write_all(SECRET.as_bytes()).unwrap();
            self.0.read_exact(&mut [0; SECRET.len()]).unwrap();
            std::thread::sleep(Duration::from_millis(5));
        }
        let [one, other] = pair.map(|index| IpAddr::from(hosts.hosts[index].address));
        capture.take().clear.iter().any(|it| [(one, other), (other, one)].contains(it))
    }

    async fn until_encrypted(&mut self, capture: &Capture, hosts: &Hosts, pair: [usize; 2]) {
        let check = async || {
            ensure!(!self.is_clear(capture, hosts, pair), "there is clear text");
            Ok(())
        };
        until("the connection is encrypted", check).await.unwrap();
    }
}

#[test]
fn pairs_encrypt_as_they_meet_after_the_protocol_switch_and_keep_their_connections() {
    let test = "pairs_encrypt_as_they_meet_after_the_protocol_switch_and_keep_their_connections";
    let Some(both) = releases(test) else { return };
    let hosts = Hosts::dual_stack(3).unwrap();
    let capture = Capture::start(Path::new("/proc/thread-self/ns/net")).unwrap();
    Runtime::new().unwrap().block_on(async {
        let mut cluster =
            Cluster::on_hosts(both.released.clone(), &hosts.hosts, FAST_DETECTION).await.unwrap();
        create_overlay(&cluster.nodes, "shop").await.unwrap();
        let mut containers = Vec::new();
        for node in &cluster.nodes {
            let sandbox = hosts.namespaces.make(node.name()).unwrap();
            streams::serve(&sandbox, ECHO_PORT);
            let endpoint = plug(node, "shop", node.name(), &sandbox).await.unwrap();
            containers.push((sandbox, addresses(&endpoint).unwrap()[0]));
        }
        let mut to_second = Connection::open(&containers[0], &containers[1]).await;
        let mut to_third = Connection::open(&containers[0], &containers[2]).await;
        let [first, second, third] = &mut cluster.nodes[..] else { unreachable!() };
        third.kill().unwrap();
        upgrade(first, &both).await;
        upgrade(second, &both).await;
        until_encryption(first, "off until all hosts are upgraded").await;
        until("doctor names the absent host", async || {
            let findings = first.client().findings().await?;
            ensure!(
                findings.iter().any(|it| it.what.contains("is waiting for host n3")),
                "{findings:?}"
            );
            Ok(())
        })
        .await
        .unwrap();
        assert!(to_second.is_clear(&capture, &hosts, [0, 1]));

        finish(first).await;
        until_encryption(first, "partial: traffic to host n3 is").await;
        to_second.until_encrypted(&capture, &hosts, [0, 1]).await;
        assert!(to_third.is_clear(&capture, &hosts, [0, 2]));

        second.terminate().await.unwrap();
        third.set_binaries(both.current.clone());
        third.start().await.unwrap();
        until_encryption(first, "on").await;
        to_third.until_encrypted(&capture, &hosts, [0, 2]).await;
        second.start().await.unwrap();
        until_encryption(second, "on").await;
        assert!(!to_second.is_clear(&capture, &hosts, [0, 1]));
    });
}

#[test]
fn the_protocol_switch_respects_the_command_the_setting_and_a_vpn() {
    let test = "the_protocol_switch_respects_the_command_the_setting_and_a_vpn";
    let Some(both) = releases(test) else { return };
    let mut hosts = Hosts::new(6).unwrap();
    // Each of the last two hosts has its address on a TUN device, and is reached at that address through the switch.
    for (number, host) in (1..).zip(&mut hosts.hosts[4..]) {
        host.address = [100, 64, 0, number].into();
        let address = format!("ip address add {} dev vpn0", host.address);
        for command in [
            "ip tuntap add vpn0 mode tun",
            &address,
            "ip link set vpn0 up",
            "ip route add 100.64.0.0/24 dev eth0",
        ] {
            by_hand(&host.namespace, command).unwrap();
        }
    }
    let reasons = [
        "off by `init --no-encryption` or `wireguard off`",
        "off by `warn_unencrypted = false` on host n2",
        "off because all hosts advertise",
    ];
    let check = async |index: usize| {
        let pair = &hosts.hosts[index * 2..][..2];
        let mut cluster = Cluster::on_hosts(both.released.clone(), pair, &[]).await.unwrap();
        if index == 1 {
            cluster.nodes[1].set("NETNODE_WARN_UNENCRYPTED", "false");
        }
        for node in &mut cluster.nodes {
            upgrade(node, &both).await;
        }
        if index == 0 {
            cluster.nodes[0].netdbctl(&["wireguard", "off"]).await.unwrap().succeeded().unwrap();
        }
        finish(&cluster.nodes[0]).await;
        cluster
    };
    Runtime::new().unwrap().block_on(async {
        let clusters = futures_util::future::join_all([0, 1, 2].map(check)).await;
        // The last cluster gives its reason only once it has decided, and the others take no longer.
        for (cluster, reason) in clusters.iter().zip(reasons).rev() {
            for node in &cluster.nodes {
                until_encryption(node, reason).await;
            }
        }
    });
}

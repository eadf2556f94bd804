//! Tests stored policy rules with real connections, on a host with the current programs and a host with the released
//! programs. The tests call the plugins' sockets in place of Docker, whose API never responds.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    agreement::wait_agreed,
    binaries::Binaries,
    cluster::Cluster,
    endpoints::{addresses, plug},
    hosts::Hosts,
    json_socket::post,
    namespaces::inside,
    rows::Table,
    wait::until,
};
use netnode_api::{Payload, rows::Row};
use netnode_plan::records::{Direction, KEPT_RULES, POLICY_RULES, StoredRule};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::{releases, site::Releases};

const NEW: usize = 0;
const OLD: usize = 1;
const NETWORK: &str = "shop";
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);

#[test]
fn both_releases_enforce_and_drop_the_rules_of_the_other() {
    run("both_releases_enforce_and_drop_the_rules_of_the_other", async |pair, _| {
        pair.up(NEW).await?;
        for (adder, remover) in [(NEW, OLD), (OLD, NEW), (NEW, NEW)] {
            pair.add_rules(adder).await?;
            pair.expect_rules(true).await?;
            pair.remove_rules(remover).await?;
            pair.expect_rules(false).await?;
        }
        pair.wait_rows([0, 0]).await?;

        pair.add_rules(NEW).await?;
        let mut last = NEW;
        for next in [OLD, NEW] {
            pair.down(last).await?;
            pair.up(next).await?;
            pair.expect_rules(true).await?;
            last = next;
        }
        pair.expect_no_more_writes().await?;

        // The released host has copies of the rules when it misses their removal.
        pair.stop(OLD).await?;
        pair.remove_rules(NEW).await?;
        pair.stop(NEW).await?;
        pair.start(OLD).await?;
        pair.start(NEW).await?;
        pair.expect_rules(false).await?;
        pair.wait_rows([0, 0]).await
    });
}

#[test]
fn after_a_rollback_a_rule_blocks_a_container_that_starts_before_dockers_api() {
    let test = "after_a_rollback_a_rule_blocks_a_container_that_starts_before_dockers_api";
    run(test, async |pair, Releases { released, current }| {
        pair.stop(OLD).await?;
        pair.set_binaries(OLD, current);
        pair.start(OLD).await?;
        pair.up(NEW).await?;
        pair.add_rules(NEW).await?;
        pair.down(NEW).await?;
        pair.up(OLD).await?;
        pair.wait_rows([2, 1]).await?;

        // The released programs don't copy the rule of a network whose name they have not recorded.
        for host in [NEW, OLD] {
            pair.stop(host).await?;
            // A daemon saves the names some time after a change, so the file may not exist yet.
            let names = pair.cluster.nodes[host].state_dir().join("removed-networks.json");
            if names.exists() {
                std::fs::remove_file(names)?;
            }
            pair.set_binaries(host, released);
        }
        pair.start(OLD).await?;
        ensure!(pair.is_blocked_at_join(OLD).await?);
        pair.start(NEW).await?;
        pair.expect_rules(true).await?;
        pair.remove_rules(OLD).await?;
        pair.expect_rules(false).await
    });
}

#[test]
fn a_bound_row_is_migrated_unless_an_absent_host_has_deleted_it() {
    run("a_bound_row_is_migrated_unless_an_absent_host_has_deleted_it", async |pair, _| {
        pair.up(NEW).await?;
        let network =
            pair.cluster.nodes[NEW].client().network(NETWORK).await?.network.id.parse()?;
        let key = |subject: &str| {
            let (subject, rule) = (subject.into(), "none".into());
            let rule = StoredRule { network, subject, direction: Direction::Ingress, rule };
            format!("_cluster {POLICY_RULES} {}", Payload(rule.key()).to_hex())
        };
        // These are the writes of releases before 0.5.0. An empty word is the row's value.
        pair.stop(OLD).await?;
        for subject in ["db0", "db1", "removed"] {
            pair.say(NEW, &format!("table upsert {}  --hex", key(subject))).await?;
        }
        pair.wait_rows_on(NEW, [0, 4]).await?;
        pair.stop(NEW).await?;
        pair.start(OLD).await?;
        pair.say(OLD, &format!("table upsert {}  --hex", key("removed"))).await?;
        pair.say(OLD, &format!("table delete {} --hex", key("removed"))).await?;
        pair.stop(OLD).await?;
        pair.start(NEW).await?;
        let listed = pair.cluster.nodes[NEW].client().policies(None).await?.policies;
        ensure!(listed.len() == 3, "{listed:?}");

        pair.start(OLD).await?;
        pair.wait_rows([2, 3]).await?;
        pair.expect_rules(true).await?;
        pair.expect_no_more_writes().await
    });
}

fn run(test: &str, steps: impl AsyncFnOnce(&mut Pair, &Releases) -> Result<()>) {
    let Some(both) = releases(test) else { return };
    Runtime::new().unwrap().block_on(async {
        let mut pair = Pair::new(&both).await.unwrap();
        if let Err(error) = steps(&mut pair, &both).await {
            panic!("{error:?}\n{}", pair.cluster.tails());
        }
    });
}

struct Pair {
    cluster: Cluster,
    hosts: Hosts,
    /// The number of Docker networks so far, from which the ID of the latest follows.
    networks: usize,
}

impl Pair {
    async fn new(Releases { released, current }: &Releases) -> Result<Self> {
        let hosts = Hosts::new(2)?;
        let cluster = Cluster::on_hosts(released.clone(), &hosts.hosts, &[]).await?;
        let mut pair = Self { cluster, hosts, networks: 0 };
        for (host, binaries) in [(NEW, current), (OLD, released)] {
            let plugin = pair.plugin_socket(host).display().to_string();
            // This socket doesn't exist, which keeps the plugin away from the machine's own Docker.
            let engine = pair.cluster.directory().join("docker.sock").display().to_string();
            pair.stop(host).await?;
            pair.cluster.nodes[host].add_flags(&[
                "--docker-plugin",
                &plugin,
                "--docker-engine",
                &engine,
            ]);
            pair.set_binaries(host, binaries);
            pair.start(host).await?;
        }
        pair.agree().await?;
        Ok(pair)
    }

    fn set_binaries(&mut self, host: usize, binaries: &Binaries) {
        self.cluster.nodes[host].set_binaries(binaries.clone());
    }

    async fn start(&mut self, host: usize) -> Result<()> {
        self.cluster.nodes[host].start().await.map(drop)
    }

    async fn stop(&mut self, host: usize) -> Result<()> {
        self.cluster.nodes[host].terminate().await
    }

    async fn agree(&self) -> Result<()> {
        self.cluster.wait_whole().await?;
        wait_agreed(&Vec::from_iter(&self.cluster.nodes), "_cluster").await.map(drop)
    }

    async fn say(&self, host: usize, line: &str) -> Result<()> {
        let words: Vec<&str> = line.split(' ').collect();
        self.cluster.nodes[host].netdbctl(&words).await?.succeeded().map(drop)
    }

    /// Denies every connection between the endpoints of [`Self::expect_rules`].
    async fn add_rules(&self, host: usize) -> Result<()> {
        self.say(host, "policy allow shop none db0").await?;
        self.say(host, "policy allow shop none db1").await
    }

    async fn remove_rules(&self, host: usize) -> Result<()> {
        self.say(host, "policy rm shop db0 --all").await?;
        self.say(host, "policy rm shop db1 --all").await
    }

    /// Creates the network as Docker does.
    async fn up(&mut self, host: usize) -> Result<()> {
        self.networks += 1;
        let options = json!({ "com.docker.network.generic": { "netnode.network": NETWORK } });
        let request = json!({ "NetworkID": self.docker_id(), "Options": options });
        self.call_plugin(host, "CreateNetwork", &request).await?;
        self.wait_network(true).await
    }

    /// Removes the network as Docker does, which keeps its rules.
    async fn down(&self, host: usize) -> Result<()> {
        self.agree().await?;
        self.call_plugin(host, "DeleteNetwork", &json!({ "NetworkID": self.docker_id() })).await?;
        self.wait_network(false).await
    }

    async fn wait_network(&self, exists: bool) -> Result<()> {
        for node in &self.cluster.nodes {
            until(&format!("{} has the network: {exists}", node.name()), async || {
                let all = node.client().networks().await?;
                ensure!(all.iter().any(|it| it.name == NETWORK) == exists, "{all:?}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Starts a container as a booting Docker does, and returns whether its traffic is held back.
    async fn is_blocked_at_join(&self, host: usize) -> Result<bool> {
        let sandbox = self.hosts.namespaces.make("booting")?;
        let request =
            json!({ "NetworkID": self.docker_id(), "EndpointID": "e1", "SandboxKey": sandbox });
        self.call_plugin(host, "CreateEndpoint", &request).await?;
        self.call_plugin(host, "Join", &request).await?;
        let endpoints = self.cluster.nodes[host].client().endpoints().await?;
        self.call_plugin(host, "DeleteEndpoint", &request).await?;
        Ok(endpoints.iter().any(|it| it.policy.pending))
    }

    /// Attaches `db0` and `db1` to their hosts, and waits until each host denies or accepts the other's connections.
    async fn expect_rules(&self, are_enforced: bool) -> Result<()> {
        self.agree().await?;
        let mut ends = Vec::new();
        for (host, node) in self.cluster.nodes.iter().enumerate() {
            let name = format!("db{host}");
            let sandbox = self.hosts.namespaces.make(&name)?;
            let endpoint = plug(node, NETWORK, &name, &sandbox).await?;
            let any = SocketAddr::new(IpAddr::from([0; 4]), 0);
            let listener = inside(&sandbox, || TcpListener::bind(any))??;
            let address = SocketAddr::new(addresses(&endpoint)?[0], listener.local_addr()?.port());
            ends.push((endpoint, sandbox, address, listener));
        }
        for (host, node) in self.cluster.nodes.iter().enumerate() {
            let ((endpoint, _, address, _), (_, client, ..)) = (&ends[host], &ends[1 - host]);
            until(&format!("{} enforces the rule: {are_enforced}", node.name()), async || {
                let connected =
                    inside(client, || TcpStream::connect_timeout(address, CONNECT_TIMEOUT))?;
                let all = node.client().policies(None).await?.policies;
                ensure!(all.len() == if are_enforced { 2 } else { 0 }, "{all:?}");
                let is_denied = all.iter().any(|it| it.subject == endpoint.name && it.denied > 0);
                ensure!((connected.is_err(), is_denied) == (are_enforced, are_enforced), "{all:?}");
                Ok(())
            })
            .await?;
        }
        for (node, (endpoint, sandbox, ..)) in self.cluster.nodes.iter().zip(ends) {
            node.netdbctl(&["endpoint", "detach", &endpoint.id]).await?.succeeded()?;
            self.hosts.namespaces.remove(&sandbox)?;
        }
        Ok(())
    }

    /// Checks that no host changes a row of the rules during its repairs. Each host shows that it has run a repair by
    /// deleting a row that the test plants: the copy of a removed rule.
    async fn expect_no_more_writes(&mut self) -> Result<()> {
        let network =
            self.cluster.nodes[NEW].client().network(NETWORK).await?.network.id.parse()?;
        let (subject, rule) = ("bait".into(), "none".into());
        let bait = StoredRule { network, subject, direction: Direction::Ingress, rule };
        let plant = format!(
            "table upsert _cluster {POLICY_RULES} {} {:016x} --hex",
            Payload(bait.key()).to_hex(),
            1
        );
        self.say(NEW, "policy allow shop none bait").await?;
        self.say(NEW, "policy rm shop bait --all").await?;
        let mut rounds = Vec::new();
        for host in [OLD, NEW, OLD, NEW] {
            self.agree().await?;
            self.stop(1 - host).await?;
            self.say(host, &plant).await?;
            let rows = until("the host has run a repair", async || {
                let rows = self.rows(host).await?.concat();
                ensure!(rows.iter().all(|it| it.key.0 != bait.key()), "{rows:?}");
                Ok(rows)
            });
            let rows = rows.await?;
            rounds.push(rows.into_iter().map(|it| (it.key, it.dot)).collect::<Vec<_>>());
            self.start(1 - host).await?;
        }
        ensure!(rounds[1] == rounds[2] && rounds[2] == rounds[3], "{rounds:#?}");
        Ok(())
    }

    /// Waits until both hosts have these numbers of named and bound rows.
    async fn wait_rows(&self, expected: [usize; 2]) -> Result<()> {
        self.wait_rows_on(NEW, expected).await?;
        self.wait_rows_on(OLD, expected).await
    }

    async fn wait_rows_on(&self, host: usize, expected: [usize; 2]) -> Result<()> {
        until(&format!("host {host} has {expected:?} rows"), async || {
            let rows = self.rows(host).await?;
            ensure!(rows.each_ref().map(Vec::len) == expected, "{rows:#?}");
            Ok(())
        })
        .await
    }

    async fn rows(&self, host: usize) -> Result<[Vec<Row>; 2]> {
        let read = async |table| {
            let query = Table::cluster("_cluster", table).query();
            self.cluster.nodes[host].client().rows(&query).await?.collect().await
        };
        Ok([read(KEPT_RULES).await?, read(POLICY_RULES).await?])
    }

    async fn call_plugin(&self, host: usize, method: &str, request: &Value) -> Result<()> {
        let socket = self.plugin_socket(host);
        until("the plugin responds", async || post(&socket, "/Plugin.Activate", &json!({})))
            .await?;
        let response = post(&socket, &format!("/NetworkDriver.{method}"), request)
            .context(method.to_owned())?;
        ensure!(response["Err"].is_null(), "{method}: {response}");
        Ok(())
    }

    fn docker_id(&self) -> String {
        format!("{:064x}", self.networks)
    }

    /// The socket's file name determines the driver's name, so each host needs its own directory.
    fn plugin_socket(&self, host: usize) -> PathBuf {
        self.cluster.directory().join(format!("plugins-{host}/netnode.sock"))
    }
}

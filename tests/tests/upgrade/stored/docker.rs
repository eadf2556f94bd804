//! The current binaries read the state that releases 0.4.0 and 0.5.0 wrote beside Docker. The tests use only the
//! commands, the control API and the plugin's socket, so they don't depend on how the state is stored. No Docker Engine
//! runs.
//!
//! Each archive was made with Docker and Compose on the hosts `a` and `b`:
//!
//! | Project | File | Commands |
//! | --- | --- | --- |
//! | `blog` | `web`, with `driver: netnode` | `up` on `a`, so `b` has a mirror; `policy allow blog_default any web:80` |
//! | `shop` | `db` and `cache`, with named volumes | `netdbctl compose` and `up` on `a`, then on `b`; `allow-copies cache` |
//! | `wiki` | like `blog` | `up` on `a`; `policy allow wiki_default any any:5432`; `down` |
//!
//! With 0.5.0, `a` also ran `network keep blog_default`, and added and removed a second rule of `blog`.
//!
//! Both daemons were then stopped while the containers ran. Besides the state directories, an archive has the output
//! of `network ls`, `policy ls` and the projects API on `a`, and the IDs and names of each host's Docker networks.

use std::{collections::BTreeSet, fs, net::SocketAddr, path::PathBuf};

use anyhow::{Context, Result, ensure};
use netdb_tests::{
    agreement::wait_agreed,
    binaries::Binaries,
    directory::NodeDirectory,
    hosts::Hosts,
    json_socket::post,
    namespaces::{by_hand, set_apart},
    node::Node,
    skips::left_out,
    wait::until,
};
use netnode_api::{
    compose::{Instance, OnHost, Projects},
    networks::Network,
    policies::Policy,
};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::runtime::Runtime;

use super::{said, unpack};

/// The archives of the two releases.
const STATE_838BE38C: &[u8] = include_bytes!("../state-838be38c-docker.tar.gz");
pub(crate) const STATE_E7588381: &[u8] = include_bytes!("../state-e7588381-docker.tar.gz");
/// The archived rules, in the format of [`rules`].
pub(crate) const LIVE_RULE: &str = "blog_default blog_web any:80";
pub(crate) const KEPT_RULE: &str = "wiki_default any any:5432 (kept)";
/// [`KEPT_RULE`] after its network has been recreated.
pub(crate) const APPLIED_RULE: &str = "wiki_default any any:5432";
/// The names and addresses of the archived hosts.
const HOSTS: [(&str, &str); 2] = [("a", "10.78.0.1:7940"), ("b", "10.78.0.2:7940")];

#[test]
fn docker_state_written_by_release_838be38c_loads_completely() {
    opens_whole("docker_state_written_by_release_838be38c_loads_completely", STATE_838BE38C);
}

#[test]
fn docker_state_written_by_release_e7588381_loads_completely() {
    opens_whole("docker_state_written_by_release_e7588381_loads_completely", STATE_E7588381);
}

fn opens_whole(test: &str, state: &[u8]) {
    if let Err(why) = set_apart() {
        return left_out(test, &why);
    }
    Runtime::new().unwrap().block_on(async {
        let cluster = ArchivedCluster::start(&Binaries::find().unwrap(), state).await;
        let archived: Vec<Policy> = said(cluster.folder.path(), "policies.json");
        assert_eq!(rules(&archived), [LIVE_RULE, KEPT_RULE]);
        cluster.check(&[LIVE_RULE, KEPT_RULE]).await;
        cluster.recreate_wiki().await;
        cluster.wait_rules(&[LIVE_RULE, APPLIED_RULE]).await;
        cluster.check_wiki_rule_covers_an_endpoint().await;
    });
}

/// The two hosts of the archive, running.
pub(crate) struct ArchivedCluster {
    nodes: Vec<Node>,
    hosts: Hosts,
    // Declared last, so that the directory is removed only after the nodes have ended.
    folder: NodeDirectory,
}

impl ArchivedCluster {
    /// Unpacks an archive and starts both hosts. The thread must have its own namespaces.
    pub(crate) async fn start(binaries: &Binaries, state: &[u8]) -> Self {
        let folder = NodeDirectory::new().unwrap();
        unpack(folder.path(), state);
        let mut cluster = Self { nodes: Vec::new(), hosts: Hosts::new(2).unwrap(), folder };
        for (host, (name, address)) in cluster.hosts.hosts.iter().zip(HOSTS) {
            let address: SocketAddr = address.parse().unwrap();
            let add = format!("ip address add {}/24 dev eth0", address.ip());
            by_hand(&host.namespace, &add).unwrap();
            let plugin = cluster.plugin_socket(name).display().to_string();
            // This socket doesn't exist, which keeps the plugin away from the machine's own Docker.
            let engine = cluster.folder.path().join("docker.sock").display().to_string();
            let flags =
                ["--key-rotation", "never", "--docker-plugin", &plugin, "--docker-engine", &engine];
            let node = Node::new(binaries.clone(), cluster.folder.path(), name, address, &flags);
            cluster.nodes.push(node.on(host.clone()));
        }
        cluster.start_nodes(binaries).await;
        cluster
    }

    /// Stops both hosts before it starts them with other programs, so that all state comes from the disk.
    pub(crate) async fn switch_to(&mut self, binaries: &Binaries) {
        for node in &mut self.nodes {
            node.terminate().await.unwrap();
        }
        self.start_nodes(binaries).await;
    }

    async fn start_nodes(&mut self, binaries: &Binaries) {
        for node in &mut self.nodes {
            node.set_binaries(binaries.clone());
            node.start().await.unwrap();
        }
        for node in &self.nodes {
            node.wait_alive(HOSTS.len()).await.unwrap();
        }
        wait_agreed(&Vec::from_iter(&self.nodes), "_cluster").await.unwrap();
    }

    /// Checks that both hosts have these rules, and the archived networks, projects and links to Docker networks.
    pub(crate) async fn check(&self, expected_rules: &[&str]) {
        self.wait_rules(expected_rules).await;
        let networks: Vec<Network> = said(self.folder.path(), "networks.json");
        let projects = fs::read(self.folder.path().join("projects.json")).unwrap();
        let projects: Projects = serde_json::from_slice(&projects).unwrap();
        for node in &self.nodes {
            until(&format!("{} lists the archived networks", node.name()), async || {
                let found: Vec<Network> = list(node, "network").await?;
                ensure!(found == networks, "{found:#?}\ninstead of {networks:#?}");
                Ok(())
            })
            .await
            .unwrap();
            check_projects(&node.client().projects().await.unwrap(), &projects);
            self.check_links(node, &networks).await;
        }
    }

    /// Waits until both hosts list exactly these rules.
    pub(crate) async fn wait_rules(&self, expected: &[&str]) {
        for node in &self.nodes {
            until(&format!("{} lists the rules {expected:?}", node.name()), async || {
                let found = rules(&list(node, "policy").await?);
                ensure!(found == expected, "{found:?}");
                Ok(())
            })
            .await
            .unwrap();
        }
    }

    /// Creates the network of the kept rule again, as Docker does, on the host that didn't remove the network.
    pub(crate) async fn recreate_wiki(&self) {
        let options =
            json!({ "com.docker.network.generic": { "netnode.network": "wiki_default" } });
        let id = "f".repeat(64);
        self.call_plugin("b", "CreateNetwork", &json!({ "NetworkID": id, "Options": options }))
            .await;
        for node in &self.nodes {
            until("the network is listed", async || {
                let all: Vec<Network> = list(node, "network").await?;
                all.iter().find(|it| it.name == "wiki_default").map(drop).context("it is missing")
            })
            .await
            .unwrap();
        }
    }

    /// Attaches an endpoint to the recreated network, and waits until the formerly kept rule applies to the endpoint.
    pub(crate) async fn check_wiki_rule_covers_an_endpoint(&self) {
        let netns = self.hosts.namespaces.make("wiki").unwrap();
        let attach = "endpoint attach --network wiki_default --name db --netns";
        self.netdbctl(0, &format!("{attach} {}", netns.display())).await;
        until("the rule applies to the endpoint", async || {
            let all: Vec<Policy> = list(&self.nodes[0], "policy").await?;
            ensure!(
                all.iter().any(|it| it.network == "wiki_default" && it.endpoints == 1),
                "{all:?}"
            );
            Ok(())
        })
        .await
        .unwrap();
    }

    /// Runs a command that must succeed on the host with this index.
    pub(crate) async fn netdbctl(&self, host: usize, line: &str) {
        let words: Vec<&str> = line.split(' ').collect();
        self.nodes[host].netdbctl(&words).await.unwrap().succeeded().unwrap();
    }

    /// Checks the links in `docker.json`: an endpoint on each Docker network must be on the archived cluster network.
    async fn check_links(&self, node: &Node, networks: &[Network]) {
        let listing = self.folder.path().join(format!("{}-docker-networks.txt", node.name()));
        let listing = fs::read_to_string(listing).unwrap();
        assert_eq!(listing.lines().count(), networks.len());
        for (docker_id, name) in listing.lines().map(|line| line.split_once(' ').unwrap()) {
            let request = json!({ "NetworkID": docker_id, "EndpointID": docker_id });
            self.call_plugin(node.name(), "CreateEndpoint", &request).await;
            let endpoints = node.client().endpoints().await.unwrap();
            let created = endpoints
                .iter()
                .find(|it| it.key.as_ref().is_some_and(|key| key.ends_with(docker_id)));
            let expected = networks.iter().find(|it| it.name == name).unwrap();
            assert_eq!(created.unwrap().network, expected.id, "{name} on {}", node.name());
            self.call_plugin(node.name(), "DeleteEndpoint", &request).await;
        }
    }

    async fn call_plugin(&self, host: &str, method: &str, request: &serde_json::Value) {
        let socket = self.plugin_socket(host);
        until("the plugin responds", async || post(&socket, "/Plugin.Activate", &json!({})))
            .await
            .unwrap();
        let response = post(&socket, &format!("/NetworkDriver.{method}"), request).unwrap();
        assert!(response["Err"].is_null(), "{method} on {host}: {response}");
    }

    /// The socket's file name determines the driver's name, so each host needs its own directory.
    fn plugin_socket(&self, host: &str) -> PathBuf {
        self.folder.path().join(format!("{host}-plugins/netnode.sock"))
    }
}

/// Checks that `a` has the names of `db`, that `b` has a copy of `db`, and that `cache` may run on both hosts.
fn check_projects(found: &Projects, archived: &Projects) {
    let participants = |projects: &Projects| {
        let all = projects.participants.iter();
        all.map(|it| (it.host.clone(), it.record.clone())).collect::<Vec<_>>()
    };
    assert_eq!(participants(found), participants(archived));
    let name = |it: &OnHost<Instance>| format!("{}@{}", it.record.service, it.host);
    let instances: BTreeSet<_> = found.instances.iter().map(name).collect();
    assert_eq!(Vec::from_iter(instances), ["cache@a", "cache@b", "db@a", "db@b"]);
    let copies = found.copies().map(|(copy, holder)| [name(copy), name(holder)]);
    assert_eq!(copies.collect::<Vec<_>>(), [["db@b", "db@a"]]);
}

/// Describes each ingress rule as `NETWORK SUBJECT RULE`, and marks kept rules. The other statuses depend on
/// containers, which don't exist here.
fn rules(policies: &[Policy]) -> Vec<String> {
    let mut lines = Vec::new();
    for Policy { network, subject, direction, origin, rules, status, .. } in policies {
        assert_eq!((direction.as_str(), origin.as_str()), ("allow", "command"));
        let mark = if status == Policy::KEPT { " (kept)" } else { "" };
        lines.extend(rules.iter().map(|rule| format!("{network} {subject} {rule}{mark}")));
    }
    lines.sort();
    lines
}

/// Returns the output of `netdbctl KIND ls`.
async fn list<T: DeserializeOwned>(node: &Node, kind: &str) -> Result<Vec<T>> {
    let listed = node.netdbctl(&[kind, "ls", "--json"]).await?.succeeded()?;
    Ok(serde_json::from_str(&listed.stdout)?)
}

//! A cluster of several nodes, with their files in one temporary directory.
//!
//! If the test that owns the cluster fails, the last lines of every node's log are printed.

use std::collections::VecDeque;

use anyhow::{Context, Result};

use crate::{
    address::Addresses, binaries::Binaries, directory::NodeDirectory, hosts::Host, node::Node,
};

/// The listen port of nodes that have their own host.
const PORT: u16 = 7117;

/// The addresses that nodes run at.
#[derive(Debug)]
enum Placement {
    /// Loopback addresses of this host.
    Loopback(Addresses),
    /// Each node runs on its own simulated host. Holds the hosts that have no node yet, in the order in which they will
    /// be used.
    Hosts(VecDeque<Host>),
}

/// A cluster. Its nodes are named n1, n2 and so on.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes; the first founded the cluster.
    pub nodes: Vec<Node>,
    binaries: Binaries,
    places: Placement,
    flags: Vec<String>,
    token: String,
    // Declared last, so that the directory is removed only after the processes that use it have ended.
    directory: NodeDirectory,
}

impl Cluster {
    /// Starts a cluster of `count` nodes with these flags, and waits until all nodes see each other.
    pub async fn start(count: usize, flags: &[&str]) -> Result<Self> {
        let mut cluster = Self::found(Binaries::find()?, Addresses::apart(), flags).await?;
        while cluster.nodes.len() < count {
            cluster.grow().await?;
        }
        cluster.wait_whole().await?;
        Ok(cluster)
    }

    /// Starts a cluster of one node.
    pub async fn found(binaries: Binaries, addresses: Addresses, flags: &[&str]) -> Result<Self> {
        Self::found_at(binaries, Placement::Loopback(addresses), flags).await
    }

    /// Starts a cluster with one node on each of these hosts, and waits until all nodes see each other.
    pub async fn on_hosts(binaries: Binaries, hosts: &[Host], flags: &[&str]) -> Result<Self> {
        let places = Placement::Hosts(hosts.to_vec().into());
        let mut cluster = Self::found_at(binaries, places, flags).await?;
        for _ in cluster.nodes.len()..hosts.len() {
            cluster.grow().await?;
        }
        cluster.wait_whole().await?;
        Ok(cluster)
    }

    async fn found_at(binaries: Binaries, places: Placement, flags: &[&str]) -> Result<Self> {
        let mut cluster = Self {
            nodes: Vec::new(),
            binaries,
            places,
            flags: flags.iter().map(|flag| (*flag).to_owned()).collect(),
            token: String::new(),
            directory: NodeDirectory::new().context("making a directory for the nodes")?,
        };
        let mut first = cluster.prepare()?;
        cluster.token = first.init().await?;
        first.start().await?;
        cluster.nodes.push(first);
        Ok(cluster)
    }

    /// Adds a node: it joins through the first one and starts.
    pub async fn grow(&mut self) -> Result<()> {
        let mut node = self.prepare()?;
        node.join(&self.token, &[self.first()?.address()]).await?;
        node.start().await?;
        self.nodes.push(node);
        Ok(())
    }

    /// Creates a node without joining it to the cluster or adding it to `nodes`.
    pub fn prepare(&mut self) -> Result<Node> {
        let name = format!("n{}", self.nodes.len() + 1);
        self.prepare_as(&name)
    }

    /// As [`Cluster::prepare`], with this name.
    pub fn prepare_as(&mut self, name: &str) -> Result<Node> {
        let flags: Vec<&str> = self.flags.iter().map(String::as_str).collect();
        let (binaries, directory) = (self.binaries.clone(), self.directory.path());
        match &mut self.places {
            Placement::Loopback(addresses) => {
                Ok(Node::new(binaries, directory, name, addresses.free()?, &flags))
            }
            Placement::Hosts(hosts) => {
                let host = hosts.pop_front().context("every host has its node")?;
                let address = (host.address, PORT).into();
                Ok(Node::new(binaries, directory, name, address, &flags).on(host))
            }
        }
    }

    /// The token that the cluster was founded with.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// The directory of the nodes' files.
    pub fn directory(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// Waits until all nodes see each other.
    pub async fn wait_whole(&self) -> Result<()> {
        for node in &self.nodes {
            node.wait_alive(self.nodes.len()).await?;
        }
        Ok(())
    }

    /// Attaches these nodes, by their indices, to a network and waits until they are in sync.
    pub async fn attach(&self, network: &str, places: &[usize]) -> Result<()> {
        for node in places.iter().filter_map(|place| self.nodes.get(*place)) {
            node.client().attach(network).await?;
        }
        for node in places.iter().filter_map(|place| self.nodes.get(*place)) {
            crate::agreement::wait_peers(node, network, places.len() - 1).await?;
        }
        Ok(())
    }

    /// The last lines of every node's log.
    pub fn tails(&self) -> String {
        self.nodes.iter().map(Node::tail).collect::<Vec<_>>().join("\n")
    }

    fn first(&self) -> Result<&Node> {
        self.nodes.first().context("the cluster has no node")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.tails());
        }
    }
}

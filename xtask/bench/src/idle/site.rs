//! A cluster with default settings on its own switch. Its containers are bare network namespaces.

use std::path::PathBuf;

use anyhow::{Context, Result};
use netdb_tests::{
    binaries::Binaries,
    cluster::Cluster,
    hosts::Hosts,
    node::{LAN_PROFILE, Node},
    tunnels,
    wait::until,
};
use netnode_api::{endpoints::AttachEndpoint, networks::CreateNetwork};

pub(super) const NETWORK: &str = "shop";

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) hosts: Hosts,
}

impl Site {
    pub(super) async fn start(count: u8) -> Result<Self> {
        let hosts = Hosts::new(count)?;
        let cluster = Cluster::on_hosts(Binaries::find()?, &hosts.hosts, LAN_PROFILE).await?;
        Ok(Self { cluster, hosts })
    }

    /// Starts a cluster in which every host knows the overlay [`NETWORK`].
    pub(super) async fn with_overlay(count: u8) -> Result<Self> {
        let site = Self::start(count).await?;
        let request = CreateNetwork {
            name: NETWORK.to_owned(),
            driver: "overlay".to_owned(),
            ..CreateNetwork::default()
        };
        site.node(0)?.client().create_network(&request).await?;
        for node in &site.cluster.nodes {
            until("the network is known", async || Ok(node.client().network(NETWORK).await?))
                .await?;
        }
        Ok(site)
    }

    pub(super) fn node(&self, index: usize) -> Result<&Node> {
        self.cluster.nodes.get(index).context("the cluster has too few hosts")
    }

    /// The process IDs of a host's daemon and of its tunnel, if it has one.
    pub(super) fn processes(&self, index: usize) -> Result<Vec<u32>> {
        let daemon = self.node(index)?.pid().context("netnode is not running")?;
        let tunnel = self.hosts.hosts.get(index).and_then(|it| tunnels::of_host(&it.namespace));
        Ok([daemon].into_iter().chain(tunnel.map(|it| it.as_raw().cast_unsigned())).collect())
    }

    /// Creates a container on a host, and returns its network namespace.
    pub(super) async fn attach(
        &self,
        host: usize,
        name: &str,
        service: Option<&str>,
    ) -> Result<PathBuf> {
        let sandbox = self.hosts.namespaces.make(name)?;
        let request = AttachEndpoint {
            network: NETWORK.to_owned(),
            name: name.to_owned(),
            netns: sandbox.display().to_string(),
            service: service.map(str::to_owned),
            ..AttachEndpoint::default()
        };
        self.node(host)?.client().attach_endpoint(&request).await?;
        Ok(sandbox)
    }
}

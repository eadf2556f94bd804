//! Creates or joins the cluster that the [directory](super::directory) describes, and maintains this node's
//! entry. It must never discard the state of a host that belongs to a cluster.

use std::time::Duration;

use netdb::LAST_VERSION;
use netnode_api::{
    client::Client,
    node::{MemberState, Status},
};
use tokio::time::Instant;

use super::{
    api::ApiServer,
    daemon_failure,
    directory::{Directory, Entry, Member, Step},
    file_failure,
    options::Options,
};
use crate::{Failure, daemon::setup, ipam::replace, settings::Resolved};

/// How often a member whose entry is unchanged reads the directory.
const REFRESH_PERIOD: Duration = Duration::from_mins(1);
/// How soon a member tries again after it could not publish its entry.
const RETRY_PERIOD: Duration = Duration::from_secs(10);

pub(super) struct Membership<'a> {
    options: &'a Options,
    resolved: &'a Resolved,
    api: ApiServer,
    /// Rotates through the other nodes, so that each round costs a constant number of requests.
    round: usize,
    /// The entry of the last refresh, and when the next refresh is due.
    refreshed: Option<(Member, Instant)>,
    /// A listed node that belongs to a different cluster.
    foreign_node: Option<String>,
}

impl<'a> Membership<'a> {
    pub(super) fn new(options: &'a Options, resolved: &'a Resolved) -> Self {
        let api = ApiServer::new(&options.root);
        Self { options, resolved, api, round: 0, refreshed: None, foreign_node: None }
    }

    /// Takes one step towards membership. The caller repeats this until the host is a member.
    pub(super) async fn create_or_join(&mut self) -> Result<(), Failure> {
        let (node, directory) = (&self.options.node_name, self.api.directory().await?);
        self.round = self.round.wrapping_add(1);
        match directory.next_step(node, self.round) {
            Step::Retract(entry) => self.api.write(node, entry.as_ref(), None).await,
            Step::Create => self.create(&directory).await,
            Step::Contact(other, _) if self.remove_if_deleted(other).await? => Ok(()),
            Step::Contact(other, None) => {
                Err(Failure::new(format!("waiting for node {other} to create the cluster"))
                    .with_hint(deletion_hint(other)))
            }
            Step::Contact(other, Some(member)) => self.join(&directory, member).await.map_err(|why| {
                let port = self.resolved.settings.listen.port();
                Failure::new(format!("failed to join through node {other}: {}", why.message)).with_hint(format!(
                    "check that its netnode pod is running and its firewall allows TCP and UDP port {port}; {}",
                    deletion_hint(other)
                ))
            }),
        }
    }

    /// Publishes the current join token. Fails only if the other nodes belong to a different cluster, because
    /// the network works without the API server.
    pub(super) async fn publish(
        &mut self,
        client: &Client,
        status: &Status,
    ) -> Result<(), Failure> {
        if let Err(Failure { message, .. }) = self.refresh_if_due(client, status).await {
            tracing::warn!("failed to publish the join token for new nodes: {message}");
        }
        let Some(other) = &self.foreign_node else { return Ok(()) };
        Err(Failure::new(format!("this node and node {other} belong to different netnode clusters")).with_hint(
            "to move a node to the other cluster, drain it and run `netdbctl leave --yes` in its netnode pod",
        ))
    }

    /// Removes this node's entry.
    pub(super) async fn withdraw(&self) -> Result<(), Failure> {
        self.api.write(&self.options.node_name, None, None).await
    }

    async fn create(&self, directory: &Directory) -> Result<(), Failure> {
        if let Some(hosts) = &self.options.existing_hosts {
            return Err(Failure::new(format!(
                "waiting for a join token from the existing cluster at {hosts}"
            ))
            .with_hint("if that cluster is gone, delete the Secret `netnode` and then this pod"));
        }
        let node = &self.options.node_name;
        self.api.write(node, Some(&Entry::Creating), Some(&directory.version)).await?;
        setup::create_cluster(self.resolved, LAST_VERSION, false).await?;
        tracing::info!("created a new cluster");
        Ok(())
    }

    async fn join(&self, directory: &Directory, member: &Member) -> Result<(), Failure> {
        let peers = std::slice::from_ref(&member.address);
        setup::join_cluster(self.resolved, &member.token, peers, None).await??;
        tracing::info!("joined the cluster through {}", member.address);
        // Unlike `join --replace`, this also works if the old host has left, or is not marked as failed yet.
        if let Some(old) = directory.predecessor(&self.options.node_name, &member.cluster) {
            let dir = &self.resolved.settings.state_dir;
            replace::record(dir, old).map_err(file_failure("write to", dir))?;
        }
        Ok(())
    }

    async fn refresh_if_due(&mut self, client: &Client, status: &Status) -> Result<(), Failure> {
        // This request also renews a token that has expired.
        let token = client.token().await.map_err(daemon_failure)?;
        let (cluster, host) = (status.cluster.clone(), status.node.clone());
        let own = Member { cluster, host, address: token.address, token: token.text };
        if self.refreshed.as_ref().is_some_and(|(last, due)| *last == own && Instant::now() < *due)
        {
            return Ok(());
        }
        let result = self.refresh(client, &own).await;
        let is_published = result.is_ok() && self.foreign_node.is_none();
        let period = if is_published { REFRESH_PERIOD } else { RETRY_PERIOD };
        self.refreshed = Some((own, Instant::now() + period));
        result
    }

    async fn refresh(&mut self, client: &Client, own: &Member) -> Result<(), Failure> {
        let (node, directory) = (&self.options.node_name, self.api.directory().await?);
        let foreign = directory.other_members(node).find(|(_, other)| other.cluster != own.cluster);
        self.foreign_node = foreign.map(|(other, _)| other.to_owned());
        if foreign.is_none() && directory.entries.get(node).and_then(Entry::member) != Some(own) {
            // The first member determines the cluster. Later members can't conflict with each other.
            let is_first = directory.other_members(node).next().is_none();
            let version = is_first.then_some(directory.version.as_str());
            self.api.write(node, Some(&Entry::Member(own.clone())), version).await?;
        }
        self.prune(client, &directory).await
    }

    /// Checks whether one of the listed nodes that are not running netnode has been deleted.
    async fn prune(&mut self, client: &Client, directory: &Directory) -> Result<(), Failure> {
        let hosts = client.members().await.map_err(daemon_failure)?;
        let is_alive = |member: &Member| {
            hosts.iter().any(|host| host.id == member.host && host.state == MemberState::Alive)
        };
        let entries = directory.entries.iter();
        let down: Vec<_> =
            entries.filter(|(_, entry)| !entry.member().is_some_and(is_alive)).collect();
        self.round = self.round.wrapping_add(1);
        if let Some((node, _)) =
            self.round.checked_rem(down.len()).and_then(|index| down.get(index))
        {
            self.remove_if_deleted(node).await?;
        }
        Ok(())
    }

    /// Removes the entry of a node that was deleted from Kubernetes. Returns whether it did so.
    async fn remove_if_deleted(&self, node: &str) -> Result<bool, Failure> {
        if self.api.has_node(node).await? {
            return Ok(false);
        }
        self.api.write(node, None, None).await.map(|()| true)
    }
}

fn deletion_hint(node: &str) -> String {
    format!("if that node is permanently gone, run `kubectl delete node {node}`")
}

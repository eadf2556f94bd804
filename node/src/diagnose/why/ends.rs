//! Checks both ends of a connection between two containers, each on its own host.

use std::{net::IpAddr, sync::Arc};

use netnode_api::why::Step;
use netnode_plan::{host::planner::Local, records::Protocol};
use tokio::task::spawn_blocking;

use super::{
    cluster::{Cluster, Container},
    destination::Destination,
    remote::{Probed, RemoteCheck},
    source::Source,
};
use crate::diagnose::{
    Context,
    inside::{self, Connection, Role},
    obstacle::Obstacle,
};

/// A connection from the source to one address of a container on a shared network.
pub(super) struct Ends<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) source: &'a Source,
    pub(super) local: &'a Local,
    pub(super) server: &'a Container,
    pub(super) connection: Connection,
}

impl<'a> Ends<'a> {
    pub(super) fn new(
        (cluster, source): (&'a Cluster, &'a Source),
        server: &'a Container,
        (at, to): (IpAddr, &Destination),
    ) -> Option<Self> {
        let local = source.local_for(server)?;
        let client = local.addresses.iter().find(|it| it.addr().is_ipv4() == at.is_ipv4())?.addr();
        let connection = Connection::new(client, at, to.port, to.protocol);
        Some(Self { cluster, source, local, server, connection })
    }

    /// Returns the reason for a failure, if it is inside one of the containers.
    pub(super) async fn explain_failure(&self) -> Option<Step> {
        let (namespace, local, connection) =
            (Arc::clone(&self.source.namespace), self.local.clone(), self.connection);
        let mac = self.server.endpoint.mac.parse().ok().filter(|_| self.share_link());
        let client = spawn_blocking(move || {
            inside::check_endpoint(&namespace, (&local, Role::Client), connection, mac)
        });
        match client.await.ok().flatten() {
            Some(it) => Some(it.step("connect", &format!("inside {}", self.source.name))),
            None => self.ask_server(true).await,
        }
    }

    /// Reports a server whose kernel has established the connection, but whose process doesn't call `accept`.
    pub(super) async fn check_accepted(&self) -> Option<Step> {
        self.ask_server(false).await
    }

    async fn ask_server(&self, has_failed: bool) -> Option<Step> {
        let client_mac = self.share_link().then_some(self.local.mac);
        let probed = Some(Probed { connection: self.connection, client_mac, has_failed });
        let (endpoint, protocol) = (self.server.endpoint.id.clone(), Protocol::Tcp);
        let found: Obstacle = self
            .cluster
            .probe_on(self.server.node, RemoteCheck::Listeners { endpoint, protocol, probed })
            .await?;
        Some(found.step("connect", &format!("inside {}", self.cluster.label(self.server))))
    }

    fn share_link(&self) -> bool {
        self.cluster.network(self.local.network).is_some_and(|it| !it.is_routed())
    }
}

/// Checks the server's end of a probed connection, inside a container on this host.
pub(super) async fn check_own_server(
    context: &Context,
    endpoint: &str,
    probed: Probed,
) -> Option<Obstacle> {
    let Probed { connection, client_mac, has_failed } = probed;
    let (client, server) = (connection.client, connection.server);
    let local = context.endpoints.get(endpoint.parse().ok()?)?.local;
    let is_valid = client.is_ipv4() == server.is_ipv4()
        && local.addresses.iter().any(|it| it.addr() == server.ip());
    let namespace = context.endpoints.sandboxes().find(&local.netns).ok().filter(|_| is_valid)?;
    let check = move || {
        let end = has_failed.then(|| {
            inside::check_endpoint(&namespace, (&local, Role::Server), connection, client_mac)
        });
        end.flatten().or_else(|| {
            inside::check_accepts(&namespace, server.port()).filter(|_| !connection.is_udp)
        })
    };
    spawn_blocking(check).await.ok()?
}

//! The handles that several components of [`Endpoints`](super::Endpoints) need.

use netdb::NetDb;

use crate::{dataplane::planning::PlanningClient, networks::Networks, services::Services};

/// Access to the cluster's tables and to this host's stored endpoints.
#[derive(Clone, Debug)]
pub(super) struct Env {
    pub(super) db: NetDb,
    pub(super) networks: Networks,
    pub(super) services: Services,
    pub(super) planning: PlanningClient,
}

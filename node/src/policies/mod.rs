//! Shows what network policies do. `node/plan` defines and enforces them.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | `members` | this host's endpoints, with the networks and ports of their containers |
//! | `listing` | the rules of each network, and their gaps |
//! | `denials` | the recent connections and DNS queries that rules have denied |
//! | `learning` | the connections from which labels are suggested |

pub(crate) mod denials;
pub(crate) mod learning;
pub(crate) mod listing;
mod members;

use std::{path::Path, sync::Arc};

use netdb::{NetDb, Stopped};
use netnode_docker::Inventory;

use self::{denials::Denials, learning::Learning, members::LocalMembers};
use crate::{
    dns::Dns,
    endpoints::{Endpoints, policy_labels::Member},
    networks::Networks,
};

/// The number of a container's port ranges from Docker that one response to another host has room for.
const MAX_REPORTED_RANGES: usize = 512;

/// A cloneable handle to this host's records about policies.
#[derive(Clone)]
pub(crate) struct Policies {
    members: LocalMembers,
    pub(crate) denials: Arc<Denials>,
    pub(crate) learning: Learning,
}

impl Policies {
    /// Starts the tasks that record denied and learned connections.
    pub(crate) async fn start(
        db: &NetDb,
        (networks, endpoints, dns): (&Networks, &Endpoints, &Dns),
        inventory: Inventory,
        state_dir: &Path,
    ) -> Result<Self, Stopped> {
        let members =
            LocalMembers { networks: networks.clone(), endpoints: endpoints.clone(), inventory };
        let denials = Denials::start(&members, dns, state_dir);
        let learning = Learning::start(db, &members, dns).await?;
        Ok(Self { members, denials, learning })
    }

    /// Returns this host's endpoints, sorted by ID, each with the reason (if any) why its policy rules can't be
    /// enforced.
    pub(crate) async fn own_members(&self) -> Vec<Member> {
        let (endpoints, mut all) = (&self.members.endpoints, Vec::new());
        for (id, local) in endpoints.planning.locals().iter() {
            let mut member = self.members.describe(*id, local);
            if let Some(details) = &mut member.details {
                details.omitted_ports =
                    details.docker_ports.len().saturating_sub(MAX_REPORTED_RANGES);
                details.docker_ports.truncate(MAX_REPORTED_RANGES);
                let checked = endpoints.check_policy(local).await;
                details.obstacle = checked.err().map(|why| why.to_string());
                details.rejection = endpoints.policy_rejection(*id, local);
            }
            all.push(member);
        }
        all
    }

    /// Like [`Self::own_members`], with the counts of denied connections and DNS queries.
    pub(crate) async fn own_members_with_counts(&self) -> Vec<Member> {
        let (mut all, denied) =
            (self.own_members().await, self.members.endpoints.flows.denied().await);
        for member in &mut all {
            member.denied = denied.get(&member.id).copied().unwrap_or_default();
            member.denied.egress += self.denials.queries_of(member.id);
        }
        all
    }
}

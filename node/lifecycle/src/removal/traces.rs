//! Judges from the rows that an absent host has left whether it may have endpoints on a network.

use alloc::collections::BTreeSet;

use netnode_api::networks::RemovalIntent;

use crate::ids::HostId;

/// The hosts that have each kind of row about one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traces {
    /// The hosts whose `Owner` rows this host still has. It forgets them after a day, and when it restarts. The
    /// remaining fields, apart from `attached`, come from persistent rows.
    pub remembered: BTreeSet<HostId>,
    /// The hosts that were replicating the network's tables, which a host with an endpoint does until it shuts down.
    pub attached: BTreeSet<HostId>,
    /// The hosts that say that their only endpoints on the network are for `host_access` or for devices.
    pub host_only: BTreeSet<HostId>,
    /// The hosts that say that they have endpoints that Docker doesn't know. Only Docker's networks are listed.
    pub outside_docker: BTreeSet<HostId>,
    /// The hosts that own addresses of the network. A host gets them when it learns of the network, and can't attach an
    /// endpoint without them.
    pub range_owners: BTreeSet<HostId>,
}

impl Traces {
    /// Whether an absent host prevents a removal. The more a removal is needed, the more evidence it takes to prevent it.
    pub fn may_have_endpoints(&self, host: &HostId, intent: RemovalIntent) -> bool {
        let (is_host_only, has_range) =
            (self.host_only.contains(host), self.range_owners.contains(host));
        let had_endpoints =
            (self.attached.contains(host) && !is_host_only) || self.outside_docker.contains(host);
        had_endpoints
            || match intent {
                // Nothing depends on the removal, and the host may be starting the same project out of reach.
                RemovalIntent::Unused => has_range,
                // Nothing else shows the endpoints of a host whose rows are gone.
                RemovalIntent::Requested => {
                    has_range && !is_host_only && !self.remembered.contains(host)
                }
                // Claims and `outside_docker` cover all endpoints on a network of Docker, and are persistent.
                RemovalIntent::Replaced => false,
            }
    }
}

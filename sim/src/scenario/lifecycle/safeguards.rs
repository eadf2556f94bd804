//! The invariants about removing a network. They judge each removal by what the hosts really have, which the decision
//! never sees.
//!
//! A host that is out of reach can't report a change. What it did since all hosts last agreed is therefore excused, and
//! so is everything if the removing host has been restored from a backup since.

use std::collections::{BTreeMap, BTreeSet};

use netdb_gossip_core::time::Time;
use netnode_api::networks::{Network, RemovalIntent};
use netnode_lifecycle::{cluster::Cluster, kept::check_keep, stored::Role};
use netnode_plan::records::NetworkId;

use super::{
    docker::Project,
    lab::Lab,
    replica::host_id,
    steps::{Action, Step},
};
use crate::broken::Outcome;

pub(super) const CONNECTED: &str = "no container loses its network";
const NEEDED: &str = "only the user removes a network that is needed";
const AWAITED: &str = "an unused network waits for an absent host that has it";

/// A host's decision to remove a network.
pub(super) struct Removal {
    pub(super) host: usize,
    pub(super) network: NetworkId,
    pub(super) intent: RemovalIntent,
    pub(super) began: Time,
    /// The hosts that counted as down, or did not respond.
    pub(super) absent: BTreeSet<usize>,
}

/// A reason to keep a network that has no endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    Kept,
    Podman,
    /// This host has a container, and has run one on the network.
    Container(usize),
    /// This host has run `netdbctl compose` or `place`.
    Project(usize),
}

/// The record of uses and removals.
#[derive(Default)]
pub(super) struct Removals {
    /// When all hosts last agreed, and the networks that they had then.
    agreed_at: Time,
    agreed_networks: BTreeSet<NetworkId>,
    /// The needs on which all hosts agreed, and which no user has ended since.
    needs: BTreeSet<(Project, NetworkId, Need)>,
    /// The hosts that were restored since all hosts last agreed.
    restored: BTreeSet<usize>,
    /// When each host last attached an endpoint to each network.
    attached_at: BTreeMap<(usize, NetworkId), Time>,
    removed: BTreeSet<NetworkId>,
    /// The networks that were removed when the removing host could not know of an endpoint.
    excused: BTreeSet<NetworkId>,
}

impl Removals {
    pub(super) fn begin(&mut self, Step { host, project, action }: Step) {
        let is_ended = |need: Need| match action {
            Action::Keep(false) => need == Need::Kept,
            Action::Undo | Action::ForceUndo => {
                need == Need::Project(host) || need == Need::Container(host)
            }
            Action::Down | Action::Edit(_) => need == Need::Container(host),
            _ => false,
        };
        // A prune removes the networks of stopped containers, in all projects.
        let is_pruned = |need| action == Action::Prune && need == Need::Container(host);
        self.needs
            .retain(|(of, _, need)| !(is_pruned(*need) || (*of == project && is_ended(*need))));
    }

    pub(super) fn restored(&mut self, host: usize) {
        self.restored.insert(host);
    }

    /// Records a new endpoint, possibly on a network whose removal has not reached its host.
    pub(super) fn attached(&mut self, host: usize, network: NetworkId, now: Time) {
        self.attached_at.insert((host, network), now);
        self.excused.extend(self.removed.get(&network));
    }

    pub(super) fn is_excused(&self, network: NetworkId) -> bool {
        self.excused.contains(&network)
    }
}

impl Lab<'_> {
    pub(super) fn judge_removal(&mut self, removal: &Removal) -> Outcome {
        let Removal { host, network, intent, began, ref absent } = *removal;
        self.world.note(format_args!("removal   n{host} {network} {intent:?}, without {absent:?}"));
        let with_rows = self.owners_of_endpoint_rows(host, network)?;
        let cluster = &self.replica(host).cluster;
        let is_kept =
            cluster.network(&(*network.to_string()).into()).is_some_and(|it| is_kept(cluster, it));
        let record = &self.history.removals;
        let remembers = !record.restored.contains(&host);
        let mut is_excused = false;
        for user in (0..self.hosts.len()).filter(|it| self.depends_on(*it, network)) {
            let since = record.attached_at.get(&(user, network)).copied().unwrap_or_default();
            let could_know = if absent.contains(&user) {
                remembers && since < record.agreed_at
            } else {
                user == host || since <= began || with_rows.contains(&host_id(user))
            };
            self.ensure(CONNECTED, !could_know, || {
                format!("n{host} removes {network} under n{user}")
            })?;
            is_excused = true;
        }
        if intent != RemovalIntent::Requested {
            let need =
                record.needs.iter().find(|it| it.1 == network && (remembers || absent.is_empty()));
            self.ensure(NEEDED, need.is_none(), || format!("n{host} ignores {need:?}"))?;
            self.ensure(NEEDED, !is_kept, || format!("n{host} ignores the mark of {network}"))?;
        }
        let is_awaited =
            remembers && record.agreed_networks.contains(&network) && !absent.is_empty();
        self.ensure(AWAITED, intent != RemovalIntent::Unused || !is_awaited, || {
            format!("n{host} removes {network} without {absent:?}")
        })?;
        let record = &mut self.history.removals;
        record.removed.insert(network);
        record.excused.extend(is_excused.then_some(network));
        Ok(())
    }

    /// Whether a host has an endpoint on a network, or is switched off and will restart a container there.
    fn depends_on(&self, host: usize, network: NetworkId) -> bool {
        let containers = self.hosts[host].docker.containers.values();
        self.used_networks(host).contains(&network)
            || containers
                .filter(|_| !self.world.is_running(host))
                .any(|it| it.restarts_on == Some(network))
    }

    /// Takes the state on which all hosts agree as the basis for further promises.
    pub(super) fn record_agreed_uses(&mut self) {
        let (replica, mut needs, mut networks) =
            (self.replica(0), BTreeSet::new(), BTreeSet::new());
        for project in Project::ALL {
            for network in replica.called(&project.network()) {
                let Ok(id) = network.id.parse() else { continue };
                networks.insert(id);
                needs.extend(
                    self.needs_of(project, network).into_iter().map(|it| (project, id, it)),
                );
            }
        }
        let (now, record) = (self.world.now(), &mut self.history.removals);
        (record.agreed_at, record.agreed_networks, record.needs) = (now, networks, needs);
        record.restored.clear();
    }

    fn needs_of(&mut self, project: Project, network: &Network) -> Vec<Need> {
        let (cluster, mut needs) = (&self.replica(0).cluster, Vec::new());
        needs.extend(is_kept(cluster, network).then_some(Need::Kept));
        needs.extend(cluster.on_podman.iter().any(|it| it.0 == network.id).then_some(Need::Podman));
        for host in 0..self.hosts.len() {
            let takes_part = self.replica(host).projects().takes_part(&network.id);
            needs.extend(takes_part.then_some(Need::Project(host)));
            let machine = &self.hosts[host];
            let container = machine.docker.containers.get(&project);
            let known = container.and_then(|it| machine.files.plugin.networks.get(&it.network));
            let known = known.filter(|it| it.role == Role::Own);
            let is_on = known.and_then(|it| it.cluster_id()).is_some_and(|it| *it == network.id);
            needs.extend(is_on.then_some(Need::Container(host)));
        }
        needs
    }
}

fn is_kept(cluster: &Cluster, network: &Network) -> bool {
    cluster.kept.contains(&*network.id) && check_keep(network).is_ok()
}

//! An in-memory model of the kernel. Tests and the simulator use it in place of a real kernel, and the daemon
//! uses it to predict the effect of actions without rereading all state.

use alloc::vec::Vec;

use super::{Action, LinkChange};
use crate::{
    host::{
        firewall::{self, Edit, Hook, Layer},
        links::{Kind, Link, Mark, Netns, Seen, SeenLink},
        policy,
    },
    records::LinkName,
};

/// The state of the simulated kernel. Tests put sandboxes and foreign links there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Model {
    /// Namespaces and links, as read back from a kernel.
    pub seen: Seen,
    /// The packet filters of the namespaces that have any.
    pub firewalls: firewall::Seen,
    /// Policy routing of the host.
    pub policy: policy::Seen,
    next_index: u32,
}

/// An action that the kernel would reject.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot apply action {0:?}")]
pub struct Refused(pub Action);

impl Model {
    /// Creates a model with the given links. New links get indexes that none of the given links uses.
    pub fn of(seen: Seen) -> Self {
        Self { seen, next_index: 1 << 31, ..Self::default() }
    }

    /// Applies one action.
    ///
    /// # Errors
    /// The kernel would reject the action, for example because a name is in use or a link or namespace
    /// doesn't exist.
    #[allow(clippy::result_large_err, reason = "a refusal ends a test, and shows the action")]
    pub fn apply(&mut self, action: &Action) -> Result<(), Refused> {
        self.try_apply(action).ok_or_else(|| Refused(action.clone()))
    }

    fn try_apply(&mut self, action: &Action) -> Option<()> {
        match action {
            Action::AddNamespace(network) => {
                let links = [(LinkName::new("lo").ok()?, SeenLink::default())].into();
                self.seen.insert(Netns::Network(*network), links).is_none().then_some(())
            }
            Action::RemoveNamespace(network) => {
                let place = Netns::Network(*network);
                self.firewalls.remove(&place);
                let links: Vec<LinkName> = self.seen.get(&place)?.keys().cloned().collect();
                for name in &links {
                    self.remove(&place, name);
                }
                self.seen.remove(&place).map(drop)
            }
            Action::AddLink { at, name, link } => self.add_link(at, name, link),
            Action::RemoveLink { at, name } => {
                self.remove(at, name);
                Some(())
            }
            Action::Change { at, name, change } => {
                let link = self.seen.get_mut(at)?.get_mut(name)?;
                apply_change(link, change);
                Some(())
            }
            Action::Policy(change) => self.policy.apply(change, self.seen.get(&Netns::Host)?),
            // The model tracks no connections.
            Action::EndFlows { at, .. } | Action::FlushConntrack { at, .. } => {
                self.seen.get(at).map(drop)
            }
            Action::Filter { at, generation, edits } => {
                let links = self.seen.get(at)?;
                let fits = |edit: &Edit| match edit {
                    Edit::AddChain(_, Some(base)) => match &base.hook {
                        Hook::Egress(link) => links.contains_key(link),
                        _ => true,
                    },
                    _ => true,
                };
                if !edits.values().flatten().all(fits) {
                    return None;
                }
                let firewall = self.firewalls.get_mut(at)?;
                *firewall = firewall.edited(*generation, edits)?;
                Some(())
            }
        }
    }

    fn add_link(&mut self, at: &Netns, name: &LinkName, link: &Link) -> Option<()> {
        let taken = |seen: &Seen, at, name| seen.get(at).map(|links| links.contains_key(name));
        if taken(&self.seen, at, name)? {
            return None;
        }
        if let Kind::Veth { peer_at, peer } = &link.kind {
            if taken(&self.seen, peer_at, peer)? {
                return None;
            }
            let mark = Some(Mark::UNFINISHED);
            let end = SeenLink { mark, kind: Some(Kind::VethEnd), mtu: 1500, ..self.new_link() };
            self.seen.get_mut(peer_at)?.insert(peer.clone(), end);
        }
        let (mac, mtu) = (link.mac, link.mtu);
        let (mark, kind) = (Some(Mark::UNFINISHED), Some(link.kind.clone()));
        let link = SeenLink { mark, kind, mac, mtu, ..self.new_link() };
        self.seen.get_mut(at)?.insert(name.clone(), link);
        Some(())
    }

    fn new_link(&mut self) -> SeenLink {
        self.next_index += 1;
        SeenLink { index: self.next_index, ..SeenLink::default() }
    }

    fn remove(&mut self, at: &Netns, name: &LinkName) {
        let Some(link) = self.seen.get_mut(at).and_then(|links| links.remove(name)) else { return };
        self.remove_dependents(at, name);
        if let Some(Kind::Veth { peer_at, peer }) = &link.kind {
            self.seen.get_mut(peer_at).and_then(|links| links.remove(peer));
            self.remove_dependents(peer_at, peer);
        }
        // Removing the peer end of a veth pair also removes the end that created the pair.
        if link.kind == Some(Kind::VethEnd) {
            let made = |seen: &SeenLink| matches!(&seen.kind, Some(Kind::Veth { peer_at, peer }) if peer_at == at && peer == name);
            for links in self.seen.values_mut() {
                links.retain(|_, link| !made(link));
            }
        }
    }

    /// Removes the state that the kernel deletes together with a link: the link's routes and, before Linux 6.16, its
    /// nftables `netdev` chains.
    fn remove_dependents(&mut self, at: &Netns, name: &LinkName) {
        if *at == Netns::Host {
            self.policy.routes.retain(|route| route.link != *name);
        }
        let tables = self.firewalls.get_mut(at).map(|firewall| &mut firewall.ours);
        if let Some(frames) = tables.and_then(|tables| tables.get_mut(&Layer::Frames)) {
            frames.chains.retain(|_, chain| {
                let hook = chain.base.as_ref().map(|base| &base.hook);
                !matches!(hook, Some(Hook::Egress(link)) if link == name)
            });
        }
    }
}

fn apply_change(link: &mut SeenLink, change: &LinkChange) {
    match change {
        LinkChange::Mark(mark) => link.mark = Some(*mark),
        LinkChange::Setting(setting, value) => drop(link.settings.insert(*setting, *value)),
        LinkChange::Mtu(mtu) => link.mtu = *mtu,
        LinkChange::Mac(mac) => link.mac = Some(*mac),
        LinkChange::PortOf(bridge) => {
            link.port_of =
                bridge.clone().map(|bridge| (bridge, crate::host::links::Port::LEARNING));
            link.fdb_local.clear();
        }
        LinkChange::Port(how) => {
            if let Some((_, port)) = &mut link.port_of {
                *port = *how;
            }
        }
        LinkChange::Up => link.up = true,
        LinkChange::AddAddress(address) => drop(link.addresses.insert(*address, true)),
        LinkChange::RemoveAddress(address) => drop(link.addresses.remove(address)),
        LinkChange::Restore(lost) => drop(link.lost.remove(lost)),
        LinkChange::PutRoute(route) => drop(link.routes.insert(route.clone())),
        LinkChange::RemoveRoute(route) => drop(link.routes.remove(route)),
        LinkChange::PutTableRoute(table, route) => {
            link.table_routes.insert((*table, route.clone()));
        }
        LinkChange::RemoveTableRoute(table, route) => {
            link.table_routes.remove(&(*table, route.clone()));
        }
        LinkChange::PutFdbRemote(mac, tunnel) => {
            let ours = link.fdb_remote.get(mac).is_none_or(|(_, ours)| *ours);
            link.fdb_remote.insert(*mac, (*tunnel, ours));
        }
        LinkChange::RemoveFdbRemote(mac) => drop(link.fdb_remote.remove(mac)),
        LinkChange::PutFdbLocal(mac) => drop(link.fdb_local.insert(*mac)),
        LinkChange::RemoveFdbLocal(mac) => drop(link.fdb_local.remove(mac)),
        LinkChange::PutNeighbour(address, mac) => {
            link.neighbours.insert(*address, (*mac, true));
        }
        LinkChange::RemoveNeighbour(address) => drop(link.neighbours.remove(address)),
        // Routing rules, the caches of neighbours and the host's dynamic entries are not modelled.
        LinkChange::AddReplyRule(_)
        | LinkChange::CorrectNeighbour(..)
        | LinkChange::Announce(..) => {}
    }
}

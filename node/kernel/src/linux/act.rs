//! Applies actions in order, with as many netlink requests in one send as the order allows.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    net::IpAddr,
};

use netnode_plan::{
    host::{
        links::{Kind, Link, Netns, Setting},
        overlay::VXLAN,
        policy::PolicyChange,
        reconcile::{Action, LinkChange, frame},
    },
    records::LinkName,
};
use nix::errno::Errno;

use super::{
    super::Failure,
    announce::{Announcements, announce},
    conntrack, filter,
    index::IndexCache,
    link_group,
    namespace::{Namespaces, inside},
    notifications::Watches,
    policy as rules, settings,
    socket::{MAX_BATCH, Request, Socket},
    write::{self, Placement},
};

/// The temporary name of a link that is being created for another namespace.
const TEMPORARY_NAME: &str = "nn-interim";

/// The minimum number of links for which deleting them as one link group pays off, given that it first requires a dump
/// of all links.
const MIN_GROUP_DELETE: usize = 3;

/// A namespace with its netlink socket, kept open while actions are applied.
struct OpenNamespace {
    file: File,
    socket: Socket,
    indexes: IndexCache,
}

/// The cached sysctl writers for the host's namespace and for the namespaces that netnode creates. Writers for
/// sandboxes are not cached, because a sandbox's path may later refer to a different namespace.
pub(super) type SysctlWriters = BTreeMap<Netns, settings::Writer>;

/// Applies one batch of actions, reusing open namespaces and sockets.
pub(super) struct Session<'a> {
    namespaces: &'a Namespaces,
    watches: &'a mut Watches,
    writers: &'a mut SysctlWriters,
    entered: BTreeMap<Netns, OpenNamespace>,
    failures: Vec<Failure>,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        namespaces: &'a Namespaces,
        watches: &'a mut Watches,
        writers: &'a mut SysctlWriters,
    ) -> Self {
        Self { namespaces, watches, writers, entered: BTreeMap::new(), failures: Vec::new() }
    }

    /// Applies all actions and returns the failures.
    pub(super) fn act(mut self, actions: &[Action]) -> Vec<Failure> {
        for run in actions.chunk_by(can_batch) {
            match run.first() {
                Some(Action::Change { at, .. }) => self.change(at, run),
                Some(Action::RemoveLink { at, .. }) if run.len() >= MIN_GROUP_DELETE => {
                    self.remove_links(at, run);
                }
                _ => run.iter().for_each(|action| self.apply(action)),
            }
        }
        self.failures
    }

    fn apply(&mut self, action: &Action) {
        if let Err(error) = self.try_apply(action)
            && !is_already_applied(action, &error)
        {
            self.failures.push(Failure { action: action.clone(), error });
        }
    }

    /// Deletes several links of one namespace at once, as a link group. Links that this doesn't remove are then deleted
    /// individually, so that each failure gets its own error.
    fn remove_links(&mut self, at: &Netns, run: &[Action]) {
        let names = run.iter().filter_map(removed_link).collect();
        let removed =
            self.enter(at).and_then(|netns| link_group::remove(&mut netns.socket, &names));
        let removed = removed.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to remove the interfaces in {at} as a group");
            BTreeSet::new()
        });
        self.invalidate_indexes();
        for action in run {
            if !removed_link(action).is_some_and(|name| removed.contains(name)) {
                self.apply(action);
            }
        }
    }

    fn remove_link(&mut self, at: &Netns, name: &LinkName) -> io::Result<()> {
        let entered = self.enter(at)?;
        let index = entered.indexes.resolve(&mut entered.socket, name)?;
        entered.execute(write::remove(index))?;
        self.invalidate_indexes();
        Ok(())
    }

    fn try_apply(&mut self, action: &Action) -> io::Result<()> {
        match action {
            Action::AddNamespace(network) => {
                // Before creating the network's namespace, close our handles to any earlier one. Even if another
                // program has unmounted it, an open handle keeps it alive, and its VXLAN device keeps the VNI in use.
                self.release(&Netns::Network(*network));
                self.namespaces.add(*network)
            }
            Action::RemoveNamespace(network) => {
                // An open socket keeps the namespace and its VXLAN device alive. Delete the device explicitly
                // to free its VNI immediately.
                let place = Netns::Network(*network);
                if let Ok(name) = LinkName::new(VXLAN) {
                    // Not every network has a VXLAN device.
                    let _ = self.remove_link(&place, &name);
                }
                self.release(&place);
                self.namespaces.remove(*network)
            }
            Action::AddLink { at, name, link } => self.add(at, name, link),
            Action::RemoveLink { at, name } => self.remove_link(at, name),
            Action::Change { .. } => Ok(()),
            Action::Filter { at, generation, edits } => self.with_netfilter(at, |socket| {
                filter::between_admissions(at, |count| {
                    filter::edit(socket, generation.wrapping_add(count), edits)
                })
            }),
            Action::Policy(change) => {
                let entered = self.enter(&Netns::Host)?;
                let index = match change {
                    PolicyChange::PutRoute(route) | PolicyChange::RemoveRoute(route) => {
                        entered.indexes.resolve(&mut entered.socket, &route.link)?
                    }
                    PolicyChange::AddRule(_) | PolicyChange::RemoveRule(_) => 0,
                };
                entered.execute(rules::request(change, index))
            }
            Action::EndFlows { at, balances, gone } => self.with_netfilter(at, |socket| {
                conntrack::delete_matching(socket, |flow| !flow.is_kept_by(balances, gone))
            }),
            Action::FlushConntrack { at, flush } => {
                let netns = self.namespaces.open(at)?;
                let own = conntrack::own_addresses(&netns)?;
                let is_own = |address: IpAddr| address.is_loopback() || own.contains(&address);
                self.with_netfilter(at, |socket| {
                    conntrack::delete_matching(socket, |flow| !flush.keeps(flow, is_own))
                })
            }
        }
    }

    /// Closes all files and sockets that are open in a namespace.
    fn release(&mut self, at: &Netns) {
        self.entered.remove(at);
        self.writers.remove(at);
        self.watches.close(at);
    }

    /// Runs `work` with a netfilter socket in the namespace `at`. Reuses the sandbox's long-lived socket if there is
    /// one, because closing a netfilter socket after a ruleset change blocks until the kernel has freed the old rules.
    fn with_netfilter(
        &mut self,
        at: &Netns,
        work: impl FnOnce(&mut Socket) -> io::Result<()>,
    ) -> io::Result<()> {
        let netns = self.namespaces.open(at)?;
        match self.watches.socket(at, &netns) {
            Some(socket) => work(socket),
            None => work(&mut inside(&netns, Socket::netfilter)??),
        }
    }

    fn enter(&mut self, at: &Netns) -> io::Result<&mut OpenNamespace> {
        self.namespaces.progress.notify_waiters();
        if !self.entered.contains_key(at) {
            let file = self.namespaces.open(at)?;
            let socket = inside(&file, Socket::route)??;
            let indexes = IndexCache::default();
            self.entered.insert(at.clone(), OpenNamespace { file, socket, indexes });
        }
        self.entered.get_mut(at).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn add(&mut self, at: &Netns, name: &LinkName, link: &Link) -> io::Result<()> {
        // VXLAN and macvlan devices are created in the host's namespace, where their underlay or parent is, and move
        // from there.
        let (from, into, below) = match &link.kind {
            Kind::Vxlan { .. } => (Netns::Host, Some(at), None),
            Kind::Macvlan { parent, .. } => (Netns::Host, Some(at), Some(parent)),
            Kind::Veth { peer_at, .. } => (at.clone(), Some(peer_at), None),
            Kind::Vlan { parent, .. } => (at.clone(), None, Some(parent)),
            Kind::Bridge | Kind::VethEnd => (at.clone(), None, None),
        };
        let into = into.map(|into| self.namespaces.open(into)).transpose()?;
        let entered = self.enter(&from)?;
        let parent =
            below.map(|name| entered.indexes.resolve(&mut entered.socket, name)).transpose()?;
        let placement = Placement { into: into.as_ref(), parent };
        if from == *at {
            if let Some(request) = write::add(name, link, &placement) {
                entered.execute(request)?;
            }
            self.invalidate_indexes();
            return Ok(());
        }
        // Create the link under a temporary name, and rename it afterwards. Before Linux 6.14, a link created for
        // another namespace needs a name that is also free in the host's namespace (`__rtnl_newlink`), where `eth0` is
        // usually taken.
        let interim = LinkName::new(TEMPORARY_NAME).map_err(io::Error::other)?;
        if let Some(request) = write::add(&interim, link, &placement) {
            entered.execute(request)?;
        }
        self.invalidate_indexes();
        self.rename(at, &interim, name)
    }

    /// Gives a new link its final name, or removes the link if that fails.
    fn rename(&mut self, at: &Netns, interim: &LinkName, name: &LinkName) -> io::Result<()> {
        let entered = self.enter(at)?;
        let index = entered.indexes.resolve(&mut entered.socket, interim)?;
        let renamed = entered.execute(write::rename(index, name));
        if renamed.is_err() {
            // Ignore a failure to remove the link. It is marked as unfinished, so the next reconciliation removes it.
            let _ = entered.execute(write::remove(index));
        }
        self.invalidate_indexes();
        renamed
    }

    /// Clears the cached interface indexes of all open namespaces, because creating a veth pair or moving a link
    /// affects two namespaces at once.
    fn invalidate_indexes(&mut self) {
        for entered in self.entered.values_mut() {
            entered.indexes.invalidate_indexes();
        }
    }

    fn change(&mut self, at: &Netns, run: &[Action]) {
        let blocked = |step: &Action| self.failures.iter().any(|failure| failure.blocks(step));
        if run.iter().any(blocked) {
            let (blocked, run): (Vec<Action>, Vec<Action>) = run.iter().cloned().partition(blocked);
            let gone = || io::Error::from_raw_os_error(Errno::ENODEV as i32);
            let failed = blocked.into_iter().map(|action| Failure { action, error: gone() });
            self.failures.extend(failed);
            return self.change(at, &run);
        }
        let mut writer = self.writers.remove(at).unwrap_or_default();
        let failed = match self.enter(at) {
            Ok(entered) => entered.change(run, &mut writer),
            Err(error) => run.iter().map(|action| (action, clone_error(&error))).collect(),
        };
        if !at.is_sandbox() {
            self.writers.insert(at.clone(), writer);
        }
        let failed =
            failed.into_iter().filter(|(action, error)| !is_already_applied(action, error));
        let failed = failed.map(|(action, error)| Failure { action: action.clone(), error });
        self.failures.extend(failed);
    }
}

impl OpenNamespace {
    fn execute(&mut self, (message, flags): Request) -> io::Result<()> {
        self.socket.change(&message, flags)
    }

    /// Applies link changes in one namespace. Sysctls come first, because they depend only on the link and
    /// must be set before it is up.
    fn change<'a>(
        &mut self,
        run: &'a [Action],
        writer: &mut settings::Writer,
    ) -> Vec<(&'a Action, io::Error)> {
        let mut failed = self.write_sysctls(run, writer);
        for batch in run.chunks(MAX_BATCH) {
            let (mut requests, mut requested) = (Vec::new(), Vec::new());
            for action in batch {
                match self.request(action) {
                    Ok(Some(request)) => {
                        requests.push(request);
                        requested.push(action);
                    }
                    Ok(None) => {}
                    Err(error) => failed.push((action, error)),
                }
            }
            if requests.is_empty() {
                continue;
            }
            match self.socket.batch(requests) {
                Ok(errors) => {
                    let named = |(place, error)| Some((*requested.get::<usize>(place)?, error));
                    failed.extend(errors.into_iter().filter_map(named));
                }
                Err(error) => {
                    failed.extend(requested.iter().map(|action| (*action, clone_error(&error))));
                }
            }
        }
        failed.extend(self.announce(run));
        failed
    }

    /// Sends the gratuitous ARP and IPv6 neighbour advertisements that the actions in `run` ask for. Call this after
    /// all other link changes, so that the link is ready for the resulting traffic.
    fn announce<'a>(&self, run: &'a [Action]) -> Option<(&'a Action, io::Error)> {
        let mut announcements = Announcements::new();
        let mut first = None;
        for action in run {
            let Action::Change { name, change: LinkChange::Announce(neighbours, form), .. } =
                action
            else {
                continue;
            };
            let frames = neighbours.iter().map(|neighbour| frame(*neighbour, *form));
            announcements.entry(name.clone()).or_default().extend(frames);
            first = first.or(Some(action));
        }
        Some((first?, announce(&self.file, announcements).err()?))
    }

    fn request(&mut self, action: &Action) -> io::Result<Option<Request>> {
        let Action::Change { name, change, .. } = action else { return Ok(None) };
        if matches!(change, LinkChange::Announce(..)) || sysctl(change).is_some() {
            return Ok(None);
        }
        let index = self.indexes.resolve(&mut self.socket, name)?;
        let bridge = match change {
            LinkChange::PortOf(Some(bridge)) => {
                Some(self.indexes.resolve(&mut self.socket, bridge)?)
            }
            _ => None,
        };
        Ok(write::change(index, change, bridge))
    }

    fn write_sysctls<'a>(
        &self,
        run: &'a [Action],
        writer: &mut settings::Writer,
    ) -> Vec<(&'a Action, io::Error)> {
        let settings = run.iter().filter_map(|action| match action {
            Action::Change { name, change, .. } => {
                sysctl(change).map(|(setting, value)| (action, name, setting, value))
            }
            _ => None,
        });
        let settings: Vec<_> = settings.collect();
        if settings.is_empty() {
            return Vec::new();
        }
        let done = inside(&self.file, || {
            settings
                .iter()
                .filter_map(|(action, name, setting, value)| {
                    Some((*action, writer.write(name, *setting, *value).err()?))
                })
                .collect()
        });
        match done {
            Ok(failed) => failed,
            Err(error) => {
                settings.iter().map(|(action, ..)| (*action, clone_error(&error))).collect()
            }
        }
    }
}

/// The setting and its value, if this change has to be written to `/proc/sys`.
fn sysctl(change: &LinkChange) -> Option<(Setting, u32)> {
    let LinkChange::Setting(setting, value) = *change else { return None };
    settings::neighbour_parameter(setting, value).is_none().then_some((setting, value))
}

/// Whether two consecutive actions can be batched: both change links, or both remove links, in the same
/// namespace.
fn can_batch(one: &Action, next: &Action) -> bool {
    match (one, next) {
        (Action::Change { at, .. }, Action::Change { at: next_at, .. })
        | (Action::RemoveLink { at, .. }, Action::RemoveLink { at: next_at, .. }) => at == next_at,
        _ => false,
    }
}

fn removed_link(action: &Action) -> Option<&LinkName> {
    match action {
        Action::RemoveLink { name, .. } => Some(name),
        _ => None,
    }
}

/// Whether the error means that the desired state already holds. Links, entries and namespaces can disappear
/// without our action.
fn is_already_applied(action: &Action, error: &io::Error) -> bool {
    let gone = [Errno::ENODEV, Errno::ENOENT, Errno::ESRCH, Errno::EADDRNOTAVAIL];
    if matches!(
        action,
        Action::Change {
            change: LinkChange::PutRoute(_)
                | LinkChange::PutTableRoute(..)
                | LinkChange::AddReplyRule(_)
                | LinkChange::Restore(_),
            ..
        }
    ) {
        return error.raw_os_error() == Some(Errno::EEXIST as i32);
    }
    if matches!(action, Action::Change { change: LinkChange::Setting(..), .. }) {
        // A kernel or a link without IPv6 doesn't have its settings.
        return error.kind() == io::ErrorKind::NotFound;
    }
    let is_removal = match action {
        Action::RemoveNamespace(_)
        | Action::RemoveLink { .. }
        | Action::Policy(PolicyChange::RemoveRule(_) | PolicyChange::RemoveRoute(_)) => true,
        Action::Change { change, .. } => matches!(
            change,
            LinkChange::RemoveAddress(_)
                | LinkChange::RemoveRoute(_)
                | LinkChange::RemoveTableRoute(..)
                | LinkChange::RemoveFdbRemote(_)
                | LinkChange::RemoveFdbLocal(_)
                | LinkChange::RemoveNeighbour(_)
                | LinkChange::CorrectNeighbour(..)
        ),
        _ => false,
    };
    is_removal && error.raw_os_error().is_some_and(|code| gone.contains(&Errno::from_raw(code)))
}

/// Copies an error, to report it for several actions.
fn clone_error(error: &io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(code) => io::Error::from_raw_os_error(code),
        None => io::Error::new(error.kind(), error.to_string()),
    }
}

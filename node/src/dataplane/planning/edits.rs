//! Adds and removes local endpoints. The edits of a batch are validated individually, saved in one write, and
//! then planned.

use std::{collections::BTreeSet, mem, sync::Arc};

use ipnet::IpNet;
use netnode_api::doctor::Cause;
use netnode_plan::{
    host::planner::{EgressLink, Local, Locals, Taken, settle, withdraw_ipv6_exit},
    numbers::releases::Release,
    records::{EndpointId, NetworkId},
    tables::catalog::Scope,
};
use tokio::sync::oneshot;

use super::{
    store::{QuarantinedAddress, Store},
    task::Planning,
};
use crate::{
    cluster::clock::local_time_s,
    networks::scopes::{Lease, Scopes},
    runtime::{fallbacks::Fallback, state_file::StateFileError},
};

const SAVE_REMOVAL: Fallback = Fallback::note(
    Cause::Disk,
    "remove a detached endpoint from the state directory",
    "netnode removes it with the next change or restart",
);

/// Addresses that are no longer in use after an edit.
type Freed = Vec<(NetworkId, IpNet)>;
type AddReply = oneshot::Sender<Result<Freed, AddError>>;
type RemoveReply = oneshot::Sender<Result<Option<Removed>, StateFileError>>;

/// A change to the endpoints of this host.
pub(crate) enum Edit {
    /// Adds or replaces an endpoint. The reply is sent after replanning.
    Add { id: EndpointId, local: Box<Local>, egress: Egress, reply: AddReply },
    /// Removes an endpoint from the state file, without changing the kernel yet. `link` is a new egress link (the
    /// interface for external traffic), if the container needs one after losing this endpoint.
    Remove { id: EndpointId, link: Option<Box<EgressLink>>, reply: RemoveReply },
    /// Removes an endpoint whose sandbox no longer exists, even if the disk can't be written. That is safe, because the
    /// next start would remove the endpoint again. `may_restart` is false if the sandbox ended before netnode started.
    RemoveEnded { id: EndpointId, may_restart: bool, reply: RemoveReply },
}

/// Which default route and egress link a replaced endpoint gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Egress {
    /// The route and link in the edit.
    Given,
    /// The endpoint's current route and link, which a concurrent edit of the same container may have moved.
    Current,
}

/// Why an endpoint was not added.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddError {
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error(transparent)]
    Taken(#[from] Taken),
}

/// An endpoint that was removed.
pub(crate) struct Removed {
    pub(crate) local: Local,
    /// Addresses that are no longer in use.
    pub(crate) freed: Freed,
}

/// The file that stores this host's endpoints, together with the leases that keep this node subscribed to the tables of
/// their networks.
pub(crate) struct StoredEndpoints {
    store: Store,
    /// Quarantined addresses of recently detached endpoints.
    pub(super) quarantined: Vec<QuarantinedAddress>,
    scopes: Scopes,
    /// Leases that keep this node in the gossip scope of each network with local endpoints.
    leases: Vec<Lease>,
}

impl StoredEndpoints {
    /// Takes a scope lease for each network in `locals`. `locals` and `quarantined` are the result of
    /// [`Store::load`].
    pub(crate) fn new(
        store: Store,
        locals: &Locals,
        quarantined: Vec<QuarantinedAddress>,
        scopes: &Scopes,
    ) -> Self {
        Self { store, quarantined, scopes: scopes.clone(), leases: leases(scopes, locals) }
    }

    /// Saves the endpoints and quarantines the addresses in `freed`. If `is_forced`, the change takes effect
    /// even if the write fails, and the next write stores it.
    fn save(
        &mut self,
        locals: &Locals,
        freed: &Freed,
        is_forced: bool,
    ) -> Result<(), StateFileError> {
        let mut quarantined = self.quarantined.clone();
        self.store.expire_quarantine(&mut quarantined);
        quarantined.extend(QuarantinedAddress::from_now(freed));
        match self.store.save(locals, &quarantined) {
            Err(error) if !is_forced => return Err(error),
            saved => SAVE_REMOVAL.check(saved),
        };
        (self.quarantined, self.leases) = (quarantined, leases(&self.scopes, locals));
        Ok(())
    }
}

fn leases(scopes: &Scopes, locals: &Locals) -> Vec<Lease> {
    let mut networks = BTreeSet::new();
    networks.extend(locals.values().flat_map(Local::networks));
    networks.into_iter().map(|network| scopes.lease(network)).collect()
}

impl Planning {
    /// Applies a batch of edits. If the disk write fails, only the removals of ended endpoints take effect.
    pub(super) fn edit(&mut self, mut edits: Vec<Edit>) {
        let ended = edits.extract_if(.., |edit| matches!(edit, Edit::RemoveEnded { .. })).collect();
        self.apply_batch(ended, true);
        self.apply_batch(edits, false);
    }

    /// Applies edits atomically, with one disk write.
    fn apply_batch(&mut self, edits: Vec<Edit>, is_forced: bool) {
        if edits.is_empty() {
            return;
        }
        // Load the latest tables, because the network of a new endpoint may only just have been created.
        self.load_tables();
        let mut locals = Locals::clone(self.planner.locals());
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        // Send errors are ignored, because the callers may have been cancelled.
        for edit in edits {
            match edit {
                Edit::Add { id, local, egress, reply } => {
                    match self.add(&locals, id, *local, egress) {
                        Ok((updated, freed)) => {
                            locals = updated;
                            added.push((reply, freed));
                        }
                        Err(taken) => drop(reply.send(Err(taken.into()))),
                    }
                }
                Edit::Remove { id, link, reply } => {
                    let entry = self.remove(&mut locals, id, link.map(|link| *link));
                    removed.push((reply, entry.inspect(|it| self.remember(&it.local, true))));
                }
                Edit::RemoveEnded { id, may_restart, reply } => {
                    let entry = self.remove(&mut locals, id, None);
                    removed
                        .push((reply, entry.inspect(|it| self.remember(&it.local, may_restart))));
                }
            }
        }
        let of_removed = removed.iter().flat_map(|(_, entry)| entry).flat_map(|entry| &entry.freed);
        let freed: Freed =
            added.iter().flat_map(|(_, freed)| freed).chain(of_removed).copied().collect();
        let is_edited = !added.is_empty() || removed.iter().any(|(_, entry)| entry.is_some());
        let saved = if is_edited { self.stored.save(&locals, &freed, is_forced) } else { Ok(()) };
        if is_edited && saved.is_ok() {
            self.planner.handle_locals(Arc::new(locals));
        }
        if !added.is_empty() {
            self.replan();
        }
        for (reply, freed) in added {
            drop(reply.send(saved.clone().map(|()| freed).map_err(AddError::from)));
        }
        for (reply, entry) in removed {
            drop(reply.send(saved.clone().map(|()| entry)));
        }
    }

    /// Records the addresses of a removed endpoint.
    fn remember(&self, local: &Local, may_restart: bool) {
        let (store, network) = (&self.stored.store, local.network);
        // The history is searched by name, and Docker reveals the name only after it has requested the addresses.
        if !local.handed_over || !local.fixed.is_empty() {
            store.history.send_modify(|history| history.add(local));
        }
        if self.planner.catalog().get(network).is_some_and(|it| it.scope == Scope::Cluster) {
            let addresses = local.addresses.iter().map(IpNet::addr).collect();
            let release = Release { network, addresses, at_s: local_time_s(), may_restart };
            store.releases.send_modify(|releases| releases.add(release));
        }
    }

    /// Adds an endpoint to a copy of `present`. Recomputes its container's egress, because the caller's view
    /// may be outdated.
    fn add(
        &self,
        present: &Locals,
        id: EndpointId,
        mut local: Local,
        egress: Egress,
    ) -> Result<(Locals, Freed), Taken> {
        let mut locals = present.clone();
        let before = locals.remove(&id).map(Arc::unwrap_or_clone);
        if let Some(before) = before.as_ref().filter(|_| egress == Egress::Current) {
            local.egress_link.clone_from(&before.egress_link);
        }
        let (catalog, sandbox) = (Arc::clone(self.planner.catalog()), local.netns.clone());
        let mut spare = None;
        let mut freed = match before {
            Some(before) if before.netns == sandbox => {
                local.default_route = before.default_route;
                let mac = |local: &Local| local.egress_link.as_ref().map(|link| link.mac);
                if before.egress_link.is_some() && mac(&before) != mac(&local) {
                    spare = mem::replace(&mut local.egress_link, before.egress_link);
                }
                Vec::new()
            }
            // The endpoint's own interface has just moved into the container, and its egress link was already placed
            // there. Keep that link.
            Some(before) if before.link_sandbox() == sandbox => {
                local.egress_link = before.egress_link;
                Vec::new()
            }
            Some(before) => {
                (local.default_route, local.egress_link) = (false, None);
                let link = before.egress_link.map(|link| (id, link));
                let freed = settle(&mut locals, &before.netns, &catalog, link);
                withdraw_ipv6_exit(&mut locals, &before.netns, &catalog);
                freed
            }
            None => Vec::new(),
        };
        if !local.is_waiting() {
            local.egress_link.iter_mut().for_each(|link| link.early_sandbox = None);
        }
        self.planner.check(present, id, &Local { egress_link: None, ..local.clone() })?;
        locals.insert(id, local);
        freed.extend(settle(&mut locals, &sandbox, &catalog, spare.map(|link| (id, link))));
        Ok((locals, freed.iter().flat_map(EgressLink::all_addresses).collect()))
    }

    fn remove(
        &self,
        locals: &mut Locals,
        id: EndpointId,
        link: Option<EgressLink>,
    ) -> Option<Removed> {
        let mut local = Arc::unwrap_or_clone(locals.remove(&id)?);
        let links = [local.egress_link.take(), link].into_iter().flatten().map(|link| (id, link));
        let freed = settle(locals, &local.netns, self.planner.catalog(), links);
        let mut freed: Vec<_> = freed.iter().flat_map(EgressLink::all_addresses).collect();
        freed.extend(local.all_addresses());
        Some(Removed { local, freed })
    }
}

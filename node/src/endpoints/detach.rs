//! Detaches endpoints, on request or because their addresses were reassigned.
//!
//! An endpoint is removed from disk first, then from the tables, and finally from the kernel. If the disk
//! write fails, the endpoint stays attached and reachable.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use netdb::{Name, NameError, RowError, Stopped};
use netnode_api::doctor::Cause;
use netnode_plan::{
    host::planner::{EgressLink, Local},
    records::{EndpointId, NetworkId},
    tables::catalog::FindError,
};
use tokio::time::timeout;

use super::{
    AttachError, Endpoints,
    resolv_conf::{reapply, restore_unless_shared},
};
use crate::{
    dataplane::planning::{Command, Edit, Removed},
    networks::scopes::JoinScopeError,
    runtime::{
        fallbacks::{self, Fallback},
        state_file::StateFileError,
    },
};

const REAPPLY: Fallback = Fallback::degraded(
    "write resolv.conf again after a failed detach",
    "the container cannot resolve netnode's names. Detach it, and attach it again",
);
const DETACH_REASSIGNED: Fallback =
    Fallback::retried(Cause::Endpoint, "detach an endpoint whose address was reassigned");

/// Maximum interval between checks for reassigned addresses. Range updates and endpoint rows arrive
/// independently.
const REASSIGNMENT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why an endpoint was not detached.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DetachError {
    #[error(transparent)]
    Find(#[from] FindError),
    #[error("endpoint {0} was not found on this host in that network")]
    Unknown(Name),
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error(transparent)]
    Name(#[from] NameError),
    #[error(transparent)]
    Visit(#[from] JoinScopeError),
    #[error(transparent)]
    Write(#[from] RowError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl Endpoints {
    /// Detaches an endpoint by name. Also succeeds if the endpoint was recently removed together with its
    /// sandbox.
    pub(crate) async fn detach(&self, network: &str, name: &Name) -> Result<(), DetachError> {
        self.gate.wait_open().await?;
        let network = match self.find_removed_network(network, name) {
            Some(removed) => removed,
            None => self.networks.find(network)?.0,
        };
        if let Some(id) = self.planning.find(network, name)
            && self.detach_by_id(network, id).await?.is_some()
        {
            return Ok(());
        }
        let has_ended = self.sandboxes.has_ended(network, name).await;
        if has_ended { Ok(()) } else { Err(DetachError::Unknown(name.clone())) }
    }

    /// Finds a removed network, by name or ID prefix, that still has `endpoint` on this host. Returns `None`
    /// if an existing network matches and has such an endpoint.
    fn find_removed_network(&self, network: &str, endpoint: &Name) -> Option<NetworkId> {
        if self
            .networks
            .find(network)
            .is_ok_and(|(id, _)| self.planning.find(id, endpoint).is_some())
        {
            return None;
        }
        let catalog = self.networks.catalog();
        let matches_network = |id: NetworkId| {
            let name = self.networks.name_of_removed(id);
            id.to_string().starts_with(network) || name.is_some_and(|name| name.as_str() == network)
        };
        let all = self.planning.locals();
        let found = all.values().find(|local| {
            local.name == *endpoint
                && catalog.get(local.network).is_none()
                && matches_network(local.network)
        });
        found.map(|local| local.network)
    }

    /// Withdraws a local endpoint and releases its addresses. Returns `None` if the endpoint is not on this
    /// host.
    pub(super) async fn detach_by_id(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Result<Option<Local>, DetachError> {
        let Some(Removed { local, freed }) = self.withdraw(network, id).await? else {
            return Ok(None);
        };
        self.planning.wait_reconciled().await;
        self.addresses.release_unused(freed).await?;
        self.rows.leave_later_if_unused(network);
        Ok(Some(local))
    }

    /// Undoes [`Self::store_and_publish`]. Rows are deleted before replanning, so that other nodes stop sending before
    /// the link disappears.
    async fn withdraw(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Result<Option<Removed>, DetachError> {
        // Allocate any replacement egress link first, so that the container never loses external
        // connectivity.
        let link = self.gateway.replacement_link(id).await;
        // Take the exclusive lock if the endpoint has written a `resolv.conf`. Several endpoints can share that file,
        // and only the last one to be detached restores it, so no other endpoint may change during that check.
        let has_file =
            self.planning.locals().get(&id).is_some_and(|local| local.resolv_conf.is_some());
        let _changing = if has_file {
            (None, Some(self.gate.exclusive().await))
        } else {
            (Some(self.gate.endpoint(id).await), None)
        };
        // Restore the file while its original text is still stored, so that this step can be repeated after a
        // crash.
        restore_unless_shared(&self.planning, id).await;
        let spare: Vec<_> = link.iter().flat_map(EgressLink::all_addresses).collect();
        // Save before deleting the rows: if the write fails, the endpoint must stay reachable.
        let removed = self.remove_from_disk::<DetachError>(id, link).await;
        if !matches!(removed, Ok(Some(_))) {
            self.addresses.release(spare).await?;
        }
        let removed = removed?;
        let scope = self.rows.scope(network).await?;
        if let Some(scope) = &scope {
            // Ignore a failure here. The periodic check of this host's rows deletes any that are left over.
            let _ = self.rows.unpublish(scope, id).await;
        }
        self.planning.replan().await?;
        if let Some(scope) = &scope {
            self.rows.unpublish_host_if_unused(scope, network).await;
        }
        Ok(removed)
    }

    /// Removes an endpoint from disk without replanning. `link` is a replacement egress link for its
    /// container. On failure, the endpoint stays attached and its `resolv.conf` is written again.
    async fn remove_from_disk<E: From<StateFileError> + From<Stopped>>(
        &self,
        id: EndpointId,
        link: Option<EgressLink>,
    ) -> Result<Option<Removed>, E> {
        let link = link.map(Box::new);
        let removed =
            self.planning.request(|reply| Command::Edit(Edit::Remove { id, link, reply })).await?;
        if removed.is_err()
            && let Some(file) = self.planning.local(id).and_then(|local| local.resolv_conf)
        {
            REAPPLY.check_for(&id.to_string(), reapply(&file).await);
        } else if removed.is_ok() {
            fallbacks::forget(&id.to_string());
        }
        Ok(removed?)
    }

    /// Removes an endpoint whose sandbox no longer exists, and replans. Succeeds even if the change cannot be
    /// saved.
    pub(super) async fn remove_ended(
        &self,
        id: EndpointId,
    ) -> Result<Option<Removed>, DetachError> {
        // During `docker restart`, netnode can notice the end of the sandbox before Docker deletes the endpoint.
        let may_restart = self.gate.is_open();
        let edit = |reply| Command::Edit(Edit::RemoveEnded { id, may_restart, reply });
        let removed = self.planning.request(edit).await??;
        self.planning.replan().await?;
        Ok(removed)
    }

    /// Removes an endpoint from the disk and from the plan, after its attach has failed.
    pub(super) async fn remove(&self, id: EndpointId) -> Result<Option<Removed>, AttachError> {
        let removed = self.remove_from_disk::<AttachError>(id, None).await?;
        self.planning.replan().await?;
        Ok(removed)
    }

    /// Detaches endpoints whose addresses were reassigned while this host was offline. Runs until the node
    /// stops.
    pub(super) async fn detach_reassigned(self) {
        if self.gate.wait_open().await.is_err() {
            return;
        }
        let mut snapshot = self.planning.watch();
        while self.networks.ipam().wait_borrowing().await.is_ok() {
            let locals = Arc::clone(&snapshot.borrow_and_update().locals);
            let mut result = Ok(());
            for network in locals.values().map(|local| local.network).collect::<BTreeSet<_>>() {
                match self.detach_reassigned_on(network).await {
                    Ok(()) => {}
                    Err(DetachError::Stopped(_)) => return,
                    Err(error) => result = Err(error),
                }
            }
            DETACH_REASSIGNED.check(result);
            if let Ok(Err(_)) = timeout(REASSIGNMENT_POLL_INTERVAL, snapshot.changed()).await {
                return;
            }
        }
    }

    async fn detach_reassigned_on(&self, network: NetworkId) -> Result<(), DetachError> {
        for endpoint in self.addresses.reassigned_on(network).await? {
            if self.detach_by_id(network, endpoint.id).await?.is_some() {
                self.addresses.report_detached(endpoint);
            }
        }
        Ok(())
    }
}

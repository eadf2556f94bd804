//! Detaching an endpoint: on disk first, then for the other nodes, then in the kernel. If the disk takes nothing, the
//! endpoint stays, and others can reach it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use netdb::{Lifetime, Name, NameError, Stopped, WriteError};
use netnode_plan::{
    host::planner::{EgressLink, Local},
    records::{EndpointId, NetworkId, PEER_KEY, PEERS},
    tables::catalog::FindError,
};
use tokio::time::timeout;

use super::{
    AttachError, Endpoints,
    resolv_conf::{keep, put_file_back},
};
use crate::{
    planning::{Command, Edit, Removed},
    scopes::VisitError,
    state_file::StateFileError,
};

/// The longest time between two checks: ranges and rows of endpoints arrive apart.
const PERIOD: Duration = Duration::from_secs(1);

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
    Visit(#[from] VisitError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// Why an endpoint was not removed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileOrStopped {
    #[error(transparent)]
    File(#[from] StateFileError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl Endpoints {
    /// Detaches an endpoint.
    pub(crate) async fn detach(&self, network: &str, name: &Name) -> Result<(), DetachError> {
        self.gate.started().await?;
        let network = match self.on_removed(network, name) {
            Some(removed) => removed,
            None => self.networks.find(network)?.0,
        };
        if let Some(id) = self.planning.find(network, name)
            && self.give_up(network, id).await?.is_some()
        {
            return Ok(());
        }
        // It may have ended with its sandbox a moment ago.
        let has_ended = self.sandboxes.has_ended(network, name).await;
        if has_ended { Ok(()) } else { Err(DetachError::Unknown(name.clone())) }
    }

    /// The removed network that is called so, or whose id begins so, and has an endpoint of this name here. A network that
    /// has the name by now comes first, if such an endpoint is on it.
    fn on_removed(&self, network: &str, endpoint: &Name) -> Option<NetworkId> {
        if self
            .networks
            .find(network)
            .is_ok_and(|(id, _)| self.planning.find(id, endpoint).is_some())
        {
            return None;
        }
        let catalog = self.networks.catalog();
        let is_called = |id: NetworkId| {
            let name = self.networks.name_of_removed(id);
            id.to_string().starts_with(network) || name.is_some_and(|name| name.as_str() == network)
        };
        let all = self.planning.locals();
        let found = all.values().find(|local| {
            local.name == *endpoint
                && catalog.get(local.network).is_none()
                && is_called(local.network)
        });
        found.map(|local| local.network)
    }

    /// Withdraws an endpoint of this host and gives back its addresses; None if it is not here.
    pub(super) async fn give_up(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Result<Option<Local>, DetachError> {
        let Some(Removed { local, left }) = self.withdraw(network, id).await? else {
            return Ok(None);
        };
        self.planning.followed().await;
        self.addresses.give_back_unused(left).await?;
        self.rows.leave_later_if_unused(network);
        Ok(Some(local))
    }

    /// Undoes [`Self::enter`], on disk first, then for the other nodes: they stop sending before the link goes.
    async fn withdraw(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Result<Option<Removed>, DetachError> {
        // Its container is never without a way out.
        let link = self.gateway.link_without(id).await;
        // A resolver file may be shared: the last of its endpoints restores it.
        let has_file =
            self.planning.locals().get(&id).is_some_and(|local| local.resolv_conf.is_some());
        let _changing = if has_file {
            (None, Some(self.gate.exclusive().await))
        } else {
            (Some(self.gate.shared().await), None)
        };
        // Restored while the original text is still on disk: after a crash here it is restored once more.
        put_file_back(&self.planning, id).await;
        let spare: Vec<_> = link.iter().flat_map(EgressLink::all_addresses).collect();
        // Before the rows go: if the disk takes nothing, the endpoint stays, and others can reach it.
        let removed = self.strike(id, link).await;
        if !matches!(removed, Ok(Some(_))) {
            self.addresses.give_back(spare).await?;
        }
        let removed = removed?;
        let scope = self.rows.scope(network).await?;
        if let Some(scope) = &scope {
            // Rows that stay are found by the next comparison.
            let _ = self.rows.unpublish(scope, id).await;
        }
        self.planning.planned().await?;
        if let Some(scope) = scope.filter(|_| !self.planning.is_used(network)) {
            let _ = scope.table(PEERS, Lifetime::Owner)?.delete(PEER_KEY).await;
        }
        Ok(removed)
    }

    /// Removes an endpoint from the disk, whose container may need this link on the gateway then. If that fails, it stays
    /// as it was, with its resolver file. What is planned follows with [`Self::planned`].
    async fn strike(
        &self,
        id: EndpointId,
        link: Option<EgressLink>,
    ) -> Result<Option<Removed>, FileOrStopped> {
        let link = link.map(Box::new);
        let removed =
            self.planning.request(|reply| Command::Edit(Edit::Remove { id, link, reply })).await?;
        if removed.is_err()
            && let Some(file) = self.planning.local(id).and_then(|local| local.resolv_conf)
            && let Err(error) = keep(&file).await
        {
            tracing::warn!(endpoint = %id, "the endpoint is still attached, but its resolv.conf file could not be \
                 rewritten: {error}");
        }
        Ok(removed?)
    }

    /// Removes an endpoint whose sandbox has ended from the plan, and from the disk if that can be written.
    pub(super) async fn forget_ended(
        &self,
        id: EndpointId,
    ) -> Result<Option<Removed>, FileOrStopped> {
        let removed =
            self.planning.request(|reply| Command::Edit(Edit::RemoveEnded { id, reply })).await??;
        self.planning.planned().await?;
        Ok(removed)
    }

    /// Removes an endpoint from the disk, and from the plan.
    pub(super) async fn forget(&self, id: EndpointId) -> Result<Option<Removed>, FileOrStopped> {
        let removed = self.strike(id, None).await?;
        self.planning.planned().await?;
        Ok(removed)
    }

    /// Works until the node stops.
    pub(super) async fn yield_addresses(self) {
        if self.gate.started().await.is_err() {
            return;
        }
        let mut shown = self.planning.watch();
        while self.networks.ipam().wait_borrowing().await.is_ok() {
            let locals = Arc::clone(&shown.borrow_and_update().locals);
            for network in locals.values().map(|local| local.network).collect::<BTreeSet<_>>() {
                match self.yield_on(network).await {
                    Ok(()) => {}
                    Err(DetachError::Stopped(_)) => return,
                    Err(error) => {
                        tracing::warn!(%network, "failed to resolve an address conflict: {error}");
                    }
                }
            }
            if let Ok(Err(_)) = timeout(PERIOD, shown.changed()).await {
                return;
            }
        }
    }

    async fn yield_on(&self, network: NetworkId) -> Result<(), DetachError> {
        for endpoint in self.addresses.reassigned_on(network).await? {
            if self.give_up(network, endpoint.id).await?.is_some() {
                self.addresses.report_detached(endpoint);
            }
        }
        Ok(())
    }
}

impl From<FileOrStopped> for DetachError {
    fn from(error: FileOrStopped) -> Self {
        match error {
            FileOrStopped::File(error) => error.into(),
            FileOrStopped::Stopped(stopped) => stopped.into(),
        }
    }
}

impl From<FileOrStopped> for AttachError {
    fn from(error: FileOrStopped) -> Self {
        match error {
            FileOrStopped::File(error) => error.into(),
            FileOrStopped::Stopped(stopped) => stopped.into(),
        }
    }
}

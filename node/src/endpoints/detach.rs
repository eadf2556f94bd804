//! Detaching an endpoint: on disk first, then for the other nodes, then in the kernel. If the disk takes nothing, the
//! endpoint stays, and others can reach it.

use netdb::{Lifetime, Name, NameError, Stopped, WriteError};
use netnode_plan::{
    host::planner::{EgressLink, Local},
    records::{EndpointId, NetworkId, PEER_KEY, PEERS},
    tables::catalog::FindError,
};
use tokio::sync::oneshot;

use super::{AttachError, Endpoints, resolv_conf::keep};
use crate::{
    planning::{Command, Edit, Removed},
    scopes::VisitError,
    state_file::StateFileError,
};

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
        self.started().await?;
        let network = match self.on_removed(network, name) {
            Some(removed) => removed,
            None => self.networks.find(network)?.0,
        };
        if let Some(id) = self.find(network, name)
            && self.give_up(network, id).await?.is_some()
        {
            return Ok(());
        }
        // It may have ended with its sandbox a moment ago.
        let has_ended = self.has_ended(network, name).await;
        if has_ended { Ok(()) } else { Err(DetachError::Unknown(name.clone())) }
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
        self.followed().await;
        self.give_back_unused(left).await?;
        if !self.is_own(network) && !self.is_used(network) {
            self.scopes.leave_later(network);
        }
        Ok(Some(local))
    }

    /// Undoes [`Self::enter`], on disk first, then for the other nodes: they stop sending before the link goes.
    async fn withdraw(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Result<Option<Removed>, DetachError> {
        // Its container is never without a way out.
        let link = self.link_without(id).await;
        // A resolver file may be shared: the last of its endpoints restores it.
        let has_file = self.locals().get(&id).is_some_and(|local| local.resolv_conf.is_some());
        let _changing = if has_file {
            (None, Some(self.changing.write().await))
        } else {
            (Some(self.changing.read().await), None)
        };
        // Restored while the original text is still on disk: after a crash here it is restored once more.
        self.put_file_back(id).await;
        let spare: Vec<_> = link.iter().flat_map(EgressLink::all_addresses).collect();
        // Before the rows go: if the disk takes nothing, the endpoint stays, and others can reach it.
        let removed = self.strike(id, link).await;
        if !matches!(removed, Ok(Some(_))) {
            self.give_back(spare).await?;
        }
        let removed = removed?;
        let scope = self.scopes.get(network).await?;
        if let Some(scope) = &scope {
            // Rows that stay are found by the next comparison.
            let _ = self.unpublish(scope, id).await;
        }
        self.planned().await?;
        if let Some(scope) = scope.filter(|_| !self.is_used(network)) {
            let _ = scope.table(PEERS, Lifetime::Owner)?.delete(PEER_KEY).await;
        }
        Ok(removed)
    }

    /// Removes an endpoint from the disk, whose container may need this link on the gateway then. If that fails, it stays
    /// as it was, with its resolver file. What is planned follows with [`Self::planned`].
    pub(super) async fn strike(
        &self,
        id: EndpointId,
        link: Option<EgressLink>,
    ) -> Result<Option<Removed>, FileOrStopped> {
        let (reply, removed) = oneshot::channel();
        self.tell(Command::Edit(Edit::Remove { id, link: link.map(Box::new), reply })).await?;
        let removed = removed.await.map_err(|_| Stopped)?;
        if removed.is_err()
            && let Some(file) = self.get(id).and_then(|endpoint| endpoint.local.resolv_conf)
            && let Err(error) = keep(&file).await
        {
            tracing::warn!(endpoint = %id, "the endpoint is still attached, but its resolv.conf file could not be \
                 rewritten: {error}");
        }
        Ok(removed?)
    }

    /// Plans without what was removed. Returns when the plan is shown.
    pub(super) async fn planned(&self) -> Result<(), Stopped> {
        let (reply, planned) = oneshot::channel();
        self.tell(Command::Plan(reply)).await?;
        planned.await.map_err(|_| Stopped)
    }

    /// Removes an endpoint whose sandbox has ended from the plan, and from the disk if that can be written.
    pub(super) async fn forget_ended(
        &self,
        id: EndpointId,
    ) -> Result<Option<Removed>, FileOrStopped> {
        let (reply, removed) = oneshot::channel();
        self.tell(Command::Edit(Edit::RemoveEnded { id, reply })).await?;
        let removed = removed.await.map_err(|_| Stopped)??;
        self.planned().await?;
        Ok(removed)
    }

    /// Removes an endpoint from the disk, and from the plan.
    pub(super) async fn forget(&self, id: EndpointId) -> Result<Option<Removed>, FileOrStopped> {
        let removed = self.strike(id, None).await?;
        self.planned().await?;
        Ok(removed)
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

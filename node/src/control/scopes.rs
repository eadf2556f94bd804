//! API handlers for gossip scopes: list, attach, detach, list peers, and mark this node's rows as complete.
//!
//! A network's tables are in a scope that is named after the network's ID. Users refer to it by the network's
//! name.

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use netdb::{AttachError, AttachRefused};
use netdb::{Name, Stopped};
use netnode_api::{
    error::{Code, Problem},
    node::{KnownScope, Member, Scope, Scopes},
};
use netnode_plan::{records::NetworkId, tables::catalog};

use super::{
    Control, convert, endpoints,
    problem::{ApiError, not_attached},
};

pub(super) async fn list(State(control): State<Arc<Control>>) -> Result<Json<Scopes>, ApiError> {
    let infos = control.db.networks().await?;
    let attached: BTreeSet<&Name> = infos.iter().map(|info| &info.name).collect();
    let known = control.db.known_networks().await?;
    let elsewhere = known.iter().filter(|(name, _)| !attached.contains(name));
    let elsewhere =
        elsewhere.map(|(name, nodes)| KnownScope { name: name.to_string(), nodes: *nodes });
    Ok(Json(Scopes {
        elsewhere: elsewhere.collect(),
        attached: infos.iter().map(convert::scope).collect(),
    }))
}

pub(super) async fn attach(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
) -> Result<Json<Scope>, ApiError> {
    let scope = control.resolve_scope_name(&name).await?;
    let was_attached = control.db.network_unsynced(scope.as_str()).await?.is_some();
    control.db.attach_unsynced(scope.as_str()).await?;
    if was_attached {
        return Err(AttachError::Refused(AttachRefused::Attached(scope)).into());
    }
    let infos = control.db.networks().await?;
    let info = infos.iter().find(|info| info.name == scope);
    Ok(Json(convert::scope(info.ok_or_else(|| not_attached(&name))?)))
}

pub(super) async fn detach(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    let scope = control.scope(&name).await?;
    if scope.name().as_str() != name
        && let Ok(network) = scope.name().as_str().parse()
        && !endpoints::on_network(&control, network).is_empty()
    {
        let used = format!(
            "cannot detach from scope {name}: this host still has endpoints on that network"
        );
        let hint = "detach the endpoints with `netdbctl endpoint detach NAME`; this host then leaves the \
         scope automatically";
        return Err(Problem::new(Code::Conflict, used).with_hint(hint).into());
    }
    scope.detach().await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn complete(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    control.scope(&name).await?.mark_complete().await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn peers(
    State(control): State<Arc<Control>>,
    Path(name): Path<String>,
) -> Result<Json<Vec<Member>>, ApiError> {
    let peers: BTreeSet<_> = control.scope(&name).await?.peers().await?.into_iter().collect();
    let this = control.db.id();
    let members = control.db.members().await?;
    let attached = members.iter().filter(|info| peers.contains(&info.member.id));
    Ok(Json(attached.map(|info| convert::member(info, this)).collect()))
}

impl Control {
    /// Finds an attached scope by scope name or network name.
    pub(super) async fn scope(&self, name: &str) -> Result<netdb::Network, ApiError> {
        let name = Name::new(name)?;
        if let Some(scope) = self.db.network_unsynced(name.as_str()).await? {
            return Ok(scope);
        }
        match self.network_named(&name) {
            None => Err(self.not_attached_error(&name).await?.into()),
            Some((id, catalog::Scope::Cluster)) => {
                let scope = self.db.network_unsynced(&id.to_string()).await?;
                Ok(scope.ok_or_else(|| not_attached(name.as_str()))?)
            }
            Some((_, catalog::Scope::Local)) => Err(local_network_error(&name).into()),
        }
    }

    /// Resolves a scope name or network name to a scope name. The scope need not be attached or even exist.
    pub(super) async fn resolve_scope_name(&self, name: &str) -> Result<Name, ApiError> {
        let name = Name::new(name)?;
        match self.network_named(&name) {
            Some(_) if self.is_scope(&name).await? => Ok(name),
            Some((id, catalog::Scope::Cluster)) => Ok(Name::new(&id.to_string())?),
            Some((_, catalog::Scope::Local)) => Err(local_network_error(&name).into()),
            None => Ok(name),
        }
    }

    fn network_named(&self, name: &Name) -> Option<(NetworkId, catalog::Scope)> {
        // Require an exact name match, because `find` also matches ID prefixes.
        let (id, listed) = self.networks.find(name.as_str()).ok()?;
        (listed.record.name == *name).then_some((id, listed.scope))
    }

    /// Whether any node is attached to a scope of this name.
    async fn is_scope(&self, name: &Name) -> Result<bool, Stopped> {
        Ok(self.db.known_networks().await?.iter().any(|(known, _)| known == name))
    }

    /// The error for a scope that this node is not attached to. If the scope exists nowhere, the hint says
    /// that attaching creates it.
    async fn not_attached_error(&self, name: &Name) -> Result<Problem, Stopped> {
        let problem = not_attached(name.as_str());
        if self.is_scope(name).await? {
            return Ok(problem);
        }
        let hint = format!(
            "run `netdbctl scope ls` to list the existing scopes, or `netdbctl scope attach \
             {name}` to create this scope"
        );
        Ok(problem.with_hint(hint))
    }
}

fn local_network_error(network: &Name) -> Problem {
    let what = format!("network {network} is local to this host, so it has no tables");
    Problem::new(Code::NotFound, what)
        .with_hint(format!("run `netdbctl network inspect {network}` to list its endpoints"))
}

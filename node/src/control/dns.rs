//! Explains the answer that a sandbox of this host would get for a DNS name.

use std::sync::Arc;

use axum::{
    Json,
    extract::{Query, State, rejection::QueryRejection},
};
use netdb::{MemberInfo, Name, NodeId};
use netnode_api::{
    dns::{DnsAnswer, DnsNetwork, DnsPart, DnsQuery},
    endpoints::check_alias,
    error::{Code, Problem},
    node::Who,
    rows::RowState,
};
use netnode_dns::LookupError;
use netnode_plan::{
    host::dns::{OwnerStatus, Part, check},
    records::{Alias, Aliases},
};

use super::{Control, problem::Refused};
use crate::dns::{Explained, SeenNetwork};

/// The type of record if the request names none.
const DEFAULT_KIND: &str = "A";

/// Checks a name for something new, which containers must be able to ask for.
pub(super) fn askable(text: &str) -> Result<Name, Refused> {
    let name = Name::new(text)?;
    check(&name).map_err(|error| Problem::new(Code::Invalid, error))?;
    Ok(name)
}

/// Refuses a name that differs in case alone from one that is there.
pub(super) fn other_spelling(kind: &str, there: &Name, wanted: &Name) -> Problem {
    let told = format!("{kind} {there} exists already, and DNS can't tell {wanted} from it");
    Problem::new(Code::Exists, told).with_hint(format!("write {there}, or choose another name"))
}

/// Checks the aliases of an endpoint.
pub(super) fn aliases(texts: Vec<String>) -> Result<Aliases, Problem> {
    let alias = |text: String| {
        check_alias(&text)?;
        Alias::try_from(text).map_err(|error| error.to_string())
    };
    let all: Result<Vec<Alias>, String> = texts.into_iter().map(alias).collect();
    let all = all.and_then(|all| Aliases::new(all).map_err(|error| error.to_string()));
    all.map_err(|why| Problem::new(Code::Invalid, why))
}

pub(super) async fn query(
    State(control): State<Arc<Control>>,
    query: Result<Query<DnsQuery>, QueryRejection>,
) -> Result<Json<DnsAnswer>, Refused> {
    let Query(DnsQuery { endpoint, name, kind }) = query?;
    let sandbox = control.endpoints.sandbox_of(&endpoint)?;
    let kind = kind.as_deref().unwrap_or(DEFAULT_KIND);
    let explained = control.dns.explain(sandbox, &name, kind).await.map_err(|error| {
        let what = match error {
            LookupError::Name => format!("{name:?} is not a name of DNS"),
            LookupError::Kind => format!("{kind:?} is not a type of record, as A, AAAA, PTR"),
        };
        Problem::new(Code::Invalid, what)
    })?;
    let members = control.db.members().await?;
    Ok(Json(shown(explained, &members)))
}

fn shown(explained: Explained, members: &[MemberInfo]) -> DnsAnswer {
    let Explained { answered, networks, parts, resolvers } = explained;
    let network = |SeenNetwork { name, synced, internal }| DnsNetwork { name, synced, internal };
    let who = |node: NodeId| {
        let member = members.iter().find(|info| info.member.id == node);
        Who {
            id: node.to_string(),
            name: member.and_then(|info| Some(info.name.as_ref()?.to_string())),
        }
    };
    DnsAnswer {
        status: answered.status,
        ours: answered.authoritative,
        records: answered.records,
        networks: networks.into_iter().map(network).collect(),
        parts: parts.into_iter().map(|(network, part)| shown_part(network, part, who)).collect(),
        resolvers: resolvers.iter().map(ToString::to_string).collect(),
    }
}

fn shown_part(network: String, part: Part, who: impl Fn(NodeId) -> Who) -> DnsPart {
    match part {
        Part::Service { name, id, vips, has_name } => {
            let why = match (has_name, vips.is_empty()) {
                (false, _) => Some(format!("an older service has the name, not {}", id.short())),
                (true, true) => Some("its name comes to its backends".to_owned()),
                (true, false) => None,
            };
            DnsPart {
                network,
                kind: "service".to_owned(),
                name: name.to_string(),
                addresses: vips.iter().map(ToString::to_string).collect(),
                node: None,
                node_state: None,
                told: why.is_none(),
                why,
            }
        }
        Part::Endpoint { name, node, addresses, standing, serves, told } => {
            let why = match standing {
                _ if told => None,
                OwnerStatus::Failed => Some("its node failed"),
                _ if serves => Some(
                    "the service has an address of its own, or the endpoint is draining, disabled, \
                     unhealthy or weighs nothing",
                ),
                _ => Some("the service of that name has an address of its own"),
            };
            DnsPart {
                network,
                kind: "endpoint".to_owned(),
                name: name.to_string(),
                addresses: addresses.iter().map(ToString::to_string).collect(),
                node: Some(who(node)),
                node_state: Some(match standing {
                    OwnerStatus::Up => RowState::Alive,
                    OwnerStatus::Suspected => RowState::Suspect,
                    OwnerStatus::Failed => RowState::Failed,
                }),
                told,
                why: why.map(str::to_owned),
            }
        }
    }
}

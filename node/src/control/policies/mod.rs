//! API handlers that add, remove and list the rules of network policies. `listing` builds the list from the
//! endpoints of all hosts.

mod listing;

use std::{collections::BTreeSet, sync::Arc};

use axum::{
    Json,
    extract::{Path, Query, State, rejection::QueryRejection},
};
use netdb::{MemberState, Stopped};
use netnode_api::{
    error::{Code, Problem},
    hosts::{Action, Kind},
    node::Who,
    policies::{ChangeRules, ChangedRules, Policies, PolicyQuery},
};
use netnode_plan::{
    access::{NONE, Rules, Source, entries, normalise},
    records::{Direction, Feature, NetworkId, StoredRule},
};

use self::listing::NetworkView;
use super::{
    Control, endpoints,
    hosts::{HostRequest, HostResponses},
    problem::{ApiError, JsonBody, write_problem},
};
use crate::{
    cluster::compat,
    endpoints::{Unenforceable, policy_labels::Member},
    networks::AddRulesError,
};

pub(super) async fn list(
    State(control): State<Arc<Control>>,
    query: Result<Query<PolicyQuery>, QueryRejection>,
) -> Result<Json<Policies>, ApiError> {
    let Query(PolicyQuery { network }) = query?;
    let only = network.map(|name| control.networks.find(&name)).transpose()?;
    Ok(Json(control.policies(only.map(|(id, _)| id)).await?))
}

pub(super) async fn add(
    State(control): State<Arc<Control>>,
    Path(network): Path<String>,
    JsonBody(wanted): JsonBody<ChangeRules>,
) -> Result<Json<ChangedRules>, ApiError> {
    let (wanted, (id, listed)) = (check_change(wanted)?, control.networks.find(&network)?);
    let mut rules = BTreeSet::new();
    for rule in requested_rules(id, &wanted) {
        let text = normalise(rule.direction, &rule.rule).map_err(invalid)?;
        rules.insert(StoredRule { rule: text, ..rule });
    }
    if rules.is_empty() || wanted.all {
        return Err(invalid("specify the rules to add; the rule `none` allows nothing"));
    }
    Unenforceable::check_network(&listed.record)?;
    let egress = Rules::parse(wanted.egress.iter().map(String::as_str));
    control.endpoints.check_rule_support(!wanted.allow.is_empty(), egress).await?;
    compat::require(&control.db, Feature::Policies).await?.map_err(Unenforceable::from)?;
    control.add_accepted_rules(id, &wanted.subject, &rules).await?;
    let view = control.finish_change(id, &wanted.subject, "added").await?;
    Ok(Json(view.changed(&wanted.subject, view.warnings_for_added(&rules))))
}

pub(super) async fn remove(
    State(control): State<Arc<Control>>,
    Path(network): Path<String>,
    JsonBody(wanted): JsonBody<ChangeRules>,
) -> Result<Json<ChangedRules>, ApiError> {
    let (wanted, (id, _)) = (check_change(wanted)?, control.networks.find(&network)?);
    let subject = &wanted.subject;
    let stored: BTreeSet<_> = control.networks.catalog().rules_for(id, subject).cloned().collect();
    let not_found = |what: &str| {
        Problem::new(Code::NotFound, format!("{subject} has no stored {what} on network {network}")).with_hint(
            "run `netdbctl policy ls` to list the rules; to remove a label's rule, recreate the container without it",
        )
    };
    let mut rules = if wanted.all { stored.clone() } else { BTreeSet::new() };
    for mut rule in requested_rules(id, &wanted) {
        // A later release may have stored a rule that this release can't parse.
        rule.rule = normalise(rule.direction, &rule.rule).unwrap_or(rule.rule);
        if !stored.contains(&rule) {
            return Err(not_found(&format!("{} rule {}", rule.direction, rule.rule)).into());
        }
        rules.insert(rule);
    }
    if rules.is_empty() {
        return Err(if wanted.all {
            not_found("rules").into()
        } else {
            invalid("specify the rules to remove")
        });
    }
    control.networks.remove_rules(&rules).await.map_err(|error| write_problem(&error))?;
    control.apply_rules(id).await?;
    let view = control.finish_change(id, subject, "removed").await?;
    let directions: BTreeSet<_> = rules.iter().map(|it| it.direction).collect();
    let warnings = directions.into_iter().filter_map(|it| view.warning_if_open(subject, it));
    let endpoints = control.endpoints.select(|_, local| local.network == id);
    let rejected =
        endpoints.iter().find_map(|it| control.endpoints.check_accepted(it.id, &it.local).err());
    Ok(Json(view.changed(subject, warnings.chain(rejected.map(|it| it.to_string())).collect())))
}

/// Validates a request, and normalises its subject.
fn check_change(mut wanted: ChangeRules) -> Result<ChangeRules, ApiError> {
    wanted.subject.make_ascii_lowercase();
    match wanted.subject.parse() {
        Ok(Source::Any | Source::Name(_)) if wanted.subject != NONE => Ok(wanted),
        _ => Err(invalid(format!(
            "invalid subject {:?}: expected a service, an endpoint or any",
            wanted.subject
        ))),
    }
}

fn requested_rules(network: NetworkId, wanted: &ChangeRules) -> Vec<StoredRule> {
    let mut rules = Vec::new();
    for (direction, lists) in
        [(Direction::Ingress, &wanted.allow), (Direction::Egress, &wanted.egress)]
    {
        for rule in lists.iter().flat_map(|list| entries(list)).map(str::to_owned) {
            rules.push(StoredRule { network, subject: wanted.subject.clone(), direction, rule });
        }
    }
    rules
}

fn invalid(message: impl std::fmt::Display) -> ApiError {
    Problem::new(Code::Invalid, message).into()
}

impl Control {
    /// Lists the policies of one network, or of all networks.
    pub(super) async fn policies(&self, only: Option<NetworkId>) -> Result<Policies, Stopped> {
        let ((members, silent), catalog) = (self.policy_members().await?, self.networks.catalog());
        let networks = catalog.iter().filter(|(id, _)| only.is_none_or(|only| only == *id));
        let mut policies: Vec<_> = networks
            .flat_map(|(id, _)| NetworkView::new(Arc::clone(&catalog), id, &members).policies())
            .collect();
        policies.sort_by_cached_key(|it| {
            (it.network.clone(), it.subject.clone(), it.direction.clone())
        });
        Ok(Policies { policies, silent })
    }

    /// The endpoints of this host with their counts, sorted by ID.
    pub(super) async fn own_policy_members(&self) -> Vec<Member> {
        let denied = self.endpoints.flows.denied().await;
        let member = |it: &crate::endpoints::Endpoint| {
            let member = Member::new(&endpoints::to_api(self, it))?;
            Some(Member { denied: denied.get(&it.id).copied().unwrap_or_default(), ..member })
        };
        self.endpoints.list().iter().filter_map(member).collect()
    }

    /// The endpoints of all hosts, and the hosts for which only replicated rows are available.
    async fn policy_members(&self) -> Result<(Vec<Member>, Vec<Who>), Stopped> {
        let next = |_, last: Option<&Member>| HostRequest::Policies { after: last.map(|it| it.id) };
        let own = self.own_policy_members().await;
        let HostResponses { names, items, silent } =
            self.query_hosts_if(|state| state == MemberState::Alive, own, next).await?;
        let mut members: Vec<Member> = items.into_iter().flat_map(|(_, all)| all).collect();
        let ids = members.iter().map(|it| it.id.to_string()).collect();
        let absent = self.endpoints_from_rows(&silent, &ids).await?;
        members.extend(absent.iter().filter_map(|(_, endpoint)| Member::new(endpoint)));
        Ok((members, names.all(silent)))
    }

    /// Stores rules, and removes them again if this host's kernel rejects them for an endpoint of the subject.
    async fn add_accepted_rules(
        &self,
        network: NetworkId,
        subject: &str,
        rules: &BTreeSet<StoredRule>,
    ) -> Result<(), ApiError> {
        let before = self.networks.catalog();
        self.networks.add_rules(network, rules).await?;
        self.apply_rules(network).await?;
        let catalog = self.networks.catalog();
        let changed = self
            .endpoints
            .select(|_, it| it.network == network && it.workload(&before) != it.workload(&catalog));
        let Some(error) =
            changed.iter().find_map(|it| self.endpoints.check_accepted(it.id, &it.local).err())
        else {
            return Ok(());
        };
        let added =
            rules.iter().filter(|rule| before.rules_for(network, subject).all(|it| it != *rule));
        self.networks
            .remove_rules(&added.cloned().collect())
            .await
            .map_err(|error| write_problem(&error))?;
        self.apply_rules(network).await?;
        Err(error.into())
    }

    /// Waits until this host has applied the stored rules of a network.
    async fn apply_rules(&self, network: NetworkId) -> Result<(), Stopped> {
        if self.endpoints.is_used(network) {
            self.endpoints.planning.replan().await?;
            self.endpoints.planning.wait_reconciled().await;
        }
        Ok(())
    }

    /// Records a change of rules, and returns the network's policies.
    async fn finish_change(
        &self,
        network: NetworkId,
        subject: &str,
        verb: &str,
    ) -> Result<NetworkView, Stopped> {
        let catalog = self.networks.catalog();
        if let Some(listed) = catalog.get(network) {
            let what = format!("had policy rules for {subject} {verb}");
            let changed = (Kind::Network, listed.record.name.as_str(), None);
            self.record_event(changed, Action::Other, &what).await;
        }
        Ok(NetworkView::new(catalog, network, &self.policy_members().await?.0))
    }
}

impl From<Unenforceable> for ApiError {
    fn from(error: Unenforceable) -> Self {
        Problem::new(Code::Conflict, error).into()
    }
}

impl From<AddRulesError> for ApiError {
    fn from(error: AddRulesError) -> Self {
        match error {
            AddRulesError::TooMany => Problem::new(Code::Full, error).into(),
            AddRulesError::TooLong => invalid(error),
            AddRulesError::Write(error) => write_problem(&error).into(),
            AddRulesError::Stopped(stopped) => stopped.into(),
        }
    }
}

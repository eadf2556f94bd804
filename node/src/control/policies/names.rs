//! Translates the names in a `policy` command into the names that rules compare. Hosts enforce only the names of
//! endpoints and services, so that an alias can't give a container access.

use std::collections::BTreeSet;

use netnode_api::{
    error::{Code, Problem},
    hosts::HostEndpoint,
    naming::{HostNames, Match, select_on_hosts},
};
use netnode_plan::{
    access::{ANY_SUBJECT, Group, Identity, NONE, Source},
    records::{Direction, StoredRule},
};

use crate::{
    cluster::members::short_list, endpoints::policy_labels::Member, policies::listing::is_full_name,
};

/// The length of the IDs that `netdbctl ps` prints.
const SHORT_ID_LEN: usize = 12;

/// The endpoints of one network on all hosts, and the names of the hosts.
pub(super) struct Resolver(pub(super) Vec<HostEndpoint>, pub(super) HostNames);

impl Resolver {
    /// Resolves both names in a rule: the container or service that it applies to and, for an ingress rule, the client.
    /// Returns several rules if a name matches several endpoints, for example on different hosts.
    pub(super) fn resolve(&self, rule: &StoredRule) -> Result<Vec<StoredRule>, Problem> {
        let (client, ports) = rule.rule.split_at(rule.rule.find(':').unwrap_or(rule.rule.len()));
        let mut all = Vec::new();
        for subject in self.names(&rule.subject, None)? {
            let project = self.members_named(&subject).find_map(|it| it.labels.project);
            let clients = match rule.direction {
                Direction::Ingress => self.names(client, project.as_deref())?,
                Direction::Egress => [client.to_owned()].into(),
            };
            all.extend(clients.iter().map(|client| StoredRule {
                subject: subject.clone(),
                rule: format!("{client}{ports}"),
                ..rule.clone()
            }));
        }
        Ok(all)
    }

    /// Translates `text` from a rule into the endpoint or service names that hosts enforce. `project` is the Compose
    /// project of the container that the rule applies to. Text that matches no running container is returned unchanged.
    pub(super) fn names(
        &self,
        text: &str,
        project: Option<&str>,
    ) -> Result<BTreeSet<String>, Problem> {
        if let Some(host) = text.strip_prefix('@') {
            let problem = Problem::new(Code::NotFound, format!("no single host is named {host}"))
                .with_hint("run `netdbctl ps --all`, and use the name that it shows for the host");
            return Ok([self.1.stored(text).ok_or(problem)?].into());
        }
        let lower = text.to_ascii_lowercase();
        let is_name =
            text.contains('@') || (lower != NONE && matches!(lower.parse(), Ok(Source::Name(_))));
        let qualified = project.map(|project| format!("{project}_{lower}").to_ascii_lowercase());
        let is_known =
            qualified.iter().chain([&lower]).any(|it| self.members_named(it).next().is_some());
        // Ignore ID matches for short text, so that the name of a container that doesn't exist yet is not mistaken for
        // an ID prefix.
        let mut found = select_on_hosts(&self.0, text);
        found.retain(|it| it.matches(text) != Some(Match::Id) || text.len() >= SHORT_ID_LEN);
        if !is_name || is_known || found.is_empty() {
            return Ok([text.to_owned()].into());
        }
        let services = found.iter().filter_map(|it| Member::new(it)).map(|it| it.subject());
        let services: BTreeSet<_> = services.collect();
        if services.len() > 1 {
            let message =
                format!("{text} is ambiguous: it matches {}", short_list(services.into_iter()));
            return Err(Problem::new(Code::Conflict, message).with_hint("use one of these names"));
        }
        let names = found.iter().map(|it| it.service_named(text).unwrap_or(&it.name));
        Ok(names.map(str::to_ascii_lowercase).collect())
    }

    /// Refuses a subject that matches nothing but is the short name of a service, because its rules would leave that
    /// service open.
    pub(super) fn check_full_name(
        &self,
        subject: &str,
        services: &BTreeSet<String>,
    ) -> Result<(), Problem> {
        let members: Vec<_> =
            self.0.iter().filter_map(|it| Some(Member::new(&it.endpoint)?.identity())).collect();
        let mut names = members
            .iter()
            .flat_map(Identity::names)
            .chain(services.iter().map(String::as_str))
            .collect::<BTreeSet<_>>();
        if subject == ANY_SUBJECT || names.contains(subject) {
            return Ok(());
        }
        names.retain(|it| is_full_name(it, subject));
        if names.is_empty() {
            return Ok(());
        }
        let meant = short_list(names.into_iter().map(str::to_owned));
        let message = format!(
            "no container or service on the network is named {subject}, and its rules would not apply to {meant}"
        );
        Err(Problem::new(Code::NotFound, message)
            .with_hint(format!("use the full name, or start the container {subject} first")))
    }

    fn members_named(&self, name: &str) -> impl Iterator<Item = Member> {
        let group = Group::Name(name.to_owned());
        let members = self.0.iter().filter_map(|it| Member::new(&it.endpoint));
        members.filter(move |it| it.identity().0.contains(&group))
    }
}

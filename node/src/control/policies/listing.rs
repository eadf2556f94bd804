//! Describes a network's rules, the endpoints that they apply to, and likely mistakes. This module does no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use netnode_api::policies::{ChangedRules, Policy};
use netnode_plan::{
    access::{ANY_SUBJECT, Group, Identity, NONE, Rule, Source, Workload, entries, normalise},
    records::{Direction, NetworkId, StoredRule},
    tables::catalog::Catalog,
};

use crate::{
    cluster::members::short_list,
    endpoints::{Unenforceable, policy_labels::Member},
};

/// A network with its endpoints on all hosts.
pub(super) struct NetworkView {
    catalog: Arc<Catalog>,
    id: NetworkId,
    members: Vec<(Member, Workload)>,
    /// The groups that have at least one endpoint.
    groups: BTreeSet<Group>,
}

type Selected<'a> = Vec<&'a (Member, Workload)>;

impl NetworkView {
    pub(super) fn new(catalog: Arc<Catalog>, id: NetworkId, all: &[Member]) -> Self {
        let members = all.iter().filter(|it| it.network == id);
        let members: Vec<_> = members.map(|it| (it.clone(), it.workload(&catalog))).collect();
        let groups = members.iter().flat_map(|(_, it)| &it.identity.0).cloned().collect();
        Self { catalog, id, members, groups }
    }

    /// Lists the policies. The containers of a service share an entry if their labels are equal.
    pub(super) fn policies(&self) -> Vec<Policy> {
        let Some(record) = self.catalog.get(self.id).map(|it| &it.record) else {
            return Vec::new();
        };
        let mut found = BTreeMap::<_, Selected<'_>>::new();
        if record.options.is_isolated() {
            let key =
                (ANY_SUBJECT.to_owned(), Direction::Ingress, "isolate", vec![NONE.to_owned()]);
            found.insert(key, self.select(ANY_SUBJECT));
        }
        let stored: BTreeSet<_> =
            self.catalog.rules(self.id).map(|it| (&it.subject, it.direction)).collect();
        for (subject, direction) in stored {
            let key = (subject.clone(), direction, "command", self.stored(subject, direction));
            found.insert(key, self.select(subject));
        }
        for entry @ (member, _) in &self.members {
            for (direction, list) in member.labels.lists() {
                let mut rules: Vec<_> = entries(list).map(str::to_owned).collect();
                rules.extend(rules.is_empty().then(|| NONE.to_owned()));
                found.entry((member.subject(), direction, "label", rules)).or_default().push(entry);
            }
        }
        let unenforced =
            Unenforceable::check_network(record).err().map(|why| format!("not enforced: {why}"));
        let policies = found.into_iter().map(|((subject, direction, origin, rules), selected)| {
            let notes =
                rules.iter().flat_map(|rule| self.notes(&subject, direction, rule, &selected));
            let notes: BTreeSet<_> = notes.chain(unenforced.clone()).collect();
            Policy {
                network: record.name.to_string(),
                subject,
                direction: direction.to_string(),
                origin: origin.to_owned(),
                rules,
                endpoints: selected.len(),
                denied: selected
                    .iter()
                    .map(|(it, _)| it.denied.of(direction))
                    .fold(0, u64::saturating_add),
                notes: notes.into_iter().collect(),
            }
        });
        policies.collect()
    }

    pub(super) fn changed(&self, subject: &str, warnings: Vec<String>) -> ChangedRules {
        let [allow, egress] =
            [Direction::Ingress, Direction::Egress].map(|it| self.stored(subject, it));
        ChangedRules { allow, egress, warnings }
    }

    pub(super) fn warnings_for_added(&self, rules: &BTreeSet<StoredRule>) -> Vec<String> {
        let mut warnings = BTreeSet::new();
        for StoredRule { subject, direction, rule, .. } in rules {
            warnings.extend(self.notes(subject, *direction, rule, &self.select(subject)));
            if rule == NONE
                && self.permissions(subject, *direction).values().any(|it| *it > Some(0))
            {
                warnings.insert(format!(
                    "`none` does not override the other {direction} rules of {subject}, which `netdbctl policy ls` lists"
                ));
            }
        }
        warnings.into_iter().collect()
    }

    /// Returns a warning if nothing restricts a direction of some of the subject's endpoints.
    pub(super) fn warning_if_open(&self, subject: &str, direction: Direction) -> Option<String> {
        let mut open = self.permissions(subject, direction);
        open.retain(|_, count| count.is_none());
        let network = &self.catalog.get(self.id).filter(|_| !open.is_empty())?.record.name;
        let (peers, arguments) = match direction {
            Direction::Ingress => ("client", format!("none {subject}")),
            Direction::Egress => ("destination", format!("{subject} none")),
        };
        Some(format!(
            "no {direction} rule is left for {}, so every {peers} is allowed. To allow nothing instead, run \
             `netdbctl policy {direction} {network} {arguments}`",
            short_list(open.into_keys())
        ))
    }

    /// Counts the valid rules of each of the subject's endpoints, or of a future endpoint if it has none. `None`
    /// means that the direction is unrestricted.
    fn permissions(&self, subject: &str, direction: Direction) -> BTreeMap<String, Option<usize>> {
        let count = |workload: &Workload| match direction {
            Direction::Ingress => workload.ingress.as_ref().map(|it| it.valid.len()),
            Direction::Egress => workload.egress.as_ref().map(|it| it.valid.len()),
        };
        let selected = self.select(subject);
        if selected.is_empty() {
            let identity = Identity([Group::Name(subject.to_owned())].into());
            let future = Workload::new(identity, None, self.id, &self.catalog);
            return [(subject.to_owned(), count(&future))].into();
        }
        selected
            .iter()
            .map(|(member, workload)| (member.name.to_string(), count(workload)))
            .collect()
    }

    /// Reports a rule that is invalid, or whose subject or client matches nothing.
    fn notes(
        &self,
        subject: &str,
        direction: Direction,
        rule: &str,
        selected: &Selected<'_>,
    ) -> Vec<String> {
        let mut notes = Vec::new();
        if selected.is_empty() && subject != ANY_SUBJECT {
            notes.push(self.describe_unmatched(subject));
        }
        notes.extend(normalise(direction, rule).err().map(|error| error.to_string()));
        if direction == Direction::Ingress
            && !rule.eq_ignore_ascii_case(NONE)
            && let Ok(Rule { peer: source @ Source::Name(name), .. }) = &rule.parse()
        {
            let groups = selected.iter().flat_map(|(_, server)| server.groups(source));
            if !groups.chain([Group::Name(name.clone())]).any(|it| self.groups.contains(&it)) {
                notes.push(self.describe_unmatched(name));
            }
        }
        notes
    }

    fn describe_unmatched(&self, name: &str) -> String {
        // Compose prefixes the names of services with their project.
        let suffix = format!("_{name}");
        let mut names = self.members.iter().flat_map(|(_, it)| it.identity.names());
        let hint = names.find(|it| it.ends_with(&suffix)).map(|it| format!("; did you mean {it}?"));
        format!(
            "{name} matches no running container or service on the network{}",
            hint.unwrap_or_default()
        )
    }

    fn select(&self, subject: &str) -> Selected<'_> {
        let group = Group::Name(subject.to_owned());
        self.members
            .iter()
            .filter(|(_, it)| subject == ANY_SUBJECT || it.identity.0.contains(&group))
            .collect()
    }

    fn stored(&self, subject: &str, direction: Direction) -> Vec<String> {
        let rules = self.catalog.rules_for(self.id, subject);
        rules.filter(|it| it.direction == direction).map(|it| it.rule.clone()).collect()
    }
}

//! Remembers which services have run on this host's netnode networks, also after their containers are removed.
//!
//! Only a new service may be refused. One that an updater, a prune or `docker compose down` and `up` recreates must start.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::compose::Projects;
use serde::{Deserialize, Serialize};

use crate::labels::{
    generated::is_generated,
    names::{Labels, SERVICE_LABEL, compose_project, compose_service},
};

/// The maximum number of remembered services without a container. Beyond it, those that first ran earliest are forgotten.
const MAX_REMOVED_SERVICES: usize = 1024;

/// Whether a service has run on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum History {
    New,
    Known,
    /// The service ran under release 0.5.0 or earlier.
    BeforeUpgrade,
}

/// The services that have run, each with its position in the order of their first starts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PastServices(BTreeMap<String, (u64, History)>);

impl PastServices {
    /// The `present` services, and those of the projects for which the user has run `netdbctl compose` on this host.
    pub(crate) fn before_upgrade(present: &BTreeSet<String>, projects: &Projects) -> Self {
        let own = projects.participants.iter().filter(|it| it.is_self).map(|it| &it.record);
        let own =
            own.flat_map(|it| it.services.keys().map(|service| compose_key(&it.project, service)));
        Self(own.chain(present.clone()).map(|key| (key, (0, History::BeforeUpgrade))).collect())
    }

    pub(crate) fn history(&self, name: &str, labels: &Labels) -> History {
        self.0.get(&service_key(name, labels)).map_or(History::New, |(_, history)| *history)
    }

    /// Adds the `present` services that are missing, and forgets those that can't return or exceed the limit.
    pub(crate) fn update(&mut self, present: &BTreeSet<String>) {
        let next = self.0.values().map(|(order, _)| order.saturating_add(1)).max().unwrap_or(0);
        // A container whose name Docker chose has no successor.
        for service in present.iter().filter(|it| !is_generated(it)) {
            self.0.entry(service.clone()).or_insert((next, History::Known));
        }
        self.0.retain(|service, _| present.contains(service) || !is_generated(service));
        let removed = self.0.iter().filter(|(service, _)| !present.contains(*service));
        let mut removed: Vec<_> = removed.map(|(key, (order, _))| (*order, key.clone())).collect();
        removed.sort_unstable();
        for (_, service) in removed.iter().rev().skip(MAX_REMOVED_SERVICES) {
            self.0.remove(service);
        }
    }
}

/// The name that a container shares with its successors.
pub(crate) fn service_key(name: &str, labels: &Labels) -> String {
    if let Some((project, service)) = compose_project(labels).zip(compose_service(labels)) {
        return compose_key(project, service);
    }
    let label = labels.get(SERVICE_LABEL).filter(|it| !it.is_empty());
    label.map_or(name.trim_start_matches('/'), String::as_str).to_owned()
}

fn compose_key(project: &str, service: &str) -> String {
    format!("{project}/{service}")
}

#[cfg(test)]
mod tests {
    use netnode_api::compose::{OnHost, Participation};

    use super::*;

    fn names(all: &[&str]) -> BTreeSet<String> {
        all.iter().map(|it| (*it).to_owned()).collect()
    }

    #[test]
    fn a_service_is_remembered_without_its_container_unless_docker_chose_its_name() {
        let mut past =
            PastServices::before_upgrade(&names(&["old", "zen_bohr"]), &Projects::default());
        past.update(&names(&["old", "zen_bohr", "web", "focused_turing"]));
        assert_eq!(
            ["/focused_turing", "zen_bohr"].map(|it| past.history(it, &Labels::new())),
            [History::New, History::BeforeUpgrade]
        );
        past.update(&names(&[]));
        assert_eq!(
            ["/old", "web", "zen_bohr", "db"].map(|it| past.history(it, &Labels::new())),
            [History::BeforeUpgrade, History::Known, History::New, History::New]
        );
    }

    #[test]
    fn a_project_of_netdbctl_compose_that_is_down_at_the_upgrade_is_not_new() {
        let services = [("db".into(), String::new())].into();
        let record = Participation { project: "shop".into(), services, ..Participation::default() };
        for is_self in [true, false] {
            let participants =
                vec![OnHost { is_self, record: record.clone(), ..OnHost::default() }];
            let past = PastServices::before_upgrade(
                &names(&[]),
                &Projects { participants, ..Projects::default() },
            );
            assert_eq!(past.0.contains_key("shop/db"), is_self);
        }
    }

    #[test]
    fn the_limit_forgets_the_earliest_service_without_a_container() {
        let mut past = PastServices::default();
        past.update(&names(&["running"]));
        past.update(&names(&["running", "first"]));
        let many = (0..MAX_REMOVED_SERVICES).map(|it| format!("job{it}"));
        past.update(&many.chain(["running".into()]).collect());
        assert_eq!(past.history("first", &Labels::new()), History::Known);
        past.update(&names(&["running"]));
        assert_eq!(
            ["running", "first", "job0"].map(|it| past.history(it, &Labels::new())),
            [History::Known, History::New, History::Known]
        );
    }
}

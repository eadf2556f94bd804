//! Describes this host's endpoints for policies, and combines the endpoints of any host into containers.

use std::{collections::BTreeSet, sync::Arc};

use netnode_docker::{Inventory, KEY};
use netnode_plan::{
    exposure::{Container, Exit, OtherNetwork, Overlay},
    host::{links::HOST, planner::Local, publish::Published},
    records::EndpointId,
    tables::catalog::Catalog,
};

use crate::{
    endpoints::{
        Endpoints,
        policy_labels::{Details, Member},
    },
    networks::Networks,
};

/// The sources of information about this host's containers.
#[derive(Clone)]
pub(super) struct LocalMembers {
    pub(super) networks: Networks,
    pub(super) endpoints: Endpoints,
    pub(super) inventory: Inventory,
}

impl LocalMembers {
    pub(super) fn describe(&self, id: EndpointId, local: &Local) -> Member {
        let services = self.networks.tables().services.borrow().clone();
        let service = local.backend.as_ref().and_then(|it| services.named(&it.service));
        let of_service = service.iter().flat_map(|(_, it)| &it.record.ports).copied();
        let mut details = Details {
            sandbox: if local.netns == HOST { id.to_string() } else { local.netns.clone() },
            published: of_service.map(Published::from).chain(local.published.clone()).collect(),
            covers_ports: true,
            ..Details::default()
        };
        if let Some(key) = local.key.as_deref().filter(|key| key.starts_with(KEY)) {
            let listed = Arc::clone(&self.inventory.subscribe().borrow().networks);
            let index = self.inventory.read();
            let (ports, networks) = index.other_paths(key);
            details.is_docker = true;
            details.docker_ports = ports.iter().map(|it| it.0.clone()).collect();
            let other = |(name, leads_out): (&str, _)| OtherNetwork {
                name: name.into(),
                exit: Some(if leads_out { Exit::Anywhere } else { Exit::Host }),
                is_projects: listed.iter().any(|(own, it)| {
                    own.eq_ignore_ascii_case(name)
                        && it.is_bridge_of(local.policy.project.as_deref())
                }),
            };
            details.other_networks = networks.into_iter().map(other).collect();
        }
        let is_container = local.netns != HOST || local.is_waiting();
        Member { details: is_container.then_some(details), ..Member::of_local(id, local) }
    }
}

/// Combines the endpoints of one sandbox.
pub(super) fn container(catalog: &Catalog, host: &str, members: &[&Member]) -> Container {
    let mut container = Container { host: host.to_owned(), ..Container::default() };
    let mut published = BTreeSet::new();
    // Advice quotes the first matching rule or network, which must not depend on the random IDs of the endpoints.
    let mut members = members.to_vec();
    members.sort_by_key(|member| catalog.get(member.network).map(|it| it.record.name.as_str()));
    for member in members {
        let network = (member.network, catalog);
        match Overlay::new(network, member.subject(), member.identity(), &member.labels) {
            Some(overlay) => container.overlays.push(overlay),
            None => container.other_networks.extend(catalog.get(member.network).map(|listed| {
                // One of netnode's own bridge networks is not a way around the egress rules, because the rules apply
                // there too.
                let record = &listed.record;
                let leads_out = !record.options.internal && !record.driver.is_bridge();
                OtherNetwork {
                    name: record.name.to_string(),
                    exit: leads_out.then_some(Exit::Anywhere),
                    is_projects: false,
                }
            })),
        }
        if let Some(details) = &member.details {
            published.extend(details.published.iter().chain(&details.docker_ports).cloned());
            for other in &details.other_networks {
                if !container.other_networks.contains(other) {
                    container.other_networks.push(other.clone());
                }
            }
        }
    }
    Container { published: published.into_iter().collect(), ..container }
}

#[cfg(test)]
mod tests {
    use netnode_plan::{
        exposure::gaps,
        records::{Driver, NetworkId, NetworkOptions, NetworkRecord, PolicyLabels},
    };

    use super::*;
    use crate::endpoints::Denied;

    #[test]
    fn policy_advice_does_not_depend_on_the_order_of_endpoints() {
        let networks = [(1, "one"), (2, "two")].map(|(number, name)| {
            let record = NetworkRecord {
                name: name.parse().unwrap(),
                driver: Driver::Overlay,
                subnets: Vec::new(),
                options: NetworkOptions::default(),
                created_us: 0,
            };
            (NetworkId([number; 16]), record)
        });
        let catalog = Catalog::new(networks, []);
        let [one, two] = [(1, "web:8080"), (2, "192.0.2.1:8080")].map(|(number, allow)| Member {
            id: EndpointId([number; 16]),
            network: NetworkId([number; 16]),
            name: "db".parse().unwrap(),
            service: None,
            labels: PolicyLabels { allow: Some(allow.into()), ..PolicyLabels::default() },
            denied: Denied::default(),
            details: Some(Details {
                published: vec!["8080:80".parse().unwrap()],
                ..Details::default()
            }),
        });
        let advice = |members: &[&Member]| gaps(&[container(&catalog, "", members)]);
        assert_eq!(advice(&[&one, &two]).len(), 1);
        assert_eq!(advice(&[&one, &two]), advice(&[&two, &one]));
    }
}

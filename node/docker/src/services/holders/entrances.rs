//! Finds the ways into a container that all hosts share, although its project belongs to one host.

use std::collections::BTreeSet;

use netnode_api::values::PublishMode;
use netnode_lifecycle::docker::hash;

use crate::{
    discovery::served_rules,
    labels::{
        names::{Labels, PUBLISH_LABEL},
        ports,
    },
};

/// The maximum number of [`entrances`] in a row, which leaves room for rules after the 64 ports of a service.
const MAX_ENTRANCES: usize = 128;

/// The ports and the Traefik rules through which every host leads to a container with these labels.
pub(super) fn entrances(labels: &Labels) -> BTreeSet<String> {
    let (ports, _) = ports::parse(labels.get(PUBLISH_LABEL).map_or("", String::as_str));
    let ports = ports.iter().filter(|it| it.bind().is_none_or(|at| at.is_unspecified()));
    let ports = ports.filter(|it| it.mode() != Some(PublishMode::Host));
    let ports = ports.map(|it| format!("{}/{}", it.published, it.protocol));
    // Rules can be long, and the row only needs to compare them.
    let rules = served_rules(labels).into_iter().map(|it| format!("{:016x}", hash(&it)));
    ports.chain(rules).take(MAX_ENTRANCES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ports_of_all_hosts_and_rules_that_lead_to_the_container_are_entrances() {
        let count = |all: &[(&str, &str)]| {
            entrances(&all.iter().map(|it| (it.0.into(), it.1.into())).collect()).len()
        };
        let rule = ("traefik.http.routers.site.rule", "Host(`a`)");
        assert_eq!(count(&[(PUBLISH_LABEL, "8080:80, 81:80@host"), rule]), 2);
        let ports: Vec<_> = (1..=64).map(|port| format!("{port}:80")).collect();
        assert_eq!(count(&[(PUBLISH_LABEL, &ports.join(",")), rule]), 65);
        assert_eq!(count(&[rule, ("traefik.http.routers.site.service", "api@internal")]), 0);
    }
}

//! Derives a container's network policy from its labels. This module does no I/O.
//!
//! A label that is misspelt, misplaced or too long becomes an invalid rule, which allows nothing and is reported.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::{policies::EndpointPolicy, values::published::Published};
use netnode_lifecycle::docker::COMPOSE_PROJECT;

use crate::{
    engine::{Container, ContainerSummary},
    labels::names::{
        ALLOW_LABEL, EGRESS_LABEL, Labels, compose_project, compose_service, intended_label,
        is_one_off, netnode_labels, service_identities,
    },
};

/// Returns the first error in a policy's rules, with the name of the label that contains it.
pub type CheckRules = fn(&EndpointPolicy) -> Option<String>;

/// Describes the first rule that doesn't mean what its author intended, for a container with these published ports.
pub type CheckIntent = fn(&EndpointPolicy, &[Published]) -> Option<String>;

/// The daemon's limit for a list of rules, in bytes.
pub(crate) const MAX_RULES_LEN: usize = 4096;
/// The daemon's limit for the name of a project or service in a policy, in bytes.
const MAX_NAME_LEN: usize = 255;

/// A container's policy, and the mistakes in its labels.
#[derive(Debug, Default)]
pub(crate) struct LabelPolicy {
    pub(crate) policy: EndpointPolicy,
    pub(crate) mistakes: Vec<String>,
}

impl LabelPolicy {
    /// Interprets a container's labels. `misplaced` has the keys that appear only under `deploy.labels`.
    pub(crate) fn new(labels: &Labels, misplaced: &BTreeSet<String>, check: CheckRules) -> Self {
        let rules = |label| labels.get(label).filter(|it| it.len() <= MAX_RULES_LEN).cloned();
        let mut policy = EndpointPolicy {
            project: compose_project(labels).cloned(),
            services: service_identities(labels).into_iter().collect(),
            allow: rules(ALLOW_LABEL),
            egress: rules(EGRESS_LABEL),
            pending: false,
        };
        let mut mistakes = Vec::from_iter(check(&policy));
        // The daemon would refuse the whole policy, and a running container would then stay unrestricted.
        let is_long = |name: &mut String| name.len() > MAX_NAME_LEN;
        let services = policy.services.extract_if(.., is_long).count();
        if policy.project.take_if(is_long).is_some() || services > 0 {
            mistakes.push(format!(
                "no policy rule matches its project or service name, which exceeds the limit of {MAX_NAME_LEN} bytes. Shorten the name"
            ));
        }
        for (label, list) in [(ALLOW_LABEL, &mut policy.allow), (EGRESS_LABEL, &mut policy.egress)]
        {
            let misspelt =
                labels.keys().find(|key| *key != label && intended_label(key) == Some(label));
            let (key, mistake, remedy) = if let Some(key) = misspelt {
                (key.as_str(), "misspelt", format!("Rename it to {label}"))
            } else if misplaced.contains(label) {
                (
                    label,
                    "misplaced",
                    "Move it from `deploy.labels` to the service's `labels:`".into(),
                )
            } else if list.is_none() && labels.contains_key(label) {
                (label, "oversized", format!("Shorten it to {MAX_RULES_LEN} bytes"))
            } else {
                continue;
            };
            *list = Some(format!("({mistake}-label)"));
            let direction = if label == ALLOW_LABEL { "inbound" } else { "outbound" };
            mistakes.push(format!(
                "the label {key} is {mistake}, so {direction} connections are denied. {remedy}"
            ));
        }
        Self { policy, mistakes }
    }
}

/// Adds netnode's labels of a hook's service, which Compose doesn't copy to the hook. `project` has the containers of its
/// project, newest first. Also returns the ID of the service's container.
pub(crate) fn inherit<'a>(
    hook: &Labels,
    project: &'a [ContainerSummary],
) -> Option<(&'a str, Labels)> {
    let service = project.iter().find(|it| {
        !is_one_off(&it.labels) && compose_service(&it.labels) == compose_service(hook)
    })?;
    let mut labels = service.labels.clone();
    labels.extend(netnode_labels(hook).map(|(key, value)| (key.clone(), value.clone())));
    Some((&service.id, labels))
}

/// Whether a Docker network with this driver and these labels is a bridge of the Compose project `project`.
pub(crate) fn is_project_bridge(
    driver: &str,
    labels: &BTreeMap<String, String>,
    project: Option<&str>,
) -> bool {
    driver == "bridge" && labels.get(COMPOSE_PROJECT).is_some_and(|it| Some(&**it) == project)
}

/// Reports the policy labels of a network, which have no effect there.
pub fn ignored_network_labels<'a>(
    network: &'a str,
    labels: &'a BTreeMap<String, String>,
) -> impl Iterator<Item = String> + 'a {
    labels.keys().filter_map(move |key| {
        let remedy = if key.eq_ignore_ascii_case("netnode.isolate") {
            "Move it to `driver_opts: { isolate: \"true\" }`, or run `netdbctl policy isolate`"
        } else {
            intended_label(key)?;
            "Move it to the services, or use a `netdbctl policy` command with the subject `any`"
        };
        Some(format!("the label {key} of network {network} has no effect. {remedy}. Then recreate the network without the label"))
    })
}

/// Describes the container settings that let it bypass policy rules: privileged mode, and mounts that expose Docker's
/// socket. Its other networks are not considered here. `is_read_only_api` recognises netnode's own socket.
pub(crate) fn bypasses(
    container: &Container,
    is_read_only_api: impl Fn(&str) -> bool,
) -> Vec<String> {
    let privileged = container
        .host_config
        .privileged
        .then(|| "it is privileged. Remove that setting".to_owned());
    let sockets = container.mounts.iter().map(|mount| &mount.source).filter(|path| {
        (path.ends_with("/docker.sock") && !is_read_only_api(path))
            || ["", "/run", "/var/run"].contains(&path.trim_end_matches('/'))
    });
    let sockets = sockets.filter(|path| !path.is_empty()).map(|path| {
        format!("it controls Docker through the mount of {path}. Remove the mount, or use a socket proxy")
    });
    privileged.into_iter().chain(sockets).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::labels::names::KNOWN_LABELS;

    #[test]
    fn misspelt_policy_label_keys_are_recognised_but_unrelated_keys_are_not() {
        for key in ["netnode.alow", "NetNode_allow", "netnode.allow.2", "netnode.ingress"] {
            assert_eq!(intended_label(key), Some(ALLOW_LABEL), "{key}");
        }
        assert_eq!(intended_label("netnod.egres"), Some(EGRESS_LABEL));
        let keys = KNOWN_LABELS.into_iter().chain(["network.allow", "netnode.alias", ""]);
        assert!(keys.filter_map(intended_label).eq([ALLOW_LABEL, EGRESS_LABEL]));
    }

    #[test]
    fn a_project_name_beyond_the_limit_is_reported_and_keeps_the_rules() {
        for len in [MAX_NAME_LEN, MAX_NAME_LEN + 1] {
            let one_off = ("com.docker.compose.oneoff".into(), "False".into());
            let labels = [
                (COMPOSE_PROJECT.into(), "a".repeat(len)),
                one_off,
                (ALLOW_LABEL.into(), "web".into()),
            ];
            let LabelPolicy { policy, mistakes } =
                LabelPolicy::new(&labels.into(), &BTreeSet::new(), |_| None);
            assert_eq!([policy.project.is_some(), mistakes.is_empty()], [len <= MAX_NAME_LEN; 2]);
            assert!(policy.has_rules());
        }
    }

    #[test]
    fn a_hook_has_the_identity_and_the_rules_of_its_service() {
        let container = |service, kind: &str, egress: Option<&str>| {
            let mut labels = serde_json::json!({
                COMPOSE_PROJECT: "shop", "com.docker.compose.service": service,
                format!("com.docker.compose.{kind}"): "False",
            });
            if let Some(rules) = egress {
                labels[EGRESS_LABEL] = rules.into();
            }
            serde_json::from_value::<ContainerSummary>(serde_json::json!({ "Labels": labels }))
                .unwrap()
        };
        let all = [
            container("app", "hook", None),
            container("app", "hook", Some("host")),
            container("db", "oneoff", Some("internet")),
            container("app", "oneoff", Some("none")),
        ];
        for (hook, egress) in all.iter().zip(["none", "host"]) {
            let (_, labels) = inherit(&hook.labels, &all).unwrap();
            let found = LabelPolicy::new(&labels, &BTreeSet::new(), |_| None).policy;
            assert_eq!(
                (found.egress.unwrap(), found.services),
                (egress.into(), vec!["shop_app".into()])
            );
        }
    }

    #[test]
    fn a_rule_list_is_accepted_only_up_to_the_size_limit() {
        for len in [0, MAX_RULES_LEN, MAX_RULES_LEN + 1] {
            let labels = [(ALLOW_LABEL.to_owned(), "a".repeat(len))].into();
            let found = LabelPolicy::new(&labels, &BTreeSet::new(), |_| None);
            assert_eq!(found.policy.allow.unwrap() == "a".repeat(len), len <= MAX_RULES_LEN);
            assert_eq!(found.mistakes.is_empty(), len <= MAX_RULES_LEN);
        }
    }
}

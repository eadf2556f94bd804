//! Derives a container's DNS names and service from its name and labels. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use netnode_api::compose::SERVICE_LABEL;
use netnode_api::{
    compose::{VOLUMES_LABEL, VOLUMES_LABEL_VALUES, allows_several_hosts},
    endpoints::{MAX_ALIASES, check_alias},
};
use netnode_lifecycle::docker::{COMPOSE_PROJECT, hash, is_valid_name};

use crate::notes::Note;

pub(crate) const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// Compose's label that is true for one-off containers (`docker compose run`), which are not service backends. Its
/// presence also shows that Compose created a container, unlike the project and service labels, which can be inherited
/// from an image that Compose built.
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
/// Compose's label on the container of a `pre_start` hook, which lacks [`COMPOSE_ONE_OFF`].
const COMPOSE_HOOK: &str = "com.docker.compose.hook";
/// The label that lists the ports that every host publishes for a container's service.
pub(crate) const PUBLISH_LABEL: &str = "netnode.publish";
/// The label that selects the hosts that publish those ports.
pub(crate) const PUBLISH_ON_LABEL: &str = "netnode.publish-on";
/// The label that makes clients use the containers on their own host.
pub(crate) const PREFER_LOCAL_LABEL: &str = "netnode.prefer-local";
/// The label with which a user declares that other hosts or projects run replicas of a Compose service.
pub(crate) const REPLICATED_LABEL: &str = "netnode.replicated";
/// The labels with a container's ingress and egress rules.
pub(crate) const ALLOW_LABEL: &str = "netnode.allow";
pub(crate) const EGRESS_LABEL: &str = "netnode.egress";
/// The label that lists the networks on which a container discovers the containers of other hosts.
pub(crate) const DISCOVER_LABEL: &str = "netnode.discover";
pub(crate) const KNOWN_LABELS: [&str; 9] = [
    ALLOW_LABEL,
    DISCOVER_LABEL,
    EGRESS_LABEL,
    PREFER_LOCAL_LABEL,
    PUBLISH_LABEL,
    PUBLISH_ON_LABEL,
    REPLICATED_LABEL,
    SERVICE_LABEL,
    VOLUMES_LABEL,
];

/// The maximum length of the value of a service's label.
pub(crate) const MAX_LABEL_VALUE: usize = 256;
/// The number of characters kept when an invalid name is replaced by a prefix and a hash.
const MAX_PREFIX_LEN: usize = 46;
/// The largest edit distance at which a key counts as a misspelt policy label.
const MAX_TYPOS: usize = 2;
/// The length of Docker's short container ID, which is also a DNS name.
pub(crate) const SHORT_ID_LEN: usize = 12;

/// Labels of a container or a service.
pub(crate) type Labels = BTreeMap<String, String>;

/// The names of a container on one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DnsNames {
    pub(crate) name: String,
    pub(crate) aliases: BTreeSet<String>,
    /// Explanations for names that could not be registered.
    pub(crate) notes: Vec<Note>,
}

/// Computes a container's endpoint name and aliases on one network.
///
/// A Compose file produces the same container names on every host. For Compose containers, the endpoint name
/// therefore includes the host name, and Docker's name becomes an alias.
pub(crate) fn dns_names(
    (name, id): (&str, &str),
    labels: &Labels,
    aliases: &[String],
    host: &str,
) -> DnsNames {
    let own = name.trim_start_matches('/');
    let of_service = compose_label(labels, COMPOSE_SERVICE).filter(|_| !is_one_off(labels));
    let full = if compose_label(labels, COMPOSE_PROJECT).is_some() {
        format!("{own}.{host}")
    } else {
        own.to_owned()
    };
    let name = to_valid_name(&full);
    // List the container's name, Compose service name and short ID first, so that they survive if the aliases exceed
    // the limit.
    let all = [own].into_iter().chain(of_service.map(String::as_str)).chain(id.get(..SHORT_ID_LEN));
    let all = all.chain([full.as_str()].into_iter().filter(|full| check_alias(full).is_ok()));
    let all = all.chain(aliases.iter().map(String::as_str)).filter(|alias| *alias != name);
    let (mut aliases, mut notes, mut surplus) = (BTreeSet::new(), Vec::new(), 0);
    for alias in all {
        if let Err(why) = check_alias(alias) {
            let note = if alias == own {
                Note::warning(format!(
                    "the container's name is not a valid DNS name, so it is registered as {name}"
                ))
            } else {
                Note::warning(format!("the alias {alias:?} is ignored: {why}"))
            };
            if !notes.contains(&note) {
                notes.push(note);
            }
        } else if aliases.len() < MAX_ALIASES {
            aliases.insert(alias.to_owned());
        } else {
            surplus += usize::from(!aliases.contains(alias));
        }
    }
    if surplus > 0 {
        let what = format!(
            "the container's last {surplus} aliases are ignored, because the limit is {MAX_ALIASES}"
        );
        notes.push(Note::fault(what));
    }
    DnsNames { name, aliases, notes }
}

/// Lists a container's Compose service and its `other` names, as far as they fit into a service's label.
pub(crate) fn shared_names(labels: &Labels, other: &[String]) -> String {
    let mut listed: Vec<&str> = Vec::new();
    for name in
        compose_service(labels).into_iter().chain(other).map(|it| it.trim_start_matches('/'))
    {
        if !listed.contains(&name) && listed.join(",").len() + name.len() < MAX_LABEL_VALUE {
            listed.push(name);
        }
    }
    listed.join(",")
}

/// The service that a container's labels ask for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServiceSpec {
    /// The service's cluster-wide unique name.
    pub(crate) service: String,
    /// The requested name, which may not be a valid service name.
    pub(crate) wanted: String,
    /// A DNS alias for the service that is valid only within its network. Service names are unique in the cluster, so
    /// the alias lets each Compose project have its own `web`.
    pub(crate) alias: Option<String>,
    /// If the container's project belongs to this host, the project's name in the cluster.
    pub(crate) host_project: Option<String>,
    /// The service's name without the host's name, if it has that ending.
    pub(crate) short_name: Option<String>,
    /// The unparsed value of the [`PUBLISH_LABEL`] label.
    pub(crate) publish: String,
    /// The value of the label [`PUBLISH_ON_LABEL`], unless it is empty.
    pub(crate) publish_on: Option<String>,
    /// The value of the label [`PREFER_LOCAL_LABEL`], if it has a valid one.
    pub(crate) prefer_local: Option<bool>,
    /// Whether Compose created the container. If so, it may be replacing an older container that still exists.
    pub(crate) is_from_compose: bool,
}

impl ServiceSpec {
    /// The values of the labels [`PUBLISH_LABEL`] and [`PUBLISH_ON_LABEL`].
    pub(crate) fn publish_labels(&self) -> (&str, Option<&str>) {
        (&self.publish, self.publish_on.as_deref())
    }

    /// The service's name on an additional network. Each network needs its own service, because a service has
    /// virtual addresses on only one network.
    pub(crate) fn qualified_name(&self, network: &str) -> String {
        to_valid_name(&format!("{}.{network}", self.service))
    }
}

/// Determines a container's service from its label or its Compose service. A container that has neither but
/// publishes ports gets a service named after the container. For the name in the cluster, call
/// [`HostProjects::service_spec`](super::host_projects::HostProjects::service_spec).
pub(crate) fn service_spec(name: &str, labels: &Labels) -> Option<ServiceSpec> {
    if is_one_off(labels) {
        return None;
    }
    let of_compose = compose_label(labels, COMPOSE_SERVICE);
    let publish = labels.get(PUBLISH_LABEL).cloned().unwrap_or_default();
    let own = || Some(name.trim_start_matches('/').to_owned());
    let wanted = labels.get(SERVICE_LABEL).cloned().or_else(|| qualified_service(labels));
    let wanted = wanted.or_else(|| own().filter(|_| !publish.is_empty()));
    let wanted = wanted.filter(|name| !name.is_empty())?;
    let service = to_valid_name(&wanted);
    let alias = of_compose.filter(|alias| is_valid_name(alias) && **alias != service).cloned();
    let prefer_local = labels.get(PREFER_LOCAL_LABEL).and_then(|value| parse_bool(value));
    Some(ServiceSpec {
        service,
        wanted,
        alias,
        host_project: None,
        short_name: None,
        publish,
        publish_on: labels
            .get(PUBLISH_ON_LABEL)
            .map(|it| it.trim().to_owned())
            .filter(|it| !it.is_empty()),
        prefer_local,
        is_from_compose: of_compose.is_some(),
    })
}

/// The service names by which policy rules refer to a container, even if it is not a backend.
pub(crate) fn service_identities(labels: &Labels) -> BTreeSet<String> {
    let of_compose = qualified_service(labels);
    let names = of_compose.iter().chain(labels.get(SERVICE_LABEL)).filter(|name| !name.is_empty());
    names.map(|name| to_valid_name(name)).chain(of_compose.clone()).collect()
}

/// `PROJECT_SERVICE` for a Compose container.
pub(crate) fn qualified_service(labels: &Labels) -> Option<String> {
    Some(format!("{}_{}", compose_project(labels)?, compose_service(labels)?))
}

pub(crate) fn compose_project(labels: &Labels) -> Option<&String> {
    compose_label(labels, COMPOSE_PROJECT)
}

/// Reports netnode labels that are unknown, invalid or ineffective.
pub(crate) fn label_notes(name: &str, labels: &Labels) -> Vec<Note> {
    let is_known =
        |label: &&String| KNOWN_LABELS.contains(&label.as_str()) || intended_label(label).is_some();
    let unknown = netnode_labels(labels).map(|(label, _)| label).filter(|label| !is_known(label));
    let unknown = unknown.map(|label| {
        let spelling = label.trim().to_ascii_lowercase().replace('_', "-");
        match KNOWN_LABELS.into_iter().find(|known| known.replace('_', "-") == spelling) {
            Some(known) => {
                Note::fault(format!("the label {label:?} has no effect; write it as {known}"))
            }
            None => Note::warning(format!(
                "unknown label {label}; the supported labels are {}",
                KNOWN_LABELS.join(", ")
            )),
        }
    });
    let invalid = netnode_labels(labels).filter_map(|(label, value)| {
        let expected = match label.as_str() {
            PREFER_LOCAL_LABEL | REPLICATED_LABEL if parse_bool(value).is_none() => {
                "true or false".to_owned()
            }
            VOLUMES_LABEL if !allows_several_hosts(labels) => VOLUMES_LABEL_VALUES.join(" or "),
            _ => return None,
        };
        Some(Note::warning(format!(
            "the label {label} has an invalid value and is ignored; set it to {expected}"
        )))
    });
    let publishes = labels.get(PUBLISH_LABEL).is_some_and(|ports| !ports.is_empty());
    let of_service = match service_spec(name, labels) {
        Some(ServiceSpec { service, wanted, .. }) if service != wanted => Some(Note::warning(
            format!("{wanted:?} is not a valid service name, so the service is named {service}"),
        )),
        None if publishes && !is_one_off(labels) => Some(Note::fault(format!(
            "the label {PUBLISH_LABEL} has no effect, because only services can publish ports and the label \
             {SERVICE_LABEL} is empty"
        ))),
        _ => None,
    };
    unknown.chain(invalid).chain(of_service).collect()
}

pub(crate) fn is_replicated(labels: &Labels) -> bool {
    labels.get(REPLICATED_LABEL).and_then(|it| parse_bool(it)) == Some(true)
}

fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "1" => Some(true),
        "false" | "no" | "0" => Some(false),
        _ => None,
    }
}

/// The name of a container's service in its Compose file.
pub(crate) fn compose_service(labels: &Labels) -> Option<&String> {
    compose_label(labels, COMPOSE_SERVICE)
}

/// The `netnode.*` labels in any letter case that have a non-empty value, and all policy labels.
pub(crate) fn netnode_labels(labels: &Labels) -> impl Iterator<Item = (&String, &String)> {
    labels.iter().filter(|(label, value)| {
        let prefix = label.trim_start().split_once('.').map(|(prefix, _)| prefix);
        (prefix.is_some_and(|it| it.eq_ignore_ascii_case("netnode")) && !value.is_empty())
            || intended_label(label).is_some()
    })
}

/// The policy label that `key` names, either exactly or with a typo.
pub(crate) fn intended_label(key: &str) -> Option<&'static str> {
    let key = key.trim().to_ascii_lowercase().replace("ingress", "allow");
    [ALLOW_LABEL, EGRESS_LABEL].into_iter().find(|label| {
        key.starts_with(label)
            || (key.len() <= label.len() + MAX_TYPOS
                && strsim::osa_distance(&key, label) <= MAX_TYPOS)
    })
}

/// Reads a Compose label, but only if Compose created the container.
fn compose_label<'a>(labels: &'a Labels, label: &str) -> Option<&'a String> {
    labels.get(label).filter(|_| labels.contains_key(COMPOSE_ONE_OFF) || is_hook(labels))
}

/// Whether a container belongs to a Compose service without being one of its replicas.
pub(crate) fn is_one_off(labels: &Labels) -> bool {
    is_hook(labels)
        || labels.get(COMPOSE_ONE_OFF).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

pub(crate) fn is_hook(labels: &Labels) -> bool {
    labels.contains_key(COMPOSE_HOOK)
}

/// Returns `text` if it is a valid name, or else a prefix and a hash. The result is the same on every host.
pub(crate) fn to_valid_name(text: &str) -> String {
    if is_valid_name(text) {
        return text.to_owned();
    }
    let kept = text.chars().map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' });
    let start: String = kept.skip_while(|c| *c == '-').take(MAX_PREFIX_LEN).collect();
    format!("{start}-{:016x}", hash(text)).trim_start_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "94770be761733eb0a05224cc9c85e1712ad8a9a8";
    const WEB: [(&str, &str); 3] =
        [(COMPOSE_PROJECT, "shop"), (COMPOSE_SERVICE, "web"), (COMPOSE_ONE_OFF, "False")];

    fn labels(all: &[(&str, &str)]) -> Labels {
        all.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn container_dns_names_include_its_name_its_aliases_and_its_short_id() {
        let long = ["x"; 100].join(".");
        let aliases = ["www", "no name", "94770be76173", "a..b", &long].map(str::to_owned);
        let found = dns_names(("/c1", ID), &Labels::new(), &aliases, "h1");
        assert_eq!(found.name, "c1");
        assert!(found.aliases.iter().eq(["94770be76173", "www", &long]));
        let message: Vec<_> = found.notes.iter().map(|note| &note.what).collect();
        assert!(
            message.len() == 2 && message[0].contains("no name") && message[1].contains("a..b")
        );
    }

    #[test]
    fn excess_aliases_are_reported_and_built_in_names_are_kept() {
        let aliases: Vec<_> = (0..MAX_ALIASES).map(|n| format!("a{n}")).collect();
        let found = dns_names(("/shop_web_1", ID), &labels(&WEB), &aliases, "h1");
        assert!(found.aliases.len() == MAX_ALIASES && found.aliases.contains("web"));
        assert!(found.notes[0].what.contains("last 3 aliases"), "{:?}", found.notes);
    }

    #[test]
    fn long_names_are_shortened_and_stay_unique() {
        let [one, two] = ["1", "2"].map(|end| format!("{}{end}", "x".repeat(70)));
        let names = [&one, &two, "--", "my service", "\u{e9}"].map(to_valid_name);
        assert!(names.iter().all(|name| is_valid_name(name)) && names[0] != names[1], "{names:?}");
        let found = dns_names((&one, ID), &Labels::new(), &[], "h1");
        assert!(found.name == names[0] && found.notes[0].what.ends_with(&names[0]));
        let long = labels(&[(COMPOSE_PROJECT, &one), WEB[1], WEB[2]]);
        let service = service_spec("/c1", &long).unwrap();
        assert!(is_valid_name(&service.service) && is_valid_name(&service.qualified_name("back")));
        assert!(label_notes("/c1", &long)[0].what.ends_with(&service.service));
    }

    #[test]
    fn compose_service_names_include_the_project_and_endpoint_names_include_the_host() {
        let serves_as =
            |labels: &Labels| service_spec("/c1", labels).map(|it| (it.service, it.alias));
        assert_eq!(serves_as(&labels(&WEB)), Some(("shop_web".into(), Some("web".into()))));
        let found = dns_names(("/shop_web_1", "0123456789abcdef"), &labels(&WEB), &[], "h1");
        assert_eq!(found.name, "shop_web_1.h1");
        assert!(found.aliases.iter().eq(["0123456789ab", "shop_web_1", "web"]));
        let named = labels(&[&WEB[..], &[(SERVICE_LABEL, "api")]].concat());
        assert_eq!(serves_as(&named), Some(("api".into(), Some("web".into()))));
        let beside = labels(&[&WEB[..], &[(COMPOSE_ONE_OFF, "True")]].concat());
        assert_eq!(serves_as(&beside), None);
        // An empty `netnode.service` label means that the container joins no service. Clustered applications use this
        // to discover their peers by name.
        assert_eq!(serves_as(&labels(&[&WEB[..], &[(SERVICE_LABEL, "")]].concat())), None);
        assert_eq!(serves_as(&labels(&[(PUBLISH_LABEL, "80:80")])), Some(("c1".into(), None)));
        assert_eq!(serves_as(&labels(&[])), None);
        let of_image = labels(&WEB[..2]);
        assert_eq!(serves_as(&of_image), None, "`docker run` of an image that Compose built");
        assert!(dns_names(("/a", "b"), &of_image, &[], "h1").aliases.is_empty());
        assert!(dns_names(("/a", "b"), &beside, &[], "h1").aliases.iter().eq(["a"]));
    }

    #[test]
    fn labels_without_effect_are_reported() {
        let message =
            |all: &[(&str, &str)]| label_notes("/c1", &labels(all)).pop().map(|it| it.what);
        assert_eq!(message(&[(PUBLISH_LABEL, "80"), (SERVICE_LABEL, "web"), ("other", "x")]), None);
        assert!(
            message(&[("netnode.ports", "80")]).unwrap().contains("unknown label netnode.ports")
        );
        assert!(
            message(&[(PUBLISH_LABEL, "80"), (SERVICE_LABEL, "")])
                .unwrap()
                .contains("has no effect")
        );
        assert_eq!(message(&[(PREFER_LOCAL_LABEL, "True"), (VOLUMES_LABEL, "per-host")]), None);
        assert!(message(&[(PREFER_LOCAL_LABEL, "local")]).unwrap().ends_with("true or false"));
        assert!(message(&[(VOLUMES_LABEL, "yes")]).unwrap().ends_with("per-host or shared"));
    }

    #[test]
    fn a_label_in_another_spelling_is_a_fault_and_opens_no_port() {
        for key in ["Netnode.Publish", "netnode.PUBLISH", "netnode.publish "] {
            let labels = Labels::from([(key.into(), "80:80".into())]);
            let what = format!("the label {key:?} has no effect; write it as netnode.publish");
            assert_eq!(label_notes("web", &labels), [Note::fault(what)]);
            assert!(service_spec("web", &labels).is_none());
        }
    }
}

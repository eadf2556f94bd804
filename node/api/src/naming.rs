//! Decides which containers a name on the command line refers to. All commands use these rules.

use std::net::IpAddr;

use crate::{endpoints::Endpoint, hosts::HostEndpoint, node::Who};

/// The minimum length of an ID prefix. A shorter prefix is too easily confused with a name such as `db`.
pub const MIN_ID_PREFIX: usize = 4;

/// The way in which a name refers to an endpoint, starting with the most specific.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// The endpoint's name.
    Name,
    /// The name in `docker ps`. The endpoints of Compose containers are named `CONTAINER.HOST`.
    Container,
    /// The name of the endpoint's service, with or without the Compose project.
    Service,
    /// Any other DNS name.
    Alias,
    /// One of the endpoint's addresses.
    Address,
    /// A prefix of the endpoint's ID.
    Id,
}

impl Endpoint {
    /// All DNS names of the endpoint.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        let of_backend = self.backend.iter().flat_map(|it| [&it.task, &it.service]);
        [&self.name].into_iter().chain(&self.aliases).chain(of_backend).map(String::as_str)
    }

    /// The full name of the endpoint's service, if `name` refers to that service.
    pub fn service_named(&self, name: &str) -> Option<&str> {
        let qualified = self.policy.project.as_ref().map(|project| format!("{project}_{name}"));
        let is_it = |service: &&String| {
            qualified
                .as_deref()
                .into_iter()
                .chain([name])
                .any(|it| it.eq_ignore_ascii_case(service))
        };
        let mut all = self.policy.services.iter().chain(self.backend.iter().map(|it| &it.service));
        all.find(is_it).map(String::as_str)
    }

    /// Returns how `name` refers to the endpoint, if it does.
    pub fn matches(&self, name: &str) -> Option<Match> {
        let is_dns_name = self.names().any(|own| own.eq_ignore_ascii_case(name));
        let is_address = |at: IpAddr| self.addresses().any(|own| own.addr() == at);
        if self.name == name {
            Some(Match::Name)
        } else if is_dns_name && self.name.strip_prefix(name).is_some_and(|it| it.starts_with('.'))
        {
            Some(Match::Container)
        } else if self.service_named(name).is_some() {
            Some(Match::Service)
        } else if is_dns_name {
            Some(Match::Alias)
        } else if name.parse().is_ok_and(is_address) {
            Some(Match::Address)
        } else {
            (name.len() >= MIN_ID_PREFIX && self.id.starts_with(name)).then_some(Match::Id)
        }
    }
}

/// Selects the endpoints that `name` refers to. If it matches in several ways, only the endpoints with the most
/// specific kind of match are returned.
pub fn select<'a>(all: impl IntoIterator<Item = &'a Endpoint>, name: &str) -> Vec<&'a Endpoint> {
    let all: Vec<_> = all.into_iter().filter_map(|it| Some((it.matches(name)?, it))).collect();
    let best = all.iter().map(|(how, _)| *how).min();
    all.into_iter().filter(|(how, _)| Some(*how) == best).map(|(_, it)| it).collect()
}

/// Like [`select`], for `NAME` or `NAME@HOST`.
pub fn select_on_hosts<'a>(
    all: impl IntoIterator<Item = &'a HostEndpoint>,
    text: &str,
) -> Vec<&'a Endpoint> {
    let (name, host) = text.split_once('@').map_or((text, None), |(name, host)| (name, Some(host)));
    let is_there = |it: &&HostEndpoint| {
        host.is_none_or(|host| {
            it.host.name.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(host))
        })
    };
    select(all.into_iter().filter(is_there).map(|it| &it.endpoint), name)
}

/// Translates between `@HOST`, which commands show and accept, and the stored names of a host's own endpoints. Stored
/// names are made from the host's ID, so a rule for a host doesn't match a container with the host's name.
#[derive(Clone, Debug, Default)]
pub struct HostNames(pub Vec<Who>);

impl HostNames {
    /// Returns the name that rules store for `@HOST`, if exactly one host has that name.
    pub fn stored(&self, text: &str) -> Option<String> {
        let name = text.strip_prefix('@')?;
        let is_named = |it: &&Who| it.name.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(name));
        let mut named = self.0.iter().filter(is_named);
        let host = named.next().filter(|_| named.next().is_none())?;
        Some(format!("host-{}", host.id.get(..8)?))
    }

    /// Replaces a host's stored name with `@HOST` in `NAME` or `NAME:PORTS`, unless several hosts have that name.
    pub fn show(&self, text: &str) -> String {
        let (name, ports) = text.split_at(text.find(':').unwrap_or(text.len()));
        let host =
            host_id_prefix(name).and_then(|id| self.0.iter().find(|it| it.id.starts_with(id)));
        let shown = host.and_then(|it| Some(format!("@{}", it.name.as_ref()?)));
        shown.filter(|it| self.stored(it).is_some()).map_or_else(|| text.into(), |it| it + ports)
    }

    /// The name to show for an endpoint, which is `@HOST` for a host's own endpoints.
    pub fn show_endpoint(&self, endpoint: &Endpoint) -> String {
        // The namespace is unknown if the endpoint's host is down.
        let may_be_host = matches!(&*endpoint.netns, "host" | "");
        if may_be_host { self.show(&endpoint.name) } else { endpoint.name.clone() }
    }
}

impl HostEndpoint {
    /// Whether `text` is `@HOST`, and this is one of that host's own endpoints.
    pub fn is_host(&self, text: &str) -> bool {
        let shown = || HostNames(vec![self.host.clone()]).show_endpoint(&self.endpoint);
        text.starts_with('@') && shown().eq_ignore_ascii_case(text)
    }
}

/// Returns the start of the host's ID, if `name` has the form that netnode gives to a host's own endpoints.
pub fn host_id_prefix(name: &str) -> Option<&str> {
    let (kind, id) = name.split_once('-')?;
    let is_hex = id.bytes().all(|it| it.is_ascii_hexdigit());
    (is_hex && matches!((kind, id.len()), ("host", 8) | ("node", 12))).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policies::EndpointPolicy;

    #[test]
    fn only_a_unique_host_name_is_shown_and_accepted() {
        let hosts = [("1", "NAS"), ("2", "twin"), ("3", "twin")];
        let hosts =
            hosts.map(|(digit, name)| Who { id: digit.repeat(32), name: Some(name.into()) });
        let hosts = HostNames(hosts.into());
        assert_eq!(hosts.show("host-11111111:80/udp"), "@NAS:80/udp");
        assert_eq!(hosts.show("node-111111111111"), "@NAS");
        assert_eq!(hosts.stored("@nas").unwrap(), "host-11111111");
        for text in ["nas", "@twin", "@1111", "@", "host-1", "host-22222222", "[::1]:80"] {
            assert_eq!((hosts.stored(text), hosts.show(text)), (None, text.to_owned()));
        }
    }

    #[test]
    fn a_name_that_matches_in_several_ways_selects_only_the_most_specific_matches() {
        let compose = |host: &str| HostEndpoint {
            host: Who { id: String::new(), name: Some(host.into()) },
            endpoint: Endpoint {
                name: format!("shop-web-1.{host}"),
                aliases: ["shop-web-1", "web", "www"].map(String::from).into(),
                policy: EndpointPolicy {
                    project: Some("shop".into()),
                    services: vec!["shop_web".into()],
                    ..EndpointPolicy::default()
                },
                ..Endpoint::default()
            },
        };
        let mut plain = compose("c");
        plain.endpoint = Endpoint {
            id: "abcdef".into(),
            name: "www".into(),
            addresses: vec!["10.0.0.2/24".into()],
            ..Endpoint::default()
        };
        let all = [compose("a"), compose("b"), plain];
        let found =
            |text| -> Vec<_> { select_on_hosts(&all, text).iter().map(|it| &*it.name).collect() };
        for text in ["shop-web-1", "web", "Shop_Web"] {
            assert_eq!(found(text), ["shop-web-1.a", "shop-web-1.b"], "{text}");
        }
        for text in ["shop-web-1.b", "shop-web-1@b", "web@B", "www@b"] {
            assert_eq!(found(text), ["shop-web-1.b"], "{text}");
        }
        for text in ["www", "abcd", "10.0.0.2"] {
            assert_eq!(found(text), ["www"], "{text}");
        }
        for text in ["", "abc", "shop", "web@c"] {
            assert_eq!(found(text), [""; 0], "{text}");
        }
    }
}

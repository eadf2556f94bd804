//! Converts a runtime's port mappings into published ports.
//!
//! The runtime passes all mappings for each of a container's networks, but only one network can publish them.

use netnode_api::{
    endpoints::Endpoint,
    networks::Network,
    values::{
        Driver,
        ports::{MAX_PUBLISHED, bind_prefix},
    },
};

/// Maps a range of host ports to container ports.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mapping<'a> {
    pub(crate) address: &'a str,
    pub(crate) protocol: &'a str,
    pub(crate) host_port: u32,
    pub(crate) port: u32,
    pub(crate) count: u32,
}

/// Formats port mappings for netnode's API. CNI lists each port separately. Consecutive ports are merged into ranges
/// only if the list exceeds the daemon's limit, because netnode reserves single ports, but not ranges, by binding
/// sockets.
pub(crate) fn published(mut all: Vec<Mapping<'_>>) -> Vec<String> {
    if all.len() > MAX_PUBLISHED {
        all.sort();
        all.dedup_by(|next, run| {
            let ends = [run.host_port, run.port].map(|first| first.checked_add(run.count));
            let follows = (next.address, next.protocol) == (run.address, run.protocol)
                && ends == [Some(next.host_port), Some(next.port)];
            if follows {
                run.count = run.count.saturating_add(next.count);
            }
            follows
        });
    }
    all.iter().map(Mapping::text).collect()
}

impl Mapping<'_> {
    /// Formats the mapping, and leaves validation to the daemon.
    fn text(&self) -> String {
        let protocol = if self.protocol.is_empty() { "tcp" } else { self.protocol };
        let at = if self.address.is_empty() { String::new() } else { bind_prefix(self.address) };
        let [host_port, port] = [self.host_port, self.port].map(|first| match self.count {
            0 | 1 => first.to_string(),
            count => format!("{first}-{}", first.saturating_add(count - 1)),
        });
        format!("{at}{host_port}:{port}/{}", protocol.to_lowercase())
    }
}

/// Explains why `network` cannot publish a container's ports, if so. `siblings` are the container's other
/// endpoints.
pub(crate) fn reason_not_published(network: &Network, siblings: &[&Endpoint]) -> Option<String> {
    let name = &network.name;
    if network.internal {
        return Some(format!("network {name} is internal"));
    }
    if !network.driver().is_some_and(Driver::publishes_ports) {
        return Some(format!(
            "containers on network {name} are reached directly at their own addresses"
        ));
    }
    let leading = siblings.iter().find(|endpoint| endpoint.default_route)?;
    let other = leading.network_name.as_ref().unwrap_or(&leading.network);
    Some(format!("the ports are published through the container's network {other}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attach::samples::{endpoint, network};

    fn one(
        address: &'static str,
        host_port: u32,
        port: u32,
        protocol: &'static str,
    ) -> Mapping<'static> {
        Mapping { address, protocol, host_port, port, count: 1 }
    }

    #[test]
    fn port_mappings_are_formatted_in_publish_syntax() {
        assert_eq!(one("", 8080, 80, "").text(), "8080:80/tcp");
        assert_eq!(one("127.0.0.1", 53, 53, "UDP").text(), "127.0.0.1:53:53/udp");
        assert_eq!(one("::1", 1, 2, "tcp").text(), "[::1]:1:2/tcp");
    }

    #[test]
    fn consecutive_ports_are_merged_into_ranges_if_the_mappings_exceed_the_limit() {
        let both = |n| [one("", n, n, "udp"), one("", n, n, "tcp")];
        assert_eq!(published((1..=128).flat_map(both).collect()).len(), MAX_PUBLISHED);
        let mut all: Vec<_> = (30_000..40_000).rev().flat_map(both).collect();
        all.extend([one("", 40_000, 80, "tcp"), one("::1", 40_000, 40_000, "udp")]);
        let joined = [
            "30000-39999:30000-39999/tcp",
            "40000:80/tcp",
            "30000-39999:30000-39999/udp",
            "[::1]:40000:40000/udp",
        ];
        assert_eq!(published(all), joined);
    }

    #[test]
    fn ports_are_published_on_only_one_network_of_a_container() {
        let shop = network("shop");
        let first = endpoint("shop", "web");
        let other = Endpoint { default_route: false, ..first.clone() };
        assert_eq!(reason_not_published(&shop, &[]), None);
        assert_eq!(reason_not_published(&shop, &[&other]), None);
        assert!(reason_not_published(&shop, &[&other, &first]).unwrap().contains("network shop"));
        assert!(reason_not_published(&Network { internal: true, ..shop.clone() }, &[]).is_some());
        assert!(reason_not_published(&Network { driver: "macvlan".into(), ..shop }, &[]).is_some());
    }
}

//! Finds the engine's own DNS settings, which its API doesn't report.

use std::{fs, net::IpAddr};

use serde::{Deserialize, Serialize};

use super::activation::own_dockerd;

pub(crate) const DEFAULT_CONFIG_FILE: &str = "/etc/docker/daemon.json";
/// The first major version of Docker that queries all resolvers in the host's `resolv.conf` from the host's network
/// namespace instead of the container's.
const FIRST_VERSION_USING_HOST: u32 = 28;

/// The upstream resolvers that Docker uses for a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsSettings {
    /// The servers from the container's `dns:` key, or else from the engine's `dns` setting. Docker asks them from
    /// the container's namespace. If the list is empty, Docker uses the host's `resolv.conf`.
    pub servers: Vec<IpAddr>,
    /// Whether Docker asks all servers in the host's `resolv.conf` from the host's namespace. Older versions do
    /// that only for the addresses that a container can't reach.
    pub uses_host_namespace: bool,
    /// Whether Docker forwards no queries, because netnode alone connects the container to other networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_gateway: bool,
}

impl DnsSettings {
    /// Reads the settings of the engine that runs in this network namespace.
    pub(super) fn of_engine(version: &str) -> Self {
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        let pid = own_dockerd();
        let command = pid.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).ok());
        let root = pid.map_or_default(|pid| format!("/proc/{pid}/root"));
        let read = |path: &str| fs::read(format!("{root}{path}")).ok();
        Self {
            servers: configured_servers(&command.unwrap_or_default(), read),
            uses_host_namespace: major.is_none_or(|major| major >= FIRST_VERSION_USING_HOST),
            lacks_gateway: false,
        }
    }

    /// Applies a container's `dns:` key to the engine's settings.
    pub(crate) fn with_servers(self, servers: &[String]) -> Self {
        if servers.is_empty() {
            return self;
        }
        Self { servers: servers.iter().filter_map(|text| text.parse().ok()).collect(), ..self }
    }
}

/// The servers from dockerd's flags and its configuration file. Docker refuses to start if both name servers.
fn configured_servers(command: &str, read: impl Fn(&str) -> Option<Vec<u8>>) -> Vec<IpAddr> {
    #[derive(Default, Deserialize)]
    struct File {
        dns: Vec<String>,
    }
    let words: Vec<&str> = command.split(['\0', '=']).collect();
    let values = |flag| {
        words.array_windows().filter(move |[name, _]| *name == flag).map(|[_, value]| *value)
    };
    let file = read(values("--config-file").next().unwrap_or(DEFAULT_CONFIG_FILE));
    let file: File = file.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    let all =
        values("--dns").flat_map(|list| list.split(',')).chain(file.dns.iter().map(String::as_str));
    all.filter_map(|text| text.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockerd_dns_servers_are_read_from_its_flags_or_its_configuration_file() {
        let read = |path: &str| match path {
            DEFAULT_CONFIG_FILE => Some(br#"{"dns": ["10.0.0.1"], "live-restore": true}"#.to_vec()),
            "/snap.json" => Some(br#"{"dns": ["fd00::2"]}"#.to_vec()),
            _ => Some(b"{}".to_vec()),
        };
        let servers =
            |command: &str| format!("{:?}", configured_servers(&command.replace(' ', "\0"), read));
        assert_eq!(servers(""), "[10.0.0.1]");
        assert_eq!(servers("dockerd --config-file=/snap.json"), "[fd00::2]");
        let flags = "dockerd --config-file /empty --dns 10.0.0.3 --dns-search lan --dns=10.0.0.4";
        assert_eq!(servers(flags), "[10.0.0.3, 10.0.0.4]");
    }
}

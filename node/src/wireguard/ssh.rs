//! Finds the ports of this host's SSH server, which stay reachable through the tunnel when an upgrade closes the others.

use std::{collections::BTreeSet, fs};

use crate::settings::Endpoint;

const DEFAULT_PORT: u16 = 22;
const CONFIG: &str = "/etc/ssh/sshd_config";
/// The directory that distributions include from [`CONFIG`].
const CONFIG_DIR: &str = "/etc/ssh/sshd_config.d";

/// Reads the configuration instead of the open sockets, because the server may not have started yet.
pub(super) fn ports() -> BTreeSet<u16> {
    let included = fs::read_dir(CONFIG_DIR).into_iter().flatten().flatten().map(|it| it.path());
    let texts = included.chain([CONFIG.into()]).filter_map(|path| fs::read_to_string(path).ok());
    texts.flat_map(|text| ports_in(&text)).chain([DEFAULT_PORT]).collect()
}

fn ports_in(config: &str) -> Vec<u16> {
    let port = |line: &str| {
        let mut words = line.split([' ', '\t', '=', '"']).filter(|word| !word.is_empty());
        match (words.next()?.to_ascii_lowercase().as_str(), words.next()?) {
            ("port", value) => value.parse().ok(),
            ("listenaddress", value) => Endpoint::split(value)?.1,
            _ => None,
        }
    };
    config.lines().filter_map(port).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn ssh_ports_are_read_from_port_and_listen_address_lines() {
        let config = "#Port 1\n Port 2222 # ours\nport=23\nListenAddress [::]:24\nListenAddress ::\nGatewayPorts 5";
        assert_eq!(super::ports_in(config), [2222, 23, 24]);
    }
}

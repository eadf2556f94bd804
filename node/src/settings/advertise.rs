//! Parses and validates `advertise_additional`, the additional addresses of this host.

use std::net::{IpAddr, SocketAddr};

use netdb::MAX_FURTHER;

use super::text::SettingValue;

/// Additional addresses that this host advertises. The default is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Further(pub(crate) Vec<IpAddr>);

impl Further {
    /// Returns an error message if the `listen` address doesn't cover all the addresses.
    pub(super) fn listen_error(&self, listen: SocketAddr) -> Option<String> {
        let is_covered = |ip: &IpAddr| {
            ip == &listen.ip() || listen.ip().is_unspecified() && (listen.is_ipv6() || ip.is_ipv4())
        };
        let uncovered = self.0.iter().find(|ip| !is_covered(ip))?;
        let all = if uncovered.is_ipv4() { "0.0.0.0" } else { "[::]" };
        let port = listen.port();
        Some(format!("netnode does not listen on {uncovered}; set listen = \"{all}:{port}\""))
    }
}

impl SettingValue for Further {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        let words = text.split([',', ' ']).filter(|word| !word.is_empty());
        let addresses: Option<Vec<IpAddr>> = words.map(|word| word.parse().ok()).collect();
        let fits = |ip: &IpAddr| !ip.is_unspecified() && !ip.is_multicast();
        let addresses = addresses.filter(|all| all.len() <= MAX_FURTHER && all.iter().all(fits));
        addresses.map(Self).ok_or_else(|| {
            format!("expected up to {MAX_FURTHER} comma-separated IP addresses of this host, for example 10.0.0.5,fd00::5")
        })
    }

    fn show(&self) -> Option<String> {
        let all: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        (!all.is_empty()).then(|| all.join(","))
    }
}

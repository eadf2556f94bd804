//! Parses and formats the DNS settings.

use std::net::SocketAddr;

use super::text::{SettingValue, address};

/// The standard DNS port (RFC 1035, 4.2).
const PORT: u16 = 53;
/// The maximum length of the DNS domain, which leaves room for a container name in front of it (RFC 1035, 2.3.4: 255
/// bytes in all).
const MAX_DOMAIN_LEN: usize = 120;
/// Maximum length of a DNS label in bytes (RFC 1035, 2.3.4).
const MAX_LABEL: usize = 63;

/// The address of the DNS server inside each sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsAddress(pub(crate) SocketAddr);

/// The DNS domain of container and service names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Domain(pub(crate) String);

/// Upstream resolvers; empty by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resolvers(pub(crate) Vec<SocketAddr>);

/// An address, or `off`.
impl SettingValue for Option<DnsAddress> {
    fn read(text: &str) -> Result<Self, String> {
        if matches!(text, "off" | "false") {
            return Ok(None);
        }
        let fits = |at: &SocketAddr| !at.ip().is_unspecified() && !at.ip().is_multicast();
        let address = address(text, PORT).filter(|at| fits(at) && at.port() != 0);
        address.map(|address| Some(DnsAddress(address))).ok_or_else(|| {
            "expected `off` or a unicast IP address, for example 127.0.0.11 or 127.0.0.11:53"
                .to_owned()
        })
    }
    fn show(&self) -> Option<String> {
        Some(self.map_or_else(|| "off".to_owned(), |DnsAddress(address)| address.to_string()))
    }
}

impl SettingValue for Domain {
    fn read(text: &str) -> Result<Self, String> {
        let is_label = |label: &str| {
            let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
            (1..=MAX_LABEL).contains(&label.len()) && label.bytes().all(allowed)
        };
        if text.len() > MAX_DOMAIN_LEN || !text.split('.').all(is_label) {
            return Err(format!(
                "expected a domain name of at most {MAX_DOMAIN_LEN} bytes, and {MAX_LABEL} between dots, for example netnode.internal"
            ));
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
    fn show(&self) -> Option<String> {
        Some(self.0.clone())
    }
}

/// A possibly empty list of addresses, separated by commas or spaces.
impl SettingValue for Resolvers {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        let words = text.split([',', ' ']).filter(|word| !word.is_empty());
        let addresses: Option<Vec<_>> = words.map(|word| address(word, PORT)).collect();
        addresses.filter(|all| all.len() <= netnode_dns::limits::MAX_UPSTREAMS).map(Self).ok_or_else(
            || {
                format!(
                    "expected up to {} comma-separated IP addresses, for example 192.0.2.1,[2001:db8::1]:53",
                    netnode_dns::limits::MAX_UPSTREAMS
                )
            },
        )
    }
    fn show(&self) -> Option<String> {
        let all: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        (!all.is_empty()).then(|| all.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_addresses_default_to_port_53() {
        let read = |text| <Option<DnsAddress>>::read(text).map(|address| address.show());
        assert_eq!(read("127.0.0.53"), Ok(Some("127.0.0.53:53".into())));
        assert_eq!(read("127.0.0.11:5353"), Ok(Some("127.0.0.11:5353".into())));
        assert_eq!(read("off"), Ok(Some("off".into())));
        assert_eq!(read("false"), Ok(Some("off".into())));
        for bad in ["", "0.0.0.0", "on", "127.0.0.11:0", "ff02::1"] {
            assert!(read(bad).is_err(), "{bad}");
        }
        let resolvers = Resolvers::read("192.0.2.1, [2001:db8::1]:5353").unwrap();
        assert_eq!(resolvers.show().as_deref(), Some("192.0.2.1:53,[2001:db8::1]:5353"));
        assert_eq!(Resolvers::read("").map(|none| none.show()), Ok(None));
        assert!(Resolvers::read("resolver.example").is_err());
    }

    #[test]
    fn domain_is_validated_and_lowercased() {
        assert_eq!(Domain::read("Cluster.Example"), Ok(Domain("cluster.example".into())));
        let long = "a".repeat(MAX_LABEL + 1);
        for bad in ["", ".", "a..b", "a.", "a b", long.as_str()] {
            assert!(Domain::read(bad).is_err(), "{bad}");
        }
    }
}

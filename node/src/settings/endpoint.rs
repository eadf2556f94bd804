//! Parses `wireguard_endpoint`, the name or address at which peers reach this host's WireGuard port.

use netnode_plan::wireguard::{Announcement, MAX_NAME};

use super::text::SettingValue;

/// A host name or address, with or without a port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint(pub(crate) String);

impl Endpoint {
    /// Splits the text into a host and an optional port. Returns `None` if it is invalid.
    pub(crate) fn split(text: &str) -> Option<(&str, Option<u16>)> {
        let (host, port) = match text.rsplit_once(':') {
            // The last group of a bare IPv6 address is not a port.
            Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
                (host, Some(port.parse().ok().filter(|port| *port != 0)?))
            }
            _ => (text, None),
        };
        let host = host.trim_matches(['[', ']']);
        (Announcement::is_name(text) && !host.is_empty()).then_some((host, port))
    }
}

impl SettingValue for Option<Endpoint> {
    fn read(text: &str) -> Result<Self, String> {
        match Endpoint::split(text) {
            Some(_) => Ok(Some(Endpoint(text.to_owned()))),
            None if text.is_empty() => Ok(None),
            None if text.len() > MAX_NAME => Err(format!("must have at most {MAX_NAME} characters")),
            None => Err(
                "expected a host name or IP address with an optional port, for example home.example.org:7941"
                    .to_owned(),
            ),
        }
    }

    fn show(&self) -> Option<String> {
        self.as_ref().map(|Endpoint(text)| text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wireguard_endpoint_accepts_a_name_or_ip_address_with_an_optional_port() {
        for (text, host, port) in [
            ("home.example.org", "home.example.org", None),
            ("192.0.2.1:9", "192.0.2.1", Some(9)),
            ("2001:db8::1", "2001:db8::1", None),
            ("[2001:db8::1]", "2001:db8::1", None),
            ("[2001:db8::1]:9", "2001:db8::1", Some(9)),
        ] {
            assert_eq!(Endpoint::split(text), Some((host, port)));
        }
        for wrong in ["", ":9", "a:0", "a:70000", "a b", "udp://a"] {
            assert_eq!(Endpoint::split(wrong), None, "{wrong}");
        }
    }
}

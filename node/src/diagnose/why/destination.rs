//! Parses the destination argument of `netdbctl why`: `TO[:PORT[/udp]]`.

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use netnode_plan::records::Protocol;

/// Maximum length of a DNS label in bytes (RFC 1035, section 2.3.4).
const MAX_LABEL: usize = 63;

/// The parsed destination argument, before name resolution.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Destination {
    /// A name or an address; empty if only a port was given.
    pub(super) host: String,
    pub(super) port: Option<u16>,
    pub(super) protocol: Protocol,
}

impl Destination {
    pub(super) fn address(&self) -> Option<IpAddr> {
        self.host.parse().ok().map(|address: IpAddr| address.to_canonical())
    }

    /// Formats `address` with the destination's port, if any.
    pub(super) fn describe(&self, address: IpAddr) -> String {
        self.port.map_or(address.to_string(), |port| SocketAddr::new(address, port).to_string())
    }
}

impl FromStr for Destination {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = |why: &str| {
            format!("invalid destination {text:?}: {why}; use NAME, NAME:PORT or NAME:PORT/udp")
        };
        let (rest, protocol) = match text.split_once('/') {
            None => (text, Protocol::Tcp),
            Some((rest, "tcp")) => (rest, Protocol::Tcp),
            Some((rest, "udp")) => (rest, Protocol::Udp),
            Some(_) => return Err(invalid("the protocol must be tcp or udp")),
        };
        let is_address = |text: &str| strip_brackets(text).parse::<IpAddr>().is_ok();
        let (host, port) = match rest.rsplit_once(':') {
            _ if is_address(rest) => (rest, None),
            Some((host, port)) => (host, Some(port)),
            None if rest.bytes().all(|byte| byte.is_ascii_digit())
                && (1..=5).contains(&rest.len()) =>
            {
                ("", Some(rest))
            }
            None => (rest, None),
        };
        let number = |port: &str| port.parse().ok().filter(|port| *port > 0);
        let port = port.map(|port| {
            number(port).ok_or_else(|| invalid("the port must be a number from 1 to 65535"))
        });
        let is_name =
            host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
        if !is_name && !is_address(host) {
            return Err(invalid("a name can contain only letters, digits, '.', '_' and '-'"));
        }
        let mut labels = host.strip_suffix('.').unwrap_or(host).split('.');
        if (port.is_none() || !host.is_empty())
            && labels.any(|it| it.is_empty() || it.len() > MAX_LABEL)
        {
            return Err(invalid("each part of a name must be 1 to 63 characters long"));
        }
        Ok(Self {
            host: strip_brackets(host).to_ascii_lowercase(),
            port: port.transpose()?,
            protocol,
        })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.port, self.host.contains(':')) {
            (None, _) => f.write_str(&self.host),
            (Some(port), true) => write!(f, "[{}]:{port}/{}", self.host, self.protocol),
            (Some(port), false) => write!(f, "{}:{port}/{}", self.host, self.protocol),
        }
    }
}

fn strip_brackets(text: &str) -> &str {
    text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_is_a_name_or_address_with_an_optional_port() {
        for (text, read) in [
            ("DB", "db"),
            ("db:5432", "db:5432/tcp"),
            ("dns:53/udp", "dns:53/udp"),
            ("8080", ":8080/tcp"),
            ("fd00::5", "fd00::5"),
            ("[fd00::5]:80", "[fd00::5]:80/tcp"),
        ] {
            let parsed: Destination = text.parse().unwrap();
            assert_eq!((parsed.to_string(), read.parse()), (read.to_owned(), Ok(parsed)));
        }
        for text in
            ["", "db:", "db..x:80", "db:0", "db:65536", "http://db", "db:80/sctp", "a b", "[db]:80"]
        {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }
}

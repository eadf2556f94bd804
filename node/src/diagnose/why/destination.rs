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

/// The ports of the URL schemes that are common in the settings of containers.
const SCHEMES: [(&str, u16); 14] = [
    ("http", 80),
    ("ws", 80),
    ("https", 443),
    ("wss", 443),
    ("postgres", 5432),
    ("postgresql", 5432),
    ("mysql", 3306),
    ("redis", 6379),
    ("mongodb", 27017),
    ("amqp", 5672),
    ("mqtt", 1883),
    ("smtp", 25),
    ("ssh", 22),
    ("ldap", 389),
];

/// Reduces a URL to `HOST:PORT`, so that no message repeats its password. Other text is kept.
pub(super) fn without_url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let host = authority.rsplit('@').next().unwrap_or_default();
    let has_port = host.rsplit(']').next().is_some_and(|it| it.contains(':'));
    match SCHEMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(scheme)) {
        Some((_, port)) if !has_port => format!("{host}:{port}"),
        _ if scheme.eq_ignore_ascii_case("udp") => format!("{host}/udp"),
        _ => host.to_owned(),
    }
}

fn strip_brackets(text: &str) -> &str {
    text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_given_as_the_destination_is_reduced_to_its_host_and_port() {
        for (url, expected) in [
            ("http://api/health?a=b:1", "api:80"),
            ("postgres://user:p@ss@db/shop", "db:5432"),
            ("HTTPS://[fd00::5]", "[fd00::5]:443"),
            ("grpc://[fd00::5]:9000#top", "[fd00::5]:9000"),
            ("db@a:53/udp", "db@a:53/udp"),
        ] {
            assert_eq!(without_url(url), expected);
        }
    }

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

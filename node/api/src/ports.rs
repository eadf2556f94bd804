//! Parses and formats published ports in Docker's syntax.

use std::{fmt, net::IpAddr, str::FromStr};

use netnode_values::{
    Protocol, PublishMode,
    ports::{self, ParseRangeError, PortRange},
};

use crate::services::{PublishedPort, TargetPort};

impl PublishedPort {
    /// The short syntax. PUBLISHED and TARGET are ports, or `FIRST-LAST` ranges of equal length.
    pub const FORM: &str = "[BIND:]PUBLISHED:TARGET[/PROTOCOL]";

    /// The maximum size of a port range. Fits the whole dynamic port range, which TURN servers use by
    /// default.
    pub const MAX_COUNT: u16 = ports::MAX_RANGE;

    /// The transport protocol, unless it is unknown to this release.
    pub fn protocol(&self) -> Option<Protocol> {
        self.protocol.parse().ok()
    }

    /// The publish mode, unless it is unknown to this release.
    pub fn mode(&self) -> Option<PublishMode> {
        self.mode.parse().ok()
    }

    /// The host address that the port is published on, if a valid address is set.
    pub fn bind(&self) -> Option<IpAddr> {
        self.bind.as_ref()?.parse().ok()
    }

    /// Whether two mappings conflict by sharing a protocol, port number and address. A range in the routing
    /// mesh occupies its ports on all addresses.
    pub fn overlaps(&self, other: &Self) -> bool {
        let shared = self.numbers(self.published).overlaps(other.numbers(other.published));
        let in_mesh = [self.mode(), other.mode()] == [Some(PublishMode::Ingress); 2];
        let everywhere = in_mesh && (self.count.max(other.count) > Some(1));
        let binds = self.bind().zip(other.bind());
        let same_address = binds.is_none_or(|(one, other)| ports::binds_overlap(one, other));
        self.protocol == other.protocol && shared && (everywhere || same_address)
    }

    /// The range of `count` ports that starts at `first`.
    fn numbers(&self, first: u16) -> PortRange {
        PortRange { first, count: self.count.unwrap_or(1) }
    }
}

/// Formats a port in Docker's short syntax (`8080:80/tcp`), or in its long syntax for `host` mode. `FromStr` accepts
/// both.
impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { protocol, mode, bind, .. } = self;
        let (published, target) = (self.numbers(self.published), self.numbers(self.target));
        if self.mode() != Some(PublishMode::Ingress) {
            write!(f, "mode={mode},published={published},target={target},protocol={protocol}")?;
            return bind.iter().try_for_each(|bind| write!(f, ",bind={bind}"));
        }
        let bind = bind.as_ref().map_or_default(ports::bind_prefix);
        write!(f, "{bind}{published}:{target}/{protocol}")
    }
}

/// Docker's short form, or its long one: `mode=host,published=8080,target=80,protocol=udp`.
impl FromStr for PublishedPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('=') { long(text) } else { short(text) }
    }
}

/// Parses `PORT[/PROTOCOL]`. The default protocol is TCP.
impl FromStr for TargetPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (target, protocol) = ports::split_protocol(text);
        let (target, 1) = range(target)? else {
            return Err("to unpublish a port range, specify only its first port".to_owned());
        };
        Ok(Self { protocol: protocol.to_owned(), target })
    }
}

fn short(text: &str) -> Result<PublishedPort, String> {
    let (ports, protocol) = ports::split_protocol(text);
    let (bind, published, target) =
        ports::split_mapping(ports).ok_or_else(|| format!("expected {}", PublishedPort::FORM))?;
    let bind = bind.map(unbracketed).transpose()?;
    let (published, target, count) = ranges(published, target)?;
    let (protocol, mode) = (protocol.to_owned(), PublishMode::Ingress.to_string());
    Ok(PublishedPort { protocol, published, target, mode, bind, count })
}

/// Removes the brackets that an IPv6 address needs because it contains colons.
fn unbracketed(text: &str) -> Result<String, String> {
    let inside = text.strip_prefix('[').and_then(|text| text.strip_suffix(']'));
    match inside {
        Some(inside) => Ok(inside.to_owned()),
        None if text.contains(':') => Err(format!("IPv6 address {text:?} must be in brackets")),
        None => Ok(text.to_owned()),
    }
}

fn long(text: &str) -> Result<PublishedPort, String> {
    let (mut published, mut target, mut bind) = (None, None, None);
    let (mut protocol, mut mode) = ("tcp".to_owned(), PublishMode::Ingress.to_string());
    for part in text.split(',') {
        let (name, value) =
            part.split_once('=').ok_or_else(|| format!("expected NAME=VALUE, found {part:?}"))?;
        match name {
            "published" => published = Some(value),
            "target" => target = Some(value),
            "protocol" => value.clone_into(&mut protocol),
            "mode" => value.clone_into(&mut mode),
            "bind" => bind = Some(value.to_owned()),
            _ => {
                return Err(format!(
                    "unknown option {name:?}; expected published, target, protocol, mode or bind"
                ));
            }
        }
    }
    let published =
        published.ok_or("published=PORT is missing; ports are not assigned automatically")?;
    let target = target.ok_or("target=PORT is missing")?;
    let (published, target, count) = ranges(published, target)?;
    Ok(PublishedPort { protocol, published, target, mode, bind, count })
}

/// Returns the first published port, the first target port and, for ranges, the number of ports.
fn ranges(published: &str, target: &str) -> Result<(u16, u16, Option<u16>), String> {
    let ((first, count), (first_target, targets)) = (range(published)?, range(target)?);
    if count != targets {
        return Err(format!("{published} and {target} must contain the same number of ports"));
    }
    if count > PublishedPort::MAX_COUNT {
        let most = PublishedPort::MAX_COUNT;
        return Err(format!("range {published} contains {count} ports; the maximum is {most}"));
    }
    Ok((first, first_target, (count > 1).then_some(count)))
}

/// Parses `PORT` or `FIRST-LAST` into the first port and the number of ports.
fn range(text: &str) -> Result<(u16, u16), String> {
    let PortRange { first, count } = text.parse().map_err(|error| match error {
        ParseRangeError::Port(port) => format!("{port:?} is not a port number from 1 to 65535"),
        ParseRangeError::Backwards(_) => format!("port range {text} ends before it begins"),
    })?;
    Ok((first, count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_port_is_parsed_in_docker_syntax() {
        let said = |text: &str| {
            let PublishedPort { protocol, published, target, mode, bind, .. } =
                text.parse().unwrap();
            let bind = bind.unwrap_or_default();
            format!("{bind} {published} {target} {protocol} {mode}")
        };
        assert_eq!(said("8080:80"), " 8080 80 tcp ingress");
        assert_eq!(said("192.0.2.1:53:53/udp"), "192.0.2.1 53 53 udp ingress");
        assert_eq!(said("[::1]:8080:80"), "::1 8080 80 tcp ingress");
        assert_eq!(said("mode=host,published=8080,target=80"), " 8080 80 tcp host");
        assert_eq!(said("target=53,published=53,protocol=udp,bind=::1"), "::1 53 53 udp ingress");
    }

    #[test]
    fn a_port_with_values_from_a_newer_host_is_decoded_and_displayed() {
        let json = r#"{"protocol":"dccp","published":1,"target":2,"mode":"anycast"}"#;
        let port: PublishedPort = serde_json::from_str(json).unwrap();
        assert_eq!((port.protocol(), port.mode()), (None, None));
        assert_eq!(port.to_string(), "mode=anycast,published=1,target=2,protocol=dccp");
    }

    #[test]
    fn invalid_port_syntax_has_a_specific_error() {
        let told = |text: &str| text.parse::<PublishedPort>().unwrap_err();
        assert_eq!(told("80"), "expected [BIND:]PUBLISHED:TARGET[/PROTOCOL]");
        assert_eq!(told("0:80"), "\"0\" is not a port number from 1 to 65535");
        assert!(told("::1:8080:80").contains("in brackets"));
        assert!(told("target=80").contains("published=PORT is missing"));
        assert!(told("published=80").contains("target=PORT is missing"));
        assert!(told("published=80,target=80,host").contains("expected NAME=VALUE"));
        assert!(told("published=80,target=80,to=80").contains("unknown option"));
        assert_eq!("80/udp".parse::<TargetPort>().unwrap().protocol, "udp");
        assert!("http".parse::<TargetPort>().is_err());
    }

    #[test]
    fn port_ranges_round_trip_and_invalid_ranges_are_rejected() {
        for (text, count) in [
            ("8080:80/tcp", None),
            ("30000-39999:30000-39999/udp", Some(10_000)),
            ("[::1]:8000-8009:9000-9009/tcp", Some(10)),
            (
                "mode=host,published=49152-65535,target=49152-65535,protocol=udp,bind=::1",
                Some(16_384),
            ),
        ] {
            let port: PublishedPort = text.parse().unwrap();
            assert_eq!((port.to_string().as_str(), port.count), (text, count));
            assert_eq!(serde_json::to_string(&port).unwrap().contains("count"), count.is_some());
        }
        assert_eq!("80-80:81-81".parse::<PublishedPort>(), "80:81".parse());
        let told = |text: &str| text.parse::<PublishedPort>().unwrap_err();
        assert_eq!(told("80-89:80"), "80-89 and 80 must contain the same number of ports");
        assert_eq!(told("89-80:89-80"), "port range 89-80 ends before it begins");
        assert_eq!(
            told("1-16385:1-16385"),
            "range 1-16385 contains 16385 ports; the maximum is 16384"
        );
        assert!(told("80-:80-").contains("not a port") && told("1-2-3:1-3").contains("not a port"));
        assert!("80-89/udp".parse::<TargetPort>().unwrap_err().contains("its first port"));
    }

    #[test]
    fn port_overlap_depends_on_range_protocol_and_bind_address() {
        let overlap = |one: &str, other: &str| {
            let [one, other] = [one, other].map(|text| text.parse::<PublishedPort>().unwrap());
            assert_eq!(one.overlaps(&other), other.overlaps(&one));
            one.overlaps(&other)
        };
        assert!(overlap("80:1", "80:2") && overlap("80-89:80-89", "89-90:89-90"));
        assert!(!overlap("80-89:80-89", "90:90") && !overlap("80-89:80-89", "85:85/udp"));
        assert!(overlap("0.0.0.0:80:1", "192.0.2.1:80:1") && !overlap("[::]:80:1", "0.0.0.0:80:1"));
        assert!(overlap("192.0.2.1:80-89:80-89", "192.0.2.2:85:1"));
    }
}

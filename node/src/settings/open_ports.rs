//! Parses `wireguard_open_ports`, the ports of this host that other hosts may reach through WireGuard.

use std::{collections::BTreeSet, num::NonZeroU16};

use netnode_plan::records::Protocol;

use super::text::SettingValue;

/// Maximum number of ports. Each is one rule that packets from the tunnel may have to pass.
const MAX_PORTS: usize = 64;
const NONE: &str = "none";

/// A set of ports with their protocols.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpenPorts(pub(crate) BTreeSet<(Protocol, u16)>);

impl OpenPorts {
    /// The ports in the form `22/tcp`.
    pub(crate) fn words(&self) -> Vec<String> {
        self.0.iter().map(|(protocol, port)| format!("{port}/{protocol}")).collect()
    }
}

impl SettingValue for Option<OpenPorts> {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        if text.is_empty() {
            return Ok(None);
        }
        let read = |word: &str| {
            let (port, protocol) = word.split_once('/').unwrap_or((word, "tcp"));
            Some((protocol.parse().ok()?, port.parse::<NonZeroU16>().ok()?.get()))
        };
        let text = text.to_ascii_lowercase();
        let words = text.split([',', ' ']).filter(|word| !word.is_empty() && *word != NONE);
        let ports = words.map(|word| {
            read(word).ok_or_else(|| {
                format!("`{word}` is not a port; expected a list such as 22,53/udp, or `none`")
            })
        });
        let ports: BTreeSet<_> = ports.collect::<Result<_, _>>()?;
        if ports.len() > MAX_PORTS {
            return Err(format!("must have at most {MAX_PORTS} ports"));
        }
        Ok(Some(OpenPorts(ports)))
    }

    fn show(&self) -> Option<String> {
        self.as_ref().map(|it| if it.0.is_empty() { NONE.to_owned() } else { it.words().join(",") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_ports_are_tcp_by_default_and_anything_else_is_named_in_the_error() {
        let read = |text: &str| <Option<OpenPorts>>::read(text).map(|it| it.show().unwrap());
        assert_eq!(read("53/UDP, 22 ,22/tcp").unwrap(), "22/tcp,53/udp");
        assert_eq!(read("none").unwrap(), NONE);
        assert_eq!(<Option<OpenPorts>>::read(""), Ok(None));
        for wrong in ["ssh", "0", "70000", "22/icmp", "80-90", "*"] {
            assert!(read(wrong).unwrap_err().contains(wrong));
        }
        let many: Vec<_> = (1..=65).map(|port| port.to_string()).collect();
        assert!(read(&many.join(",")).unwrap_err().contains("at most 64"));
    }
}

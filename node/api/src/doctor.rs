//! The diagnosis of a host: findings, their causes, and commands that help.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The command that runs all safe commands.
pub const FIX: &str = "netdbctl doctor --fix";
/// A safe command with more bytes is shown as [`FIX`].
const LONGEST_COMMAND: usize = 160;

/// The result of an examination.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Diagnosis {
    /// Findings, the most likely cause first.
    pub findings: Vec<Finding>,
    /// Other members that are up.
    pub members: usize,
    /// Other members that can't be reached at all.
    #[serde(default)]
    pub down: usize,
    /// Other hosts whose tunnels were tested, those of plain and of encrypted overlays apart.
    pub paths: usize,
}

/// Warnings that a plugin has about its own configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PluginWarnings {
    /// The configuration that they are about.
    pub source: String,
    /// All warnings of that source. An empty list withdraws the earlier ones.
    pub messages: Vec<String>,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// Its cause.
    pub cause: Cause,
    /// Whether something does not work because of it, or else may not.
    pub is_fault: bool,
    /// The finding in words.
    pub what: String,
    /// A command that helps. `LINK` in it stands for the link of a host that has not told it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// Where to run it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
    /// Whether `netdbctl doctor --fix` runs it.
    #[serde(default)]
    pub is_safe: bool,
}

/// The hosts that a command is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "CommandPlace")]
pub enum Place {
    /// This host.
    Here,
    /// The other ones.
    There,
    /// This host and the other ones.
    Both,
}

/// The cause of a finding, a heading in `docs/guides/troubleshooting.md`. The most likely ones come first.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    /// The kernel's table of connections is full.
    Conntrack,
    /// This host advertises an address that is not its own.
    Address,
    /// Two hosts are the same node, or have the same name or address.
    Copy,
    /// A setting is unsafe, or two hosts differ in one that has to be the same.
    Setting,
    /// The firewall of a host drops packets of other hosts or of containers.
    Firewall,
    /// This host has no WireGuard link, or its way to another host is relayed or missing.
    #[serde(rename = "wireguard")]
    WireGuard,
    /// Something between two hosts drops packets, all of them or a share.
    Blocked,
    /// No other member answers.
    CutOff,
    /// Large packets get lost.
    Mtu,
    /// Packets arrive with wrong checksums.
    Checksums,
    /// A network has addresses that this host reaches elsewhere.
    Routes,
    /// Containers are on a network that is gone, or not what their engine says.
    Network,
    /// An endpoint does not work.
    Endpoint,
    /// A published port is used by a program of this host, or its container doesn't listen.
    Port,
    /// A container lacks a name, a port or an upstream resolver, or a service lacks a ready backend.
    Container,
    /// The state can't be written.
    Disk,
    /// This host's clock is wrong.
    Clock,
    /// A host lacks the cluster's key or forges rows, or hosts can't be evicted.
    Keys,
    /// Members don't answer at all.
    Down,
    /// The kernel lacks a feature.
    Kernel,
}

impl Cause {
    /// All causes.
    pub const ALL: [Self; 20] = [
        Self::Conntrack,
        Self::Address,
        Self::Copy,
        Self::Setting,
        Self::Firewall,
        Self::WireGuard,
        Self::Blocked,
        Self::CutOff,
        Self::Mtu,
        Self::Checksums,
        Self::Routes,
        Self::Network,
        Self::Endpoint,
        Self::Port,
        Self::Container,
        Self::Disk,
        Self::Clock,
        Self::Keys,
        Self::Down,
        Self::Kernel,
    ];

    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Conntrack => "conntrack",
            Self::Setting => "setting",
            Self::Endpoint => "endpoint",
            Self::CutOff => "cut-off",
            Self::Firewall => "firewall",
            Self::WireGuard => "wireguard",
            Self::Blocked => "blocked",
            Self::Address => "address",
            Self::Mtu => "mtu",
            Self::Checksums => "checksums",
            Self::Routes => "routes",
            Self::Network => "network",
            Self::Copy => "copy",
            Self::Port => "port",
            Self::Container => "container",
            Self::Disk => "disk",
            Self::Clock => "clock",
            Self::Keys => "keys",
            Self::Down => "down",
            Self::Kernel => "kernel",
        }
    }
}

impl Finding {
    /// The finding with what to do, in one line.
    pub fn told(&self) -> String {
        let place = match self.place {
            None | Some(Place::Here) => "",
            Some(Place::There) => "there, ",
            Some(Place::Both) => "on both hosts, ",
        };
        match &self.command {
            Some(command) if self.cause == Cause::Firewall && place.is_empty() => {
                let is_long = self.is_safe && command.len() > LONGEST_COMMAND;
                format!("{}; to let it pass: {}", self.what, if is_long { FIX } else { command })
            }
            Some(command) => format!("{}; {place}run `{command}`", self.what),
            None => self.what.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_has_the_same_name_everywhere() {
        for cause in Cause::ALL {
            assert_eq!(serde_json::to_value(cause).unwrap(), cause.name());
        }
        assert!(Cause::ALL.is_sorted());
    }
}

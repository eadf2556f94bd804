//! The diagnosis of a host: findings, their causes, and commands that help.

pub use netnode_fix::{
    Allow, Arguments, Firewall, FirewallChange, Fix, IptablesRule, Opening, Step, UfwRule,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// The command that applies all safe fixes.
pub const FIX: &str = "netdbctl doctor --fix";
/// The command that encrypts all traffic between hosts.
pub const WIREGUARD_ON: &str = "netdbctl wireguard on";
/// If the command for an automatic fix is longer than this many bytes, [`FIX`] is suggested instead.
const MAX_COMMAND_LEN: usize = 160;

/// The result of running diagnostics on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Diagnosis {
    /// The findings, with the most likely cause first.
    pub findings: Vec<Finding>,
    /// The number of other hosts that are up.
    pub members: usize,
    /// The number of other hosts that are unreachable.
    #[serde(default)]
    pub down: usize,
    /// The number of tunnel paths tested. Encrypted and unencrypted paths to the same host are counted separately.
    pub paths: usize,
    /// The probes that were sent from containers and to published ports.
    #[serde(default)]
    pub tested: Tested,
}

/// The number of probes of each kind in a diagnosis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Tested {
    /// The number of containers that were selected to send probes.
    pub containers: usize,
    /// The number of DNS lookups of container names that the selected containers made.
    pub names: usize,
    /// The number of successful probes from the selected containers to the host's gateways and resolver.
    pub exits: usize,
    /// The number of pings from the selected containers to containers on other hosts.
    pub peers: usize,
    /// The connections to published ports. Each IP version counts separately.
    pub ports: usize,
}

/// Warnings that a plugin reports about its own configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PluginWarnings {
    /// The name of the configuration that the warnings apply to.
    pub source: String,
    /// All current warnings for the source. An empty list clears earlier warnings.
    pub messages: Vec<String>,
}

/// A problem found by the diagnostics.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// The category of the problem.
    pub cause: Cause,
    /// True for a fault (something is broken), false for a note (something may need attention).
    pub is_fault: bool,
    /// A description of the problem.
    pub what: String,
    /// A command that helps to fix the problem. `LINK` is a placeholder for an interface whose name is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The hosts on which to run the command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Place>,
    /// Whether `netdbctl doctor --fix` applies the remedy automatically.
    #[serde(default)]
    pub is_safe: bool,
    /// The firewall rules that `command` adds, if it is safe to apply automatically. `netdbctl doctor --fix` builds its
    /// own commands from these rules instead of running `command`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fixes: Vec<Fix>,
    /// The name of the network that the fault affects, if the fault is specific to one network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The name of the container that is not listening on the target of a published port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<String>,
}

/// The hosts on which to run a suggested command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "CommandPlace")]
pub enum Place {
    /// Run the command on this host.
    Here,
    /// Run the command on the other hosts named in the finding.
    There,
    /// Run the command on this host and on the other hosts named in the finding.
    Both,
}

/// The category of a finding, listed from most to least likely. Each category has a section in
/// `/usr/share/doc/netnode/docs/guides/troubleshooting.md`.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
// The text form.
#[derive(strum::IntoStaticStr, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Cause {
    /// The kernel's connection tracking table is full.
    Conntrack,
    /// This host advertises an address that is not assigned to it.
    Address,
    /// Two hosts have the same host ID, name or address.
    Copy,
    /// A setting is unsafe, or a setting that must match differs between hosts.
    Setting,
    /// A host's firewall drops packets from other hosts or from containers.
    Firewall,
    /// This host has no WireGuard interface, or its path to another host is relayed or unavailable.
    #[serde(rename = "wireguard")]
    WireGuard,
    /// The network between two hosts drops some or all packets.
    Blocked,
    /// This host cannot reach any other host.
    #[strum(to_string = "cut-off")]
    CutOff,
    /// Large packets are lost between hosts.
    Mtu,
    /// Packets arrive with invalid checksums.
    Checksums,
    /// A network's subnet overlaps an existing route, or containers can't reach the host's gateway or resolver.
    Routes,
    /// Containers use a network that was removed, or that differs from its definition in the container engine.
    Network,
    /// An endpoint does not work.
    Endpoint,
    /// A published port is in use by another process on this host, or the container is not listening on the target
    /// port.
    Port,
    /// A container is missing a DNS name, a port or an upstream resolver, or a service has no ready backend.
    Container,
    /// netnode cannot write to its state directory.
    Disk,
    /// This host's clock is wrong.
    Clock,
    /// A host is missing the cluster key or sends forged rows, or eviction is unavailable.
    Keys,
    /// One or more hosts are not responding.
    Down,
    /// The kernel lacks a feature.
    Kernel,
}

impl Cause {
    /// All causes.
    pub const ALL: [Self; 20] = *Self::VARIANTS.as_array().expect("the length is outdated");

    /// The cause's identifier in `doctor` output.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Finding {
    /// Formats the finding and its remedy as one line.
    pub fn told(&self) -> String {
        self.remedy().map_or_else(|| self.what.clone(), |remedy| format!("{}; {remedy}", self.what))
    }

    /// Tells the user to run the command, and where. Returns `None` if there is no command.
    pub fn remedy(&self) -> Option<String> {
        let command = self.command.as_deref()?;
        let place = match self.place {
            None | Some(Place::Here) => "",
            Some(Place::There) => "on that host, ",
            Some(Place::Both) => "on both hosts, ",
        };
        Some(if self.cause == Cause::Firewall && place.is_empty() {
            let is_long = self.is_safe && command.len() > MAX_COMMAND_LEN;
            format!("to allow the traffic, run: {}", if is_long { FIX } else { command })
        } else {
            format!("{place}run `{command}`")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doctor_finding_causes_are_sorted_and_serialize_as_their_names() {
        for cause in Cause::ALL {
            assert_eq!(serde_json::to_value(cause).unwrap(), cause.name());
        }
        assert!(Cause::ALL.is_sorted());
    }
}

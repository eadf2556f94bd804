//! Types for turning WireGuard on or off, and for reporting the path to each host.

use std::{collections::BTreeSet, net::SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::member::Who;

/// The WireGuard status of the cluster, as seen from this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WireGuard {
    /// Whether WireGuard is enabled for the cluster.
    pub on: bool,
    /// The WireGuard status of every host, including this host.
    pub hosts: Vec<WireGuardHost>,
    /// The hosts that must make progress before this host takes its next step in turning WireGuard on or off.
    pub waits_for: Vec<Who>,
    /// The reason why this host could not set up its WireGuard interface, if that is the case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// The MTU of this host's WireGuard interface in bytes, if the interface exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
    /// Whether this host runs WireGuard in the process `netnode-tunnel`, because its kernel lacks the module.
    #[serde(default)]
    pub is_userspace: bool,
    /// The ports of this host, other than netnode's, that other hosts can reach through WireGuard, such as `22/tcp`.
    #[serde(default)]
    pub open_ports: Vec<String>,
}

/// Whether a host encrypts its container traffic to other hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Encryption {
    /// Whether WireGuard encrypts the traffic to all other hosts.
    pub is_complete: bool,
    /// The state in words, with the reason for any clear text. It starts with `on`, `partial` or `off`.
    pub summary: String,
}

impl WireGuard {
    /// Returns a warning if hosts would lose contact when `node` leaves: it is the only host with a public address, and
    /// the other hosts are behind different NAT routers.
    pub fn leave_warning(&self, node: &str) -> Option<String> {
        let (own, others): (Vec<_>, Vec<_>) =
            self.hosts.iter().partition(|host| host.node.id == node);
        let is_only =
            own.iter().any(|own| own.is_public) && others.iter().all(|host| !host.is_public);
        let router =
            |host: &&WireGuardHost| Some(host.observed.first()?.parse::<SocketAddr>().ok()?.ip());
        let routers: BTreeSet<_> = others.iter().filter_map(router).collect();
        (self.on && is_only && routers.len() > 1).then(|| {
            "this is the only public host in the cluster. Without it, hosts behind different \
             routers lose contact when they next restart or change address, or immediately if \
             this host relays their traffic. Add another host with a public address, or forward a \
             port to one of the remaining hosts and set `wireguard_endpoint` there"
                .to_owned()
        })
    }
}

/// The WireGuard status of one host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WireGuardHost {
    /// The ID and name of the host.
    pub node: Who,
    /// Whether the host is considered to be up.
    pub is_up: bool,
    /// The host's progress in switching to WireGuard.
    pub stage: Stage,
    /// Whether container traffic between this host and that host is still in clear text, although WireGuard is on.
    #[serde(default)]
    pub is_unencrypted: bool,
    /// The host's address inside the tunnel, if it has a WireGuard interface.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The UDP port of the host's WireGuard interface, if the interface exists.
    pub port: Option<u16>,
    /// Whether the host is likely to be reachable without NAT traversal. Public hosts are preferred as relays.
    pub is_public: bool,
    /// The external addresses and ports that other hosts see, if the host is behind NAT.
    pub observed: Vec<String>,
    /// The path used to reach the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub way: Option<Way>,
}

/// A host's progress in switching to WireGuard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "WireGuardStage")]
// The text form.
#[derive(strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Stage {
    /// The host has no WireGuard interface.
    Off,
    /// The host has a WireGuard interface but does not use it.
    Ready,
    /// The host uses WireGuard, but keeps its old path to the peers with which WireGuard has never worked.
    Both,
    /// The host uses only WireGuard to reach other hosts.
    On,
}

impl Stage {
    /// The stage as displayed to users.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The WireGuard path to another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum Way {
    /// Packets are sent directly to the host.
    Direct {
        /// The host's address and port on the underlying network.
        endpoint: Option<String>,
    },
    /// Packets are relayed through a third host.
    Relayed {
        /// The host that relays the packets.
        by: Who,
    },
    /// There is no path, because the host is not responding or no relay can reach both hosts.
    None,
}

/// A request to enable or disable WireGuard for the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SwitchWireGuard {
    /// True to enable WireGuard, false to disable it.
    pub on: bool,
    /// Apply the change even if some hosts are not responding, or can reach each other only through WireGuard.
    #[serde(default)]
    pub force: bool,
}

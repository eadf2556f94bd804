//! WireGuard between the hosts: whether the cluster uses it, and the way to each host.

use std::{collections::BTreeSet, net::SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::node::Who;

/// WireGuard as the answering node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WireGuard {
    /// Whether the cluster is to run over WireGuard.
    pub on: bool,
    /// All members, the answering node included.
    pub hosts: Vec<WireGuardHost>,
    /// The members that the answering node's next step waits for.
    pub waits_for: Vec<Who>,
    /// Why the answering node has no link, though it should.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// The MTU of its link in bytes, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
}

impl WireGuard {
    /// A warning if the node with this id is the only public host, and the others are behind different routers.
    pub fn leave_warning(&self, node: &str) -> Option<String> {
        let (own, others): (Vec<_>, Vec<_>) =
            self.hosts.iter().partition(|host| host.node.id == node);
        let is_only =
            own.iter().any(|own| own.is_public) && others.iter().all(|host| !host.is_public);
        let router =
            |host: &&WireGuardHost| Some(host.observed.first()?.parse::<SocketAddr>().ok()?.ip());
        let routers: BTreeSet<_> = others.iter().filter_map(router).collect();
        (self.on && is_only && routers.len() > 1).then(|| {
            "this is the only public host of the cluster. Without it, hosts behind different routers lose each other at \
             their next restart or change of address, or at once if it relays for them. They need another host with a public \
             address, or `wireguard_endpoint` and a forwarded port on one of them"
                .to_owned()
        })
    }
}

/// One member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WireGuardHost {
    /// The node.
    pub node: Who,
    /// Whether its node runs, as far as is known.
    pub is_up: bool,
    /// How far it is inside of WireGuard.
    pub stage: Stage,
    /// The UDP port of its link, if it has one.
    pub port: Option<u16>,
    /// Whether others are likely to reach it without its help. Such hosts are preferred as relays.
    pub is_public: bool,
    /// The endpoints that others see its packets come from, if a router translates them.
    pub observed: Vec<String>,
    /// The way from the answering node to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub way: Option<Way>,
}

/// How far a host is inside of WireGuard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(rename = "WireGuardStage")]
pub enum Stage {
    /// It has no link.
    Off,
    /// It has the link, and doesn't use it.
    Ready,
    /// It uses the link where that works.
    Both,
    /// It uses nothing else.
    On,
}

impl Stage {
    /// Its name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Ready => "ready",
            Self::Both => "both",
            Self::On => "on",
        }
    }
}

/// The way of packets to another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum Way {
    /// They go to it directly.
    Direct {
        /// Its address and port outside of WireGuard.
        endpoint: Option<String>,
    },
    /// Another member forwards them.
    Relayed {
        /// That member.
        by: Who,
    },
    /// It doesn't answer, or no member reaches both.
    None,
}

/// The request to switch the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SwitchWireGuard {
    /// Into WireGuard, or back.
    pub on: bool,
    /// Also without the hosts that don't answer, and though some need WireGuard to reach each other.
    #[serde(default)]
    pub force: bool,
}

//! Endpoints: sandboxes plugged into networks.

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The most aliases of an endpoint.
pub const MAX_ALIASES: usize = 1024;
/// The most characters of an alias (RFC 1035, section 2.3.4).
pub const MAX_ALIAS_LEN: usize = 253;
/// The most characters of an alias between two dots.
pub const MAX_ALIAS_LABEL: usize = 63;

/// Checks that a text can be an alias of an endpoint or a service: a name that DNS can carry.
///
/// # Errors
/// A sentence for people, which names the text.
pub fn check_alias(text: &str) -> Result<(), String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    let why = if let Some(bad) = text.chars().find(|c| !allowed(*c)) {
        format!("it has {bad:?}; letters, digits, '.', '_' and '-' are allowed")
    } else if text.is_empty() || text.len() > MAX_ALIAS_LEN {
        format!("a name in DNS has 1 to {MAX_ALIAS_LEN} characters, this one {}", text.len())
    } else if text.starts_with('-') {
        "it starts with '-'".to_owned()
    } else if text.split('.').any(str::is_empty) {
        "in DNS something has to stand on either side of a dot".to_owned()
    } else if let Some(long) = text.split('.').find(|label| label.len() > MAX_ALIAS_LABEL) {
        let length = long.len();
        format!(
            "in DNS a part without a dot has at most {MAX_ALIAS_LABEL} characters, not {length}"
        )
    } else {
        return Ok(());
    };
    let start: String = text.chars().take(MAX_ALIAS_LEN).collect();
    let more = if start.len() < text.len() { "…" } else { "" };
    Err(format!("{start:?}{more} can't be an alias: {why}"))
}

/// A sandbox to be plugged into a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachEndpoint {
    /// The network: its name, its id, or the start of that.
    pub network: String,
    /// Its name there.
    pub name: String,
    /// Further names: at most 1,024, of up to 253 characters.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// Addresses that it is to have, at most one in each subnet; others are chosen.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Its hardware address; a random one if not said.
    #[serde(default)]
    pub mac: Option<String>,
    /// The path that leads to the sandbox's network namespace, on netnode's host; `host` is the host's own.
    pub netns: String,
    /// The name of its interface; the next ethN by default.
    #[serde(default)]
    pub interface: Option<String>,
    /// Ports of the host that are to lead to it, as `[ADDRESS:|INTERFACE:]HOSTPORT:PORT[/tcp|udp|sctp]`. Both ports may be
    /// ranges `FIRST-LAST` of the same length.
    #[serde(default)]
    pub published: Vec<String>,
    /// The service that it is to serve; that may be created later.
    #[serde(default)]
    pub service: Option<String>,
    /// Its name among the backends of that service; that of the endpoint by default.
    #[serde(default)]
    pub task: Option<String>,
    /// Its weight among the backends, 0 to 256; 1 by default, 0: no new connections.
    #[serde(default)]
    pub weight: Option<u16>,
    /// The endpoint with egress that has the highest priority gets the container's default route; of equals the first. 0 by default.
    #[serde(default)]
    pub gw_priority: i32,
    /// It is on another host, and goes on here with its addresses, hardware address, aliases and what it
    /// serves; that host gives it up when it hears of it.
    #[serde(default)]
    pub move_here: bool,
    /// A `resolv.conf` on netnode's host that is made to lead to the sandbox's names, written in place; what was
    /// there is put back when the endpoint goes.
    #[serde(default)]
    pub resolv_conf: Option<String>,
    /// The caller's own id for it, at most 128 characters. If this host has an endpoint with that id already, it is the
    /// answer, and nothing changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// A container runtime moves the interface into the sandbox, names it there, and sets addresses and routes. Until
    /// then `netns` is `host`, and the interface is down there; a [`ChangeEndpoint`] names the sandbox.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub hand_over: bool,
    /// A container runtime listens on the published ports itself, so that nobody else does. Their connections go to the
    /// endpoint all the same.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub ports_held: bool,
    /// Limits for what the sandbox sends and receives by it. Those of an endpoint that moves stay behind.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub bandwidth: Bandwidth,
}

/// Bandwidth limits of an endpoint, in bits per second from 1,000 to 100,000,000,000. Packets beyond them are dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Bandwidth {
    /// For what its sandbox receives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_bps: Option<u64>,
    /// For what its sandbox sends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_bps: Option<u64>,
}

impl Bandwidth {
    /// The limits that can be set. The kernel's token bucket overflows not far above them.
    pub const RATES_BPS: RangeInclusive<u64> = 1_000..=100_000_000_000;
}

/// Changes to an endpoint of this host, while it works.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeEndpoint {
    /// Its name.
    #[serde(default)]
    pub name: Option<String>,
    /// All of its further names: at most 1,024, of up to 253 characters.
    #[serde(default)]
    pub aliases: Option<Vec<String>>,
    /// The service that it serves; empty: none.
    #[serde(default)]
    pub service: Option<String>,
    /// Its name among the backends of that service; that of the endpoint by default.
    #[serde(default)]
    pub task: Option<String>,
    /// Its weight among the backends, 0 to 256; 1 by default, 0: no new connections.
    #[serde(default)]
    pub weight: Option<u16>,
    /// The caller's own id for it.
    #[serde(default)]
    pub key: Option<String>,
    /// The path that leads to the sandbox's network namespace, if the interface was handed over. The answer comes when
    /// it is there and up, or after 10 s. `host`: the runtime takes the interface back, and the endpoint keeps its
    /// addresses until it is detached.
    #[serde(default)]
    pub netns: Option<String>,
}

/// An endpoint of this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Endpoint {
    /// Names it for ever, 32 hexadecimal digits.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Further names.
    pub aliases: Vec<String>,
    /// The id of its network.
    pub network: String,
    /// The name of its network, if that still exists.
    pub network_name: Option<String>,
    /// The path that leads to the sandbox's network namespace; `host` is the host's own.
    pub netns: String,
    /// The name of its interface in the sandbox.
    pub interface: String,
    /// Its addresses, each with the length of its subnet's prefix.
    pub addresses: Vec<String>,
    /// Its hardware address.
    pub mac: String,
    /// Ports of the host that lead to it, as `[ADDRESS:|INTERFACE:]HOSTPORT:PORT/PROTOCOL`.
    pub published: Vec<String>,
    /// Whether it is its sandbox's way to everywhere.
    pub default_route: bool,
    /// The endpoint with egress that has the highest priority gets the container's default route.
    pub gw_priority: i32,
    /// Bytes in an IP packet, where it is known.
    pub mtu: Option<u32>,
    /// The service that it serves, and how.
    pub backend: Option<Backend>,
    /// The `resolv.conf` that was made to lead to the sandbox's names.
    pub resolv_conf: Option<String>,
    /// Its state.
    pub state: EndpointState,
    /// Whether it can be reached as it is, or will be in a moment: also if the conflict is about its name alone.
    #[serde(default)]
    pub works: bool,
    /// The caller's own id for it.
    #[serde(default)]
    pub key: Option<String>,
    /// A container runtime moves and configures its interface.
    #[serde(default)]
    pub handed_over: bool,
    /// Hosts of its network that it can't talk to, or not well, and what to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub degraded: Vec<String>,
    /// Its bandwidth limits.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub bandwidth: Bandwidth,
    /// Names and labels of its Docker container that are left out or shortened, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// An endpoint as a backend of its service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "EndpointBackend")]
pub struct Backend {
    /// The service's name.
    pub service: String,
    /// Its name among the backends.
    pub task: String,
    /// Its weight.
    pub weight: u16,
    /// `healthy` or `unhealthy`.
    pub health: String,
    /// `ready`, `draining` or `disabled`.
    pub state: String,
}

/// Changes to a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeBackend {
    /// `healthy`, or `unhealthy`: it is given nothing new.
    #[serde(default)]
    pub health: Option<String>,
    /// `ready`; `draining`: it ends what it has begun; or `disabled`: that is cut off.
    #[serde(default)]
    pub state: Option<String>,
    /// How long connections may continue while it drains, in seconds; then it is disabled. 300 by default.
    #[serde(default)]
    pub grace_s: Option<u64>,
}

/// State of an endpoint on its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", content = "why", rename_all = "snake_case")]
pub enum EndpointState {
    /// All is as it should be.
    #[default]
    Ready,
    /// Not yet, and why.
    Pending(String),
    /// With what it clashes.
    Conflict(String),
    /// It can't be, and what to do.
    Error(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_is_what_dns_takes() {
        let label = "a".repeat(MAX_ALIAS_LABEL);
        let longest = format!("{label}.{label}.{label}.{}", &label[2..]);
        for good in ["web", "_sip._tcp.Example.net", "end-", &longest] {
            assert_eq!(check_alias(good), Ok(()), "{good}");
        }
        for (bad, why) in [
            ("", "this one 0"),
            (&format!("{longest}a"), "this one 254"),
            (&format!("{label}a.b"), "not 64"),
            ("dot.", "either side"),
            ("-a", "starts with"),
            ("*.shop", "'*'"),
            (&"ü".repeat(9000), "'ü'"),
        ] {
            let told = check_alias(bad).unwrap_err();
            assert!(told.contains(why) && told.len() < 700, "{told}");
        }
    }
}

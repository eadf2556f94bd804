//! The table of settings. Each entry is a flag, a variable and a key of the file; `config show` lists it, and a reload
//! compares it.

use super::{Settings, VARIABLE_PREFIX, text::Text};

/// One setting.
pub struct Setting {
    /// Its name, as in the file.
    pub name: &'static str,
    /// The kind of its value, for the help.
    pub value: &'static str,
    /// Its heading in the help.
    pub group: &'static str,
    /// Whether a reload can change it.
    pub live: bool,
    /// The help text.
    pub help: &'static str,
    /// Sets it from text; the error says what is expected.
    pub set: fn(&mut Settings, &str) -> Result<(), String>,
    /// Its value as text, if set.
    pub get: fn(&Settings) -> Option<String>,
}

impl Setting {
    /// Its flag.
    pub fn flag(&self) -> String {
        format!("--{}", self.name.replace('_', "-"))
    }

    /// Its environment variable.
    pub fn variable(&self) -> String {
        format!("{VARIABLE_PREFIX}{}", self.name.to_uppercase())
    }

    /// Whether it is a list separated by ',': a file may have an array.
    pub(super) fn is_list(&self) -> bool {
        matches!(self.value, "ADDRESSES" | "LABELS" | "LEVEL")
    }

    /// Whether it can be `off`: a file may have a boolean.
    pub(super) fn is_switch(&self) -> bool {
        self.value.split('|').any(|word| word == "off")
    }
}

/// The setting of this name.
pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

/// Heading of the settings that most people need.
pub const NODE: &str = "Node";
/// Heading of what only the log shows.
pub(super) const LOG: &str = "Log";
const MEMBERS: &str = "Membership timings";
const PACKETS: &str = "Packets and links";
const TABLES: &str = "Tables";
const KEYS: &str = "Keys";
const ADDRESSES: &str = "Addresses";
const NAMES: &str = "Names";
const DOCKER: &str = "Docker";

/// One limit for both layers: each member must fit into the list of the gossip, beside nodes that left or were given
/// up, which stay there for `forget_down_after`.
pub(super) fn set_max_members(node: &mut netdb::Settings, limit: usize) {
    node.max_members = limit;
    node.gossip.max_members = limit.saturating_mul(2).clamp(1024, 65_536);
}

macro_rules! setting {
    ($group:ident $live:literal $name:literal $value:literal $($field:ident).+, $help:literal) => {
        Setting {
            name: $name,
            value: $value,
            group: $group,
            live: $live,
            help: $help,
            set: |settings, text| {
                settings.$($field).+ = Text::read(text)?;
                Ok(())
            },
            get: |settings| settings.$($field).+.show(),
        }
    };
}

const MAX_MEMBERS: Setting = Setting {
    name: "max_members",
    value: "N",
    group: MEMBERS,
    live: false,
    help: "Most nodes in the cluster",
    set: |settings, text| {
        set_max_members(&mut settings.node, usize::read(text)?);
        Ok(())
    },
    get: |settings| settings.node.max_members.show(),
};

/// Every setting, in the order in which it is shown.
pub const SETTINGS: &[Setting] = &[
    setting!(NODE false "profile" "local|lan|wan" profile, "The preset of timings: `lan` for one data centre, `wan` for several regions"),
    setting!(NODE false "state_dir" "PATH" state_dir, "Directory of the node's keys and durable tables"),
    setting!(NODE false "socket" "PATH" socket, "The control socket, mode 0660"),
    setting!(NODE false "socket_group" "GROUP" socket_group, "The group (name or number) that may use the control socket"),
    setting!(NODE false "metrics_listen" "ADDRESS" metrics_listen, "Loopback address that serves metrics over HTTP; none by default"),
    setting!(NODE false "listen" "ADDRESS" listen, "Address and port to listen on, UDP and TCP"),
    setting!(NODE false "advertise" "ADDRESS" advertise, "The address that other nodes send to, if it differs from `listen`"),
    setting!(NODE false "advertise_further" "ADDRESSES" advertise_further, "Up to 3 further addresses of this host, separated by commas; other nodes prefer the first that answers"),
    setting!(NODE false "vxlan_port" "PORT" vxlan_port, "UDP port of VXLAN between hosts; must be the same on all nodes"),
    setting!(NODE false "vxlan_ipsec_port" "PORT" vxlan_ipsec_port, "The same for encrypted overlays; `vxlan_port` + 1 by default"),
    setting!(NODE false "wireguard_port" "PORT" wireguard_port, "UDP port of WireGuard; 7941 by default, or a spare one behind a router that changes that port"),
    setting!(NODE false "wireguard_endpoint" "HOST[:PORT]" wireguard_endpoint, "Name or address at which all hosts reach this one's WireGuard, as with a forwarded port or dynamic DNS"),
    setting!(NODE false "wireguard_mtu" "N" wireguard_mtu, "MTU of the WireGuard link in bytes; by default 80 less than the uplink's"),
    setting!(NODE false "wireguard_relay" "on|off" wireguard_relay, "Whether this host forwards for hosts that have no direct way"),
    setting!(NODE false "name" "NAME" name, "Name of the node; the host's name by default"),
    setting!(NODE false "labels" "LABELS" labels, "Labels of the node, such as `edge,zone=a`; a service can publish its ports on labelled nodes only"),
    setting!(LOG false "log_format" "human|json" log_format, "Format of logs"),
    setting!(LOG true "log_level" "LEVEL" log_level, "Log level: off, error, warn, info, debug, trace, or a list of target=level"),
    setting!(MEMBERS false "probe_period" "TIME" node.gossip.probe_period, "Interval between two probes of neighbours"),
    setting!(MEMBERS false "probe_timeout" "TIME" node.gossip.probe_timeout, "Time without an answer after which other nodes are asked to probe"),
    setting!(MEMBERS false "indirect_probes" "N" node.gossip.indirect_probes, "Number of nodes that are asked then"),
    setting!(MEMBERS false "random_probe_every" "N" node.gossip.random_probe_every, "A random member is probed as well every so many probe periods"),
    setting!(MEMBERS false "suspicion" "TIME" node.gossip.suspicion, "Time that a suspected node has to refute the suspicion"),
    setting!(MEMBERS false "gossip_period" "TIME" node.gossip.gossip_period, "The least time between two rounds of membership gossip"),
    setting!(MEMBERS false "gossip_fanout" "N" node.gossip.gossip_fanout, "Number of members that each round goes to"),
    setting!(MEMBERS false "announce_period" "TIME" node.gossip.announce_period, "How often a random member is asked for the members it knows"),
    setting!(MEMBERS false "announce_down_min" "TIME" node.gossip.announce_down_min, "First interval at which a member that is down is tried again"),
    setting!(MEMBERS false "announce_down_max" "TIME" node.gossip.announce_down_max, "Longest interval at which it is tried again"),
    setting!(MEMBERS false "forget_down_after" "TIME" node.gossip.forget_down_after, "Time after which a member that is down is tried only now and then"),
    setting!(MEMBERS true "give_up_after" "TIME|never" node.give_up_after, "Time after which the majority gives up a host that is down, and takes over its addresses; a longer time of that host counts instead"),
    MAX_MEMBERS,
    setting!(PACKETS false "mtu" "BYTES" node.gossip.mtu, "The largest datagram, without IP and UDP headers"),
    setting!(PACKETS false "min_rto" "TIME" node.gossip.min_rto, "Shortest retransmission timeout"),
    setting!(PACKETS false "initial_rto" "TIME" node.gossip.initial_rto, "Retransmission timeout before a round trip was measured"),
    setting!(PACKETS false "max_retries" "N" node.gossip.max_retries, "Retransmissions of a frame before it is given up"),
    setting!(PACKETS false "window" "N" node.gossip.window, "The most packets in flight to one peer"),
    setting!(PACKETS false "queue_bytes" "BYTES" node.gossip.queue_bytes, "The most bytes queued for one peer"),
    setting!(TABLES true "fanout" "N" node.fanout, "Number of nodes that each node passes a write on to"),
    setting!(TABLES true "compare_interval" "TIME" node.compare_interval, "Interval between comparisons with a peer while tables change"),
    setting!(TABLES true "compare_interval_max" "TIME" node.compare_interval_max, "Longest interval between comparisons while nothing differs"),
    setting!(TABLES true "tombstone_life" "TIME" node.tombstone_life, "Lifetime of tombstones"),
    setting!(TABLES true "restart_hold" "TIME" node.restart_hold, "Time that the rows of a restarting node stay visible"),
    setting!(TABLES true "replace_after" "TIME" node.replace_after, "Time that a restarted node has to publish its rows again"),
    setting!(TABLES true "purge_failed_after" "TIME" node.purge_failed_after, "Time after which the hidden rows of a failed node are purged"),
    setting!(TABLES true "max_entries" "N" node.max_entries, "Most rows in a network; then a host may only write its share, this divided by the number of hosts"),
    setting!(TABLES true "max_bytes" "BYTES" node.max_bytes, "Most bytes in a network; then a host may only write its share"),
    setting!(TABLES true "max_tombstones" "N" node.max_tombstones, "Most tombstones in a network"),
    setting!(ADDRESSES false "subnet_pool" "POOL" subnet_pool, "IPv4 pool for networks without a subnet of their own: a range and the length of each subnet, 10.0.0.0/8/20 by default. Read by `netnode init` only"),
    setting!(ADDRESSES false "subnet_pool_v6" "POOL" subnet_pool_v6, "The same for IPv6; a random /48 in subnets of /64 by default"),
    setting!(ADDRESSES false "takeover_after" "TIME" takeover_after, "Time that all other nodes must have been up before `ipam reclaim` takes over the ranges of a lost node"),
    setting!(ADDRESSES false "address_rest" "TIME" address_rest, "Time before a released address is given again, unless no other is left"),
    setting!(NAMES false "dns_listen" "ADDRESS|off" dns_listen, "Address of the DNS server inside each container"),
    setting!(NAMES false "dns_gateways" "on|off" dns_gateways, "Answer DNS at the gateways of overlays and bridges as well; costs 3 to 7 % of TCP throughput"),
    setting!(NAMES false "dns_domain" "DOMAIN" dns_domain, "Domain of the names of containers and services"),
    setting!(NAMES false "dns_ttl" "TIME" dns_ttl, "Time to live of answers about names of containers and services"),
    setting!(NAMES false "dns_resolvers" "ADDRESSES" dns_resolvers, "Upstream resolvers for all other names, separated by commas; those of /etc/resolv.conf by default"),
    setting!(DOCKER false "docker_plugin" "PATH" docker_plugin, "Socket of the plugin for Docker; its file name is the drivers' name. None by default, /run/docker/plugins/netnode.sock in the service"),
    setting!(DOCKER false "docker_engine" "PATH" docker_engine, "Socket of Docker's engine"),
    setting!(KEYS true "key_rotation" "TIME|never" node.key_rotation, "Interval between automatic key rotations"),
    setting!(KEYS true "key_retire_after" "TIME" node.key_retire_after, "Time that a retired key still opens packets"),
];

//! The definitions of all settings. Each setting can be given as a flag, an environment variable or a key in the
//! configuration file. `config show` and configuration reloads use the same definitions.

use super::{Settings, VARIABLE_PREFIX, spelling::without_unix_scheme, text::SettingValue};

/// The definition of a setting.
#[derive(Debug)]
pub struct Setting {
    /// The key in the configuration file.
    pub name: &'static str,
    /// The placeholder for the value in the help, such as `PATH`.
    pub value: &'static str,
    /// The group under which the setting is listed.
    pub group: &'static str,
    /// Whether a reload can change the setting.
    pub live: bool,
    /// Whether the value is a comma-separated list, which the file may write as an array.
    pub(super) is_list: bool,
    /// The help text.
    pub help: &'static str,
    /// Parses and stores a value. The error describes the expected format.
    pub set: fn(&mut Settings, &str) -> Result<(), String>,
    /// Formats the current value, or returns `None` if it is unset.
    pub get: fn(&Settings) -> Option<String>,
}

impl Setting {
    /// The command-line flag, such as `--probe-period`.
    pub fn flag(&self) -> String {
        flag_of(self.name)
    }

    /// The environment variable, such as `NETNODE_PROBE_PERIOD`.
    pub fn variable(&self) -> String {
        variable_of(self.name)
    }

    /// The name that the manual uses. Machine-readable output keeps `name`, for compatibility with earlier releases.
    pub(crate) fn preferred_name(&self) -> &'static str {
        match self.name {
            "advertise_further" => "advertise_additional",
            "give_up_after" => "host_expiry",
            "address_rest" => "address_quarantine",
            name => name,
        }
    }

    /// Every accepted name, starting with the preferred name.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> {
        let alias = Some(self.preferred_name()).filter(|name| *name != self.name);
        alias.into_iter().chain([self.name])
    }

    /// The heading in the help and the manual. JSON output keeps `group`, for compatibility with earlier releases.
    pub(crate) fn heading(&self) -> &'static str {
        match self.group {
            NODE => "Host",
            LOG => "Logging",
            NAMES => "DNS",
            group => group,
        }
    }

    /// Whether the value can be `off`, which the file may write as a boolean.
    pub(super) fn is_switch(&self) -> bool {
        self.value.split('|').any(|word| word == "off")
    }
}

pub(crate) fn flag_of(name: &str) -> String {
    format!("--{}", name.replace('_', "-"))
}

pub(crate) fn variable_of(name: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", name.to_uppercase())
}

/// The setting with this name or alias.
pub fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.names().any(|known| known == name))
}

/// The group of basic host settings.
pub const NODE: &str = "Node";
/// Heading of the logging settings.
pub(super) const LOG: &str = "Log";
const MEMBERS: &str = "Membership timings";
const PACKETS: &str = "Packets and links";
const TABLES: &str = "Tables";
const KEYS: &str = "Keys";
const ADDRESSES: &str = "Addresses";
const NAMES: &str = "Names";
const DOCKER: &str = "Docker";

/// Sets the member limit of both the table layer and the gossip layer. The gossip layer gets extra capacity, because
/// departed and expired nodes stay in its list for `forget_down_after`.
pub(super) fn set_max_members(node: &mut netdb::Settings, limit: usize) {
    node.max_members = limit;
    node.gossip.max_members = limit.saturating_mul(2).clamp(1024, 65_536);
}

/// Whether the type of the field that the function selects is a list.
const fn is_list<T: SettingValue>(_: fn(&Settings) -> &T) -> bool {
    T::IS_LIST
}

macro_rules! setting {
    ($group:ident $live:literal $name:literal $value:literal $($field:ident).+, $help:literal) => {
        Setting {
            name: $name,
            value: $value,
            group: $group,
            live: $live,
            is_list: is_list(|settings| &settings.$($field).+),
            help: $help,
            set: |settings, text| {
                settings.$($field).+ = SettingValue::read(text)?;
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
    is_list: false,
    help: "Maximum number of hosts in the cluster",
    set: |settings, text| {
        set_max_members(&mut settings.node, usize::read(text)?);
        Ok(())
    },
    get: |settings| settings.node.max_members.show(),
};

/// Every setting, in the order in which it is shown.
pub const SETTINGS: &[Setting] = &[
    setting!(NODE false "profile" "local|lan|wan" profile,
        "Timing preset: `lan` for a single site, `wan` for several regions, or `local` for tests on one machine"),
    setting!(NODE false "state_dir" "PATH" state_dir, "Directory that stores this host's keys and persistent tables"),
    setting!(NODE false "socket" "PATH" socket, "Path of the control socket, which is created with mode 0660"),
    setting!(NODE false "socket_group" "GROUP" socket_group,
        "Group (name or ID) that is allowed to use the control socket"),
    setting!(NODE false "metrics_listen" "ADDRESS" metrics_listen,
        "Loopback address and port on which to serve metrics over HTTP (disabled by default)"),
    setting!(NODE false "listen" "ADDRESS" listen, "Address and port on which to listen for other hosts (UDP and TCP)"),
    setting!(NODE false "advertise" "ADDRESS" advertise,
        "Address that other hosts use to reach this host, if it differs from `listen`"),
    setting!(NODE false "advertise_further" "ADDRESSES" advertise_further,
        "Up to 3 additional addresses of this host, separated by commas. Other hosts use the first reachable address \
         and fall back to `advertise`"),
    setting!(NODE false "vxlan_port" "PORT" vxlan_port,
        "UDP port for VXLAN traffic, which must be the same on all hosts"),
    setting!(NODE false "vxlan_ipsec_port" "PORT" vxlan_ipsec_port,
        "UDP port for the VXLAN traffic of encrypted overlay networks, which must be the same on all hosts (default: \
         `vxlan_port` + 1)"),
    setting!(NODE false "wireguard_port" "PORT" wireguard_port,
        "UDP port for WireGuard. By default, netnode uses 7941, or another port if a NAT router remaps 7941"),
    setting!(NODE false "wireguard_endpoint" "HOST[:PORT]" wireguard_endpoint,
        "Host name or address that other hosts use to reach this host over WireGuard. Set this if you use port \
         forwarding or dynamic DNS"),
    setting!(NODE false "wireguard_mtu" "N" wireguard_mtu,
        "Upper limit for the MTU of each WireGuard path, in bytes (default: the uplink's MTU minus 80)"),
    setting!(NODE false "wireguard_relay" "on|off" wireguard_relay,
        "Whether this host relays traffic between hosts that cannot connect directly"),
    setting!(NODE true "wireguard_open_ports" "PORTS|none" wireguard_open_ports,
        "Ports of this host that other hosts may reach through WireGuard, for example `22,53/udp` (default: none, or \
         SSH if the host used WireGuard with 0.5.0)"),
    setting!(NODE true "warn_unencrypted" "on|off" warn_unencrypted,
        "Turn this off on any host to keep an upgrade from 0.5.0 from encrypting the cluster. It has no effect once \
         WireGuard is on"),
    setting!(NODE false "name" "NAME" name, "Name of this host in the cluster (default: the system's host name)"),
    setting!(NODE false "labels" "LABELS" labels,
        "Labels of this host, for example `edge,zone=a`. A service can use a label to select the hosts that publish \
         its ports"),
    setting!(NODE true "public_services" "SERVICES" public_services,
        "Services whose published ports open on this host's public addresses even if it has no container of them, \
         separated by commas, or `*` for all (default: none)"),
    setting!(NODE true "public_addresses" "ADDRESSES" public_addresses,
        "Private addresses or subnets of this host that count as public for published ports, because a cloud's NAT \
         forwards the internet's traffic to them"),
    setting!(NODE true "host_access" "NETWORKS" host_access,
        "Overlay networks whose containers this host can reach, separated by commas, or `*` for all (default: none)"),
    setting!(LOG false "log_format" "human|json" log_format, "Log format"),
    setting!(LOG true "log_level" "LEVEL" log_level,
        "Log level: off, error, warn, info, debug, trace, or a comma-separated list of target=level pairs"),
    setting!(MEMBERS false "probe_period" "TIME" node.gossip.probe_period,
        "Interval between the probes that check whether another host is up"),
    setting!(MEMBERS false "probe_timeout" "TIME" node.gossip.probe_timeout,
        "Time to wait for a response to a probe before requesting indirect probes from other hosts"),
    setting!(MEMBERS false "indirect_probes" "N" node.gossip.indirect_probes,
        "Number of hosts that are asked to probe an unresponsive host"),
    setting!(MEMBERS false "random_probe_every" "N" node.gossip.random_probe_every,
        "Number of probe periods between additional probes of a randomly chosen host"),
    setting!(MEMBERS false "suspicion" "TIME" node.gossip.suspicion,
        "Time that a host suspected of being down has to respond before it is marked as failed"),
    setting!(MEMBERS false "gossip_period" "TIME" node.gossip.gossip_period,
        "Minimum interval between rounds of membership gossip"),
    setting!(MEMBERS false "gossip_fanout" "N" node.gossip.gossip_fanout,
        "Number of hosts that receive each round of membership gossip"),
    setting!(MEMBERS false "announce_period" "TIME" node.gossip.announce_period,
        "Interval at which this host requests the host list from a randomly chosen host"),
    setting!(MEMBERS false "announce_down_min" "TIME" node.gossip.announce_down_min,
        "Initial interval between attempts to reconnect to a host that is down"),
    setting!(MEMBERS false "announce_down_max" "TIME" node.gossip.announce_down_max,
        "Maximum interval between attempts to reconnect to a host that is down"),
    setting!(MEMBERS false "forget_down_after" "TIME" node.gossip.forget_down_after,
        "Time after which a host that is down is contacted only occasionally"),
    setting!(MEMBERS true "give_up_after" "TIME|never" node.give_up_after,
        "How long a host can be down before it expires and its addresses are reclaimed. Expiry requires a majority of \
         the hosts to be running. If the host that is down has a longer value, that value applies"),
    MAX_MEMBERS,
    setting!(PACKETS false "mtu" "BYTES" node.gossip.mtu,
        "Maximum size of a gossip datagram, excluding the IP and UDP headers"),
    setting!(PACKETS false "min_rto" "TIME" node.gossip.min_rto, "Minimum retransmission timeout"),
    setting!(PACKETS false "initial_rto" "TIME" node.gossip.initial_rto,
        "Retransmission timeout used until the round-trip time has been measured"),
    setting!(PACKETS false "max_retries" "N" node.gossip.max_retries,
        "Maximum number of retransmissions before a frame is considered lost"),
    setting!(PACKETS false "window" "N" node.gossip.window, "Maximum number of unacknowledged packets per peer"),
    setting!(PACKETS false "queue_bytes" "BYTES" node.gossip.queue_bytes, "Maximum number of bytes queued per peer"),
    setting!(TABLES true "fanout" "N" node.fanout, "Number of peers to which each host forwards a write"),
    setting!(TABLES true "compare_interval" "TIME" node.compare_interval,
        "Interval at which tables are compared with a peer while they are changing"),
    setting!(TABLES true "compare_interval_max" "TIME" node.compare_interval_max,
        "Maximum interval between comparisons while the tables are in sync"),
    setting!(TABLES true "tombstone_life" "TIME" node.tombstone_life,
        "How long tombstones (records of deleted rows) are kept"),
    setting!(TABLES true "restart_hold" "TIME" node.restart_hold,
        "How long a host's rows stay visible while the host restarts"),
    setting!(TABLES true "replace_after" "TIME" node.replace_after,
        "Time allowed for programs to rewrite their rows after a restart, before the old rows are dropped"),
    setting!(TABLES true "purge_failed_after" "TIME" node.purge_failed_after,
        "How long the rows of a failed host are kept in case the host returns"),
    setting!(TABLES true "max_entries" "N" node.max_entries,
        "Maximum number of rows per network. When a network is full, each host can still use its share, which is this \
         limit divided by the number of hosts"),
    setting!(TABLES true "max_bytes" "BYTES" node.max_bytes,
        "Maximum total size of the rows per network. When a network is full, each host can still use its share of \
         this limit"),
    setting!(TABLES true "max_tombstones" "N" node.max_tombstones, "Maximum number of tombstones per network"),
    setting!(ADDRESSES false "subnet_pool" "POOL" subnet_pool,
        "IPv4 pool from which subnets are allocated. The default, 10.0.0.0/8/20, divides 10.0.0.0/8 into /20 subnets. \
         Only `netnode init` uses this setting"),
    setting!(ADDRESSES false "subnet_pool_v6" "POOL" subnet_pool_v6,
        "IPv6 pool from which subnets are allocated. The default is a random /48, divided into /64 subnets. Only \
         `netnode init` uses this setting"),
    setting!(ADDRESSES false "takeover_after" "TIME" takeover_after,
        "How long all remaining hosts must have been up before `netdbctl ipam reclaim` takes over a lost host's \
         addresses"),
    setting!(ADDRESSES false "address_rest" "TIME" address_rest,
        "How long a released address is quarantined before reuse. It is reused earlier only if no other address is \
         free"),
    setting!(NAMES false "dns_listen" "ADDRESS|off" dns_listen, "Address of the DNS server inside each container"),
    setting!(NAMES false "dns_gateways" "on|off" dns_gateways,
        "Whether to also answer DNS queries on the gateway addresses of overlay and bridge networks. Enabling this \
         reduces TCP throughput by 3 to 7%"),
    setting!(NAMES false "dns_domain" "DOMAIN" dns_domain, "DNS domain for container and service names"),
    setting!(NAMES false "dns_ttl" "TIME" dns_ttl, "Time to live (TTL) of DNS records for containers and services"),
    setting!(NAMES false "dns_resolvers" "ADDRESSES" dns_resolvers,
        "Upstream resolvers for external names, separated by commas (default: the resolvers in /etc/resolv.conf). Docker containers use them only with egress rules"),
    setting!(DOCKER false "docker_plugin" "PATH" docker_plugin,
        "Path of the Docker plugin socket, whose file name determines the driver name. The plugin is disabled by \
         default, but the systemd service sets this to /run/docker/plugins/netnode.sock"),
    Setting {
        set: |settings, text| {
            settings.docker_engine = SettingValue::read(without_unix_scheme(text))?;
            Ok(())
        },
        ..setting!(DOCKER false "docker_engine" "PATH" docker_engine,
            "Path of the Docker Engine socket, optionally after `unix://`")
    },
    setting!(DOCKER true "accept_differences" "NAMES" accept_differences,
        "Subnets and bridge names whose firewall or routing rules may stop matching on netnode's networks, and defaults \
         of Docker that may be ignored there, for example `172.30.4.0/24,br-mail,enable_icc`"),
    setting!(KEYS true "key_rotation" "TIME|never" node.key_rotation,
        "Interval between automatic rotations of the cluster key"),
    setting!(KEYS true "key_retire_after" "TIME" node.key_retire_after,
        "How long the previous cluster key is still accepted after a rotation"),
];

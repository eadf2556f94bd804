//! The daemon's settings. In order of precedence, they come from flags, the environment, the configuration
//! file, the values that `init` or `join` has saved, and the profile.
//!
//! [`table::SETTINGS`] defines each setting for all sources. For example, `probe_period` is the flag
//! `--probe-period`, the variable `NETNODE_PROBE_PERIOD` and the file key `probe_period`. Only the inputs
//! listed in [`Sources`] are read.

mod accepted;
mod advertise;
mod dns;
mod endpoint;
mod error;
mod file;
mod group;
mod host_access;
mod invisible;
mod labels;
mod last_valid;
mod open_ports;
mod public;
mod saved;
mod show;
mod spelling;
pub mod table;
#[cfg(test)]
mod tests;
mod text;
mod timings;

use std::{
    collections::BTreeMap,
    fmt, mem,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroU16,
    ops::RangeInclusive,
    path::PathBuf,
    time::Duration,
};

use netdb::{InvalidConfig, Name};
use netnode_plan::{
    host::{dns::DEFAULT_DOMAIN, overlay},
    numbers::ring,
    wireguard::{MAX_MTU, MIN_MTU},
};

pub use accepted::Accepted;
pub use advertise::Further;
pub use dns::{DnsAddress, Domain, Resolvers};
pub use endpoint::Endpoint;
pub use error::{Problem, SettingsError};
pub(crate) use group::{UnknownGroup, find_group};
pub use host_access::NetworkSelection;
pub(crate) use invisible::escape_message;
pub use labels::Labels;
pub(crate) use last_valid::access_settings;
pub use netnode_api::settings::Origin;
pub use open_ports::OpenPorts;
pub use public::{AddressBlocks, ServiceSelection};
pub(crate) use saved::Saved;
pub(crate) use show::{differing_lines, file_line, list};
use table::{SETTINGS, Setting};
pub(crate) use text::read_duration;
pub use text::{LogFormat, LogLevel, MetricsAddress, Pool4, Pool6, Profile, Switch};
pub(crate) use timings::Timings;

/// Prefix of environment variables.
pub const VARIABLE_PREFIX: &str = "NETNODE_";

/// The default DNS address in each sandbox, which is the address that Docker uses.
pub(crate) const DEFAULT_DNS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11)), 53);
const DEFAULT_DNS_TTL: Duration = Duration::from_secs(5);

/// Default directory for keys and tables.
pub const DEFAULT_STATE_DIR: &str = "/var/lib/netnode";

/// The default configuration file, which is read unless another file is specified.
pub const DEFAULT_CONFIG: &str = "/etc/netnode/netnode.toml";

/// The default path of the Docker Engine socket.
const DEFAULT_DOCKER_ENGINE: &str = "/run/docker.sock";

/// The daemon's complete configuration.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The preset that provides the default timings.
    pub profile: Profile,
    /// The directory of the node's keys and durable tables.
    pub state_dir: PathBuf,
    /// The path of the control socket.
    pub socket: PathBuf,
    /// The group that may use the control socket.
    pub socket_group: Option<String>,
    /// The TCP address on which metrics are served, if any.
    pub metrics_listen: Option<MetricsAddress>,
    /// The UDP and TCP listen address for traffic from other nodes.
    pub listen: SocketAddr,
    /// The address advertised to other nodes.
    pub advertise: Option<SocketAddr>,
    /// Additional addresses of this host, which peers prefer if they are reachable.
    pub advertise_further: Further,
    /// The VXLAN UDP port, which must be the same on all nodes.
    pub vxlan_port: NonZeroU16,
    /// The VXLAN port of encrypted overlays. The default is `vxlan_port` + 1.
    pub vxlan_ipsec_port: Option<NonZeroU16>,
    /// The UDP port of WireGuard; by default netnode chooses.
    pub wireguard_port: Option<NonZeroU16>,
    /// The name or address at which other hosts reach this host's WireGuard port.
    pub wireguard_endpoint: Option<Endpoint>,
    /// The MTU of the WireGuard link, in bytes, which is the upper limit for each path; by default netnode derives it from the uplinks.
    pub wireguard_mtu: Option<u32>,
    /// Whether this host relays traffic between hosts that have no direct path.
    pub wireguard_relay: Switch,
    /// The ports of this host that other hosts may reach through WireGuard. `None` keeps the SSH ports of an upgraded host.
    pub wireguard_open_ports: Option<OpenPorts>,
    /// Whether this host lets an upgrade turn WireGuard on.
    pub warn_unencrypted: Switch,
    /// The node's display name.
    pub name: Option<Name>,
    /// The log output format.
    pub log_format: LogFormat,
    /// The log level or filter.
    pub log_level: LogLevel,
    /// The pool for networks without an explicit IPv4 subnet. Used only when the cluster is created.
    pub subnet_pool: Option<Pool4>,
    /// The pool for networks without an explicit IPv6 subnet. Used only when the cluster is created.
    pub subnet_pool_v6: Option<Pool6>,
    /// How long all remaining nodes must have been up before a lost node's address ranges are taken over.
    pub takeover_after: Duration,
    /// How long a released address is quarantined.
    pub address_rest: Duration,
    /// Labels by which services select this node.
    pub labels: Labels,
    /// The overlays that the host itself is attached to.
    pub host_access: NetworkSelection,
    /// The services whose ports open on public addresses although this host has no container of them.
    pub public_services: ServiceSelection,
    /// The private addresses that count as public.
    pub public_addresses: AddressBlocks,
    /// The DNS server's address in each sandbox. `None` disables DNS.
    pub dns_listen: Option<DnsAddress>,
    /// Whether DNS queries to the gateway addresses of networks are answered too.
    pub dns_gateways: Switch,
    /// The DNS domain of container and service names.
    pub dns_domain: Domain,
    /// The TTL of container and service records.
    pub dns_ttl: Duration,
    /// Upstream resolvers.
    pub dns_resolvers: Resolvers,
    /// The socket of the Docker network and IPAM plugin. `None` disables the plugin.
    pub docker_plugin: Option<PathBuf>,
    /// The path of the Docker Engine socket.
    pub docker_engine: PathBuf,
    /// The restrictions of Docker's bridges that cluster networks may escape.
    pub accept_differences: Accepted,
    /// The timings and limits of the embedded `netdb` node.
    pub node: netdb::Settings,
}

impl Settings {
    /// The defaults of a profile.
    pub fn of_profile(profile: Profile) -> Self {
        let mut node = match profile {
            Profile::Local => netdb::Settings::local(),
            Profile::Lan => netdb::Settings::lan(),
            Profile::Wan => netdb::Settings::wan(),
        };
        let max_members = node.max_members;
        table::set_max_members(&mut node, max_members);
        Self {
            profile,
            state_dir: DEFAULT_STATE_DIR.into(),
            socket: netnode_api::DEFAULT_SOCKET.into(),
            socket_group: None,
            metrics_listen: None,
            listen: netdb::Config::new("").listen,
            advertise: None,
            advertise_further: Further::default(),
            vxlan_port: NonZeroU16::new(overlay::DEFAULT_PORT).unwrap_or(NonZeroU16::MAX),
            vxlan_ipsec_port: None,
            wireguard_port: None,
            wireguard_endpoint: None,
            wireguard_mtu: None,
            wireguard_relay: Switch::On,
            wireguard_open_ports: None,
            warn_unencrypted: Switch::On,
            name: None,
            log_format: LogFormat::Human,
            log_level: LogLevel::default(),
            subnet_pool: None,
            subnet_pool_v6: None,
            takeover_after: match profile {
                Profile::Local => Duration::from_secs(5),
                Profile::Lan => Duration::from_secs(30),
                Profile::Wan => Duration::from_mins(1),
            },
            address_rest: ring::DEFAULT_REST,
            labels: Labels::default(),
            host_access: NetworkSelection::default(),
            public_services: ServiceSelection::default(),
            public_addresses: AddressBlocks::default(),
            dns_listen: Some(DnsAddress(DEFAULT_DNS)),
            dns_gateways: Switch::Off,
            dns_domain: Domain(DEFAULT_DOMAIN.to_owned()),
            dns_ttl: DEFAULT_DNS_TTL,
            dns_resolvers: Resolvers::default(),
            docker_plugin: None,
            docker_engine: DEFAULT_DOCKER_ENGINE.into(),
            accept_differences: Accepted::default(),
            node,
        }
    }

    /// The UDP port of encrypted overlays.
    pub(crate) fn to_ipsec_port(&self) -> u16 {
        let next = || self.vxlan_port.checked_add(1).unwrap_or(NonZeroU16::MIN);
        self.vxlan_ipsec_port.unwrap_or_else(next).get()
    }

    /// Returns the internal timer values for the selected profile.
    pub(crate) fn timings(&self) -> Timings {
        Timings::of(self.profile)
    }

    /// Builds the configuration of the address allocator.
    pub(crate) fn to_ring_config(&self) -> ring::Config {
        let (settle, rest) = (self.takeover_after, self.address_rest);
        ring::Config { settle, rest, ..ring::Config::default() }
    }

    /// The configuration of the embedded node.
    pub fn to_node_config(&self) -> netdb::Config {
        netdb::Config {
            state_dir: self.state_dir.clone(),
            listen: self.listen,
            advertise: self.advertise,
            name: self.name.clone(),
            settings: self.to_node_settings(),
        }
    }

    /// Returns the settings for the embedded `netdb` node, with `replace_after` extended.
    ///
    /// After a restart, other hosts keep this host's old rows until the daemon declares that it has republished them.
    /// The daemon does so for a network once all its endpoints are republished, however long that takes, and for any
    /// other gossip scope after the configured `replace_after`. The node's own deadline is only a safeguard, so it must
    /// be later.
    pub(crate) fn to_node_settings(&self) -> netdb::Settings {
        let mut settings = self.node.clone();
        settings.replace_after = settings.replace_after.max(MAX_REPUBLISH_TIME);
        settings
    }
}

/// The longest time for which other hosts keep the rows of a host that has restarted.
const MAX_REPUBLISH_TIME: Duration = Duration::from_mins(5);

/// All sources of settings. They are kept for a reload.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The configuration file, if any.
    pub config: Option<PathBuf>,
    /// The default file, which is read if it exists and `config` is `None`.
    pub usual_config: Option<PathBuf>,
    /// Environment variables that start with [`VARIABLE_PREFIX`].
    pub variables: Vec<(String, String)>,
    /// Flags: the setting's name and its value.
    pub flags: Vec<(&'static str, String)>,
    /// Whether to read the settings that `netnode init` or `netnode join` has saved in the state directory.
    pub reads_saved: bool,
}

/// The effective settings, and the source of each.
#[derive(Clone, Debug)]
pub struct Resolved {
    /// The effective values after merging all sources.
    pub settings: Settings,
    /// The source of every setting that was set explicitly.
    origins: BTreeMap<&'static str, Origin>,
    /// The name that each setting was specified with, so that errors use the same name.
    spellings: BTreeMap<&'static str, String>,
    /// Non-fatal problems, such as unknown environment variables.
    pub warnings: Vec<String>,
    /// The settings whose values were corrected automatically, such as a subnet pool with host bits set.
    corrected: Vec<Problem>,
    /// The values that parse, but don't work as they are spelt.
    misspelt: BTreeMap<&'static str, Problem>,
    file_text: String,
    /// The values that `netnode init` or `netnode join` has saved, even if another source overrides them.
    saved: Vec<Assignment>,
    /// The configuration file's values for the settings that can be saved.
    configured: Vec<Assignment>,
}

impl Resolved {
    /// The text of the configuration file, which is empty if there is no file.
    pub(crate) fn file_text(&self) -> &str {
        &self.file_text
    }

    /// Whether a setting was set explicitly.
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.origins.contains_key(name)
    }

    /// Checks that these settings can create a cluster. Address pools are permanent, so automatically
    /// corrected values are rejected.
    ///
    /// # Errors
    /// Lists the values that were corrected.
    pub fn check_founding(&self) -> Result<(), SettingsError> {
        let corrected = self.corrected.clone();
        if corrected.is_empty() { Ok(()) } else { Err(SettingsError::Problems(corrected)) }
    }

    /// Checks that every value works as it is spelt. The daemon starts regardless.
    pub(crate) fn check_spelling(&self) -> Result<(), SettingsError> {
        let problems: Vec<_> = self.misspelt.values().cloned().collect();
        if problems.is_empty() { Ok(()) } else { Err(SettingsError::Problems(problems)) }
    }

    /// Replaces the settings after a reload. For each setting in `names`, also copies the record of its source (flag,
    /// variable or file) from `wanted`.
    pub(crate) fn take(&mut self, settings: Settings, wanted: &Self, names: &[&'static str]) {
        self.settings = settings;
        self.file_text.clone_from(&wanted.file_text);
        for name in names {
            match wanted.origins.get(name) {
                Some(origin) => self.origins.insert(name, origin.clone()),
                None => self.origins.remove(name),
            };
        }
    }

    /// The source of a setting.
    pub fn origin(&self, name: &str) -> &Origin {
        self.origins.get(name).unwrap_or(&Origin::Default)
    }

    /// Checks that this host has the group of the control socket.
    pub(crate) fn check_group(&self) -> Result<(), SettingsError> {
        let found = self.settings.socket_group.as_deref().map(find_group).transpose();
        found.map(drop).map_err(|error| self.error_for("socket_group", error))
    }

    /// Builds the error for a setting that cannot be applied on this host.
    pub(crate) fn error_for(&self, name: &str, what: impl fmt::Display) -> SettingsError {
        SettingsError::Problems(vec![self.problem(name, what.to_string())])
    }

    fn problem(&self, name: &str, what: String) -> Problem {
        let text = table::find(name).and_then(|setting| (setting.get)(&self.settings));
        let (text, origin) = (text.unwrap_or_default(), self.origin(name).clone());
        let setting = self.spellings.get(name).map_or(name, String::as_str).to_owned();
        Problem { setting, text, origin, what }
    }
}

/// The unparsed value that one source specifies for a setting.
#[derive(Clone, Debug)]
struct Assignment {
    setting: &'static Setting,
    /// The name that the source used, which may be an alias.
    name: String,
    text: String,
    origin: Origin,
}

impl Sources {
    /// Combines this process's environment variables with the given file and flags.
    pub fn of_process(config: Option<PathBuf>, flags: Vec<(&'static str, String)>) -> Self {
        let ours = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            let name = name.into_string().ok().filter(|name| name.starts_with(VARIABLE_PREFIX))?;
            Some((name, value.to_string_lossy().into_owned()))
        };
        let variables = std::env::vars_os().filter_map(ours).collect();
        Self { config, variables, flags, ..Self::for_systemd_service() }
    }

    /// Returns the sources that the systemd service uses, which are the default configuration file and the saved
    /// settings.
    pub(crate) fn for_systemd_service() -> Self {
        Self { usual_config: Some(DEFAULT_CONFIG.into()), reads_saved: true, ..Self::default() }
    }

    /// The configuration file to read, if any.
    pub(crate) fn file(&self) -> Option<&PathBuf> {
        self.config.as_ref().or_else(|| self.usual_config.as_ref().filter(|path| path.exists()))
    }

    /// Returns the unparsed value of one setting, even if other settings are invalid or the file is
    /// unreadable.
    pub(crate) fn raw_value(&self, name: &str) -> Option<String> {
        let in_file = self.file().and_then(|path| file::read(path, &mut Vec::new()).ok());
        let in_file = in_file.into_iter().flat_map(|(_, given)| given);
        let in_file = in_file.filter(|given| given.setting.name == name).map(|given| given.text);
        let is_it = |variable: &str| setting_of_variable(variable).is_some_and(|s| s.name == name);
        let variables = self.variables.iter().filter(|(variable, _)| is_it(variable));
        let flags =
            self.flags.iter().filter(|(flag, _)| table::find(flag).is_some_and(|s| s.name == name));
        let others = variables.map(|(_, text)| text).chain(flags.map(|(_, text)| text)).cloned();
        in_file.chain(others).last()
    }

    /// Like [`Self::resolve`], but also checks that this host has the group of the control socket.
    pub(crate) fn resolve_on_host(&self) -> Result<Resolved, SettingsError> {
        let resolved = self.resolve()?;
        resolved.check_group()?;
        Ok(resolved)
    }

    /// Merges and validates all sources, and reports all problems together.
    pub fn resolve(&self) -> Result<Resolved, SettingsError> {
        let mut problems = Vec::new();
        let read = self.file().map(|path| file::read(path, &mut problems));
        self.merge(read.transpose()?.unwrap_or_default(), problems)
    }

    /// Merges the text and the assignments of a file with the other sources.
    fn merge(
        &self,
        (file_text, mut given): (String, Vec<Assignment>),
        mut problems: Vec<Problem>,
    ) -> Result<Resolved, SettingsError> {
        let configured = given.iter().filter(|it| saved::NAMES.contains(&it.setting.name));
        let configured = configured.cloned().collect();
        let mut warnings = Vec::new();
        for (name, text) in &self.variables {
            match setting_of_variable(name) {
                Some(setting) => {
                    let origin = Origin::Environment { variable: name.clone() };
                    let name = name.trim_start_matches(VARIABLE_PREFIX).to_lowercase();
                    given.push(Assignment { setting, name, text: text.clone(), origin });
                }
                None if is_known_variable(name) => {}
                None => warnings.push(format!("ignoring unknown environment variable {name}")),
            }
        }
        for (name, text) in &self.flags {
            if let Some(setting) = table::find(name) {
                let (text, origin) = (text.clone(), Origin::Flag { flag: table::flag_of(name) });
                given.push(Assignment { setting, name: (*name).to_owned(), text, origin });
            }
        }
        problems.extend(alias_conflicts(&given));
        let state_dir = given.iter().rfind(|it| it.setting.name == "state_dir");
        let state_dir = state_dir.map_or(DEFAULT_STATE_DIR, |it| &it.text);
        let saved = self.reads_saved.then(|| saved::read(state_dir.as_ref(), &mut problems));
        let saved = saved.transpose()?.unwrap_or_default();
        let applied = apply([saved.clone(), given].concat(), warnings, &mut problems);
        let resolved = Resolved { file_text, saved, configured, ..applied };
        problems.extend(check(&resolved));
        if problems.is_empty() { Ok(resolved) } else { Err(SettingsError::Problems(problems)) }
    }
}

/// Finds settings that one source specifies under both names. Between sources, the usual precedence applies.
fn alias_conflicts(values: &[Assignment]) -> impl Iterator<Item = Problem> {
    values.iter().filter(|value| value.name != value.setting.name).filter_map(|alias| {
        let source = mem::discriminant(&alias.origin);
        let Assignment { name, origin, .. } = values.iter().find(|other| {
            other.name == alias.setting.name && mem::discriminant(&other.origin) == source
        })?;
        Some(Problem {
            setting: alias.name.clone(),
            text: alias.text.clone(),
            origin: alias.origin.clone(),
            what: format!(
                "the same setting is also specified as {name} ({origin}); remove one of them"
            ),
        })
    })
}

fn setting_of_variable(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.names().any(|known| table::variable_of(known) == name))
}

fn is_known_variable(name: &str) -> bool {
    ["NETNODE_CONFIG", "NETNODE_TUNNEL_OFFLOADS"].contains(&name)
}

/// Applies the values in order of increasing precedence. The profile goes first, because it provides the
/// defaults.
fn apply(
    given: Vec<Assignment>,
    mut warnings: Vec<String>,
    problems: &mut Vec<Problem>,
) -> Resolved {
    let mut settings = Settings::of_profile(Profile::default());
    let (mut origins, mut corrected) = (BTreeMap::new(), Vec::new());
    let (mut spellings, mut misspelt) = (BTreeMap::new(), BTreeMap::new());
    let (profile, others): (Vec<_>, Vec<_>) =
        given.into_iter().partition(|given| given.setting.name == "profile");
    let last = profile.len();
    for (i, given) in profile.into_iter().chain(others).enumerate() {
        let unseen = invisible::describe_in_value(&given.text);
        if let Err(what) = (given.setting.set)(&mut settings, &given.text) {
            let Assignment { name, text, origin, .. } = given;
            let what = unseen.unwrap_or(what);
            problems.push(Problem { setting: name, text, origin, what });
            continue;
        }
        if i < last {
            settings = Settings::of_profile(settings.profile);
        }
        if let Some(unseen) = unseen {
            // An invisible character only causes a warning, because it is valid in paths and labels, and existing hosts
            // must still start.
            warnings.push(format!("{} ({}): {unseen}", given.name, given.origin));
        }
        let Assignment { setting, name, text, origin } = given;
        misspelt.remove(setting.name);
        if let Some(what) = spelling::mistake(setting, &text) {
            let (text, origin) = (text.clone(), origin.clone());
            misspelt.insert(setting.name, Problem { setting: name.clone(), text, origin, what });
        }
        spellings.insert(setting.name, name);
        origins.insert(setting.name, origin.clone());
        if let Some(what) = text::pool_correction(setting.name, &text) {
            // A subnet pool with host bits set only causes a warning, because existing cluster members ignore this
            // setting and must still start.
            let problem = Problem { setting: setting.name.into(), text, origin, what };
            warnings.push(problem.to_string());
            corrected.push(problem);
        }
    }
    warnings.extend(misspelt.values().map(Problem::to_string));
    let (file_text, saved, configured) = Default::default();
    Resolved {
        settings,
        origins,
        spellings,
        warnings,
        corrected,
        misspelt,
        file_text,
        saved,
        configured,
    }
}

/// The valid range of `takeover_after`, which must exceed the time needed to detect a partition.
const TAKEOVER_AFTER_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_mins(10);

/// Limits for `address_rest`.
const QUARANTINE_RANGE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_hours(1);

/// The valid range of `dns_ttl`. The maximum limits how long a client caches an outdated address.
const DNS_TTL_RANGE: RangeInclusive<Duration> = Duration::from_secs(0)..=Duration::from_hours(1);

/// Validates the merged settings, and returns the first range violation or inconsistency.
fn check(resolved: &Resolved) -> Option<Problem> {
    let settings = &resolved.settings;
    let whole = settings.dns_ttl.subsec_nanos() == 0;
    let uncovered = settings.advertise_further.listen_error(settings.listen);
    let (name, what) = match settings.to_node_config().validate() {
        Ok(()) if !TAKEOVER_AFTER_RANGE.contains(&settings.takeover_after) => {
            ("takeover_after", "must be 1s to 10m".to_owned())
        }
        Ok(()) if !QUARANTINE_RANGE.contains(&settings.address_rest) => {
            ("address_rest", "must be 0s to 1h".to_owned())
        }
        Ok(()) if settings.vxlan_ipsec_port == Some(settings.vxlan_port) => {
            ("vxlan_ipsec_port", "must differ from vxlan_port".to_owned())
        }
        Ok(()) if settings.wireguard_mtu.is_some_and(|mtu| !(MIN_MTU..=MAX_MTU).contains(&mtu)) => {
            ("wireguard_mtu", format!("must be {MIN_MTU} to {MAX_MTU}"))
        }
        Ok(()) if !whole || !DNS_TTL_RANGE.contains(&settings.dns_ttl) => {
            ("dns_ttl", "must be 0s to 1h, in whole seconds".to_owned())
        }
        Ok(()) => ("advertise_further", uncovered?),
        Err(netdb::ConfigError::Settings(InvalidConfig::Field { field, expected })) => {
            (field, format!("must be {}", spelling::of_range(expected)))
        }
        Err(netdb::ConfigError::Settings(InvalidConfig::Gossip(error))) => {
            (error.field, format!("must be {}", spelling::of_range(error.range)))
        }
        Err(error @ netdb::ConfigError::HostName { .. }) => ("name", error.to_string()),
        Err(error) => ("advertise", error.to_string()),
    };
    Some(resolved.problem(name, what))
}

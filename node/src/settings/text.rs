//! Parses and formats setting values. Flags, variables and the file share one syntax for each type.

use std::{
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
    path::PathBuf,
    time::Duration,
};

use netdb::Name;
use netnode_plan::records::{ParsePoolError, Pool};
use tracing_subscriber::EnvFilter;

/// A value that can be written in a flag, a variable or a file.
pub(super) trait SettingValue: Sized {
    /// Whether the value is a comma-separated list, which the file may write as an array.
    const IS_LIST: bool = false;

    /// Parses a value. The error describes the expected format.
    fn read(text: &str) -> Result<Self, String>;
    /// Formats the value so that `read` accepts it, or returns `None` if it is unset.
    fn show(&self) -> Option<String>;
}

/// A preset of default timings for one kind of deployment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Profile {
    /// All nodes on one machine.
    Local,
    /// One data centre.
    #[default]
    Lan,
    /// Links with latencies of tens to hundreds of milliseconds.
    Wan,
}

/// A boolean setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Switch {
    /// Written as `on` or `true`.
    On,
    /// Written as `off` or `false`.
    #[default]
    Off,
}

/// The log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines.
    #[default]
    Human,
    /// One JSON object per line.
    Json,
}

pub(super) const LOG_LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// A log level, or a list of `target=level` directives in `tracing` syntax.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLevel(String);

impl Default for LogLevel {
    fn default() -> Self {
        Self("info".to_owned())
    }
}

impl LogLevel {
    /// The filter for `tracing`.
    pub fn to_filter(&self) -> EnvFilter {
        // The text was validated when it was parsed. The daemon logs every change of a host's state itself, so the
        // library's lines about failed members would be duplicates.
        EnvFilter::builder().parse_lossy(format!("{},netdb::members=off", self.0))
    }
}

impl SettingValue for LogLevel {
    const IS_LIST: bool = true;

    fn read(text: &str) -> Result<Self, String> {
        // Check a single word against the known levels. `EnvFilter` would accept any word as a target name, which would
        // hide a mistyped level.
        let bare = !text.contains(['=', ',']);
        let known = !bare || LOG_LEVELS.contains(&text);
        match EnvFilter::builder().parse(text) {
            Ok(_) if known => Ok(Self(text.to_owned())),
            _ => {
                Err(format!("expected {}, or a list of target=level pairs", LOG_LEVELS.join(", ")))
            }
        }
    }
    fn show(&self) -> Option<String> {
        Some(self.0.clone())
    }
}

macro_rules! choice {
    ($kind:ident { $($word:literal $(or $other:literal)? => $variant:ident),+ }) => {
        impl SettingValue for $kind {
            fn read(text: &str) -> Result<Self, String> {
                match text {
                    $($word $(| $other)? => Ok(Self::$variant),)+
                    _ => Err(format!("expected one of {}", [$($word),+].join(", "))),
                }
            }
            fn show(&self) -> Option<String> {
                Some(match self { $(Self::$variant => $word),+ }.to_owned())
            }
        }
    };
}
choice!(Profile { "local" => Local, "lan" => Lan, "wan" => Wan });
// Accept `true` and `false` too, because YAML and TOML files may express `on` and `off` as booleans.
choice!(Switch { "on" or "true" => On, "off" or "false" => Off });
choice!(LogFormat { "human" => Human, "json" => Json });

const UNITS: [(&str, u64); 6] = [
    ("us", 1),
    ("ms", 1000),
    ("s", 1_000_000),
    ("m", 60_000_000),
    ("h", 3_600_000_000),
    ("d", 86_400_000_000),
];

/// Parses a duration on the command line, in the syntax of the settings.
pub(crate) fn read_duration(text: &str) -> Result<Duration, String> {
    Duration::read(text)
}

impl SettingValue for Duration {
    fn read(text: &str) -> Result<Self, String> {
        let expected =
            || "expected a whole number and a unit (for example 150ms, 2s, 30m or 12h)".to_owned();
        let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(expected)?;
        let number: u64 = number.trim_end().parse().map_err(|_| expected())?;
        number.checked_mul(*factor).map(Self::from_micros).ok_or_else(expected)
    }
    fn show(&self) -> Option<String> {
        let micros = u64::try_from(self.as_micros()).unwrap_or(u64::MAX);
        let whole = UNITS.iter().rev().find(|(_, factor)| micros.is_multiple_of(*factor));
        let (unit, factor) = whole.copied().unwrap_or(("us", 1));
        Some(if micros == 0 { "0s".to_owned() } else { format!("{}{unit}", micros / factor) })
    }
}

/// A time span, or `never`.
impl SettingValue for Option<Duration> {
    fn read(text: &str) -> Result<Self, String> {
        match text {
            "never" => Ok(None),
            text => Duration::read(text).map(Some).map_err(|error| format!("{error}, or `never`")),
        }
    }
    fn show(&self) -> Option<String> {
        self.as_ref().map_or_else(|| Some("never".to_owned()), SettingValue::show)
    }
}

impl SettingValue for usize {
    fn read(text: &str) -> Result<Self, String> {
        let units = [("KiB", 1_usize << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("", 1)];
        let (number, factor) = units
            .iter()
            .find_map(|(unit, factor)| Some((text.strip_suffix(unit)?.trim_end(), *factor)))
            .unwrap_or((text, 1));
        let number: Option<Self> = number.replace('_', "").parse().ok();
        number.and_then(|number| number.checked_mul(factor)).ok_or_else(|| {
            "expected a whole number, optionally followed by KiB, MiB or GiB".to_owned()
        })
    }
    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl SettingValue for u32 {
    fn read(text: &str) -> Result<Self, String> {
        text.replace('_', "").parse().map_err(|_| "expected a whole number".to_owned())
    }
    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl SettingValue for NonZeroU16 {
    fn read(text: &str) -> Result<Self, String> {
        text.parse().map_err(|_| "expected a port number from 1 to 65535".to_owned())
    }
    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl SettingValue for PathBuf {
    fn read(text: &str) -> Result<Self, String> {
        if text.is_empty() { Err("expected a path".to_owned()) } else { Ok(text.into()) }
    }
    fn show(&self) -> Option<String> {
        Some(self.display().to_string())
    }
}

/// Parses an IP address with an optional port.
pub(super) fn address(text: &str, usual_port: u16) -> Option<SocketAddr> {
    let with_usual = |ip: IpAddr| SocketAddr::new(ip, usual_port);
    text.parse().ok().or_else(|| text.parse().ok().map(with_usual))
}

impl SettingValue for SocketAddr {
    fn read(text: &str) -> Result<Self, String> {
        address(text, netdb::DEFAULT_PORT).ok_or_else(|| {
            "expected an IP address with an optional port, for example 10.0.0.1, 10.0.0.1:7940 or [fd00::1]:7940".into()
        })
    }
    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

/// The metrics address. It must be a loopback address, because metrics are served without authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetricsAddress(SocketAddr);

impl MetricsAddress {
    /// Returns the loopback socket address.
    pub fn get(self) -> SocketAddr {
        self.0
    }
}

impl SettingValue for MetricsAddress {
    fn read(text: &str) -> Result<Self, String> {
        let address = text.parse().ok().filter(|address: &SocketAddr| address.ip().is_loopback());
        address.map(Self).ok_or_else(|| {
            "expected a loopback address and port, for example 127.0.0.1:9740, because metrics are served \
             without authentication"
                .into()
        })
    }
    fn show(&self) -> Option<String> {
        Some(self.0.to_string())
    }
}

impl SettingValue for Name {
    fn read(text: &str) -> Result<Self, String> {
        Self::new(text).map_err(|error| error.to_string())
    }
    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl SettingValue for String {
    fn read(text: &str) -> Result<Self, String> {
        Ok(text.to_owned())
    }
    fn show(&self) -> Option<String> {
        Some(self.clone())
    }
}

macro_rules! unset_if_empty {
    ($($kind:ty),+) => {$(
        impl SettingValue for Option<$kind> {
            fn read(text: &str) -> Result<Self, String> {
                if text.is_empty() { Ok(None) } else { SettingValue::read(text).map(Some) }
            }
            fn show(&self) -> Option<String> {
                self.as_ref().and_then(SettingValue::show)
            }
        }
    )+};
}
unset_if_empty!(u32, NonZeroU16, SocketAddr, MetricsAddress, Name, String, PathBuf, Pool4, Pool6);

/// Parses a pool, clearing any host bits. [`pool_correction`] produces the warning.
fn read_pool(text: &str) -> Result<Pool, ParsePoolError> {
    match text.parse() {
        Err(ParsePoolError::HostBits { base, len }) => Ok(Pool::new(base, len)?),
        read => read,
    }
}

/// Returns a warning if `setting` is a subnet pool whose host bits had to be cleared.
pub(super) fn pool_correction(setting: &str, text: &str) -> Option<String> {
    let is_pool = setting.starts_with("subnet_pool");
    match text.parse::<Pool>() {
        Err(error @ ParsePoolError::HostBits { .. }) if is_pool => Some(error.to_string()),
        _ => None,
    }
}

macro_rules! pool {
    ($kind:ident $version:ident $family:literal) => {
        impl SettingValue for $kind {
            fn read(text: &str) -> Result<Self, String> {
                let pool = read_pool(text).map_err(|error| error.to_string())?;
                match pool.base().addr().$version() {
                    true => Ok(Self(pool)),
                    false => Err(format!("expected an {} address pool", $family)),
                }
            }
            fn show(&self) -> Option<String> {
                Some(self.0.to_setting())
            }
        }
    };
}
pool!(Pool4 is_ipv4 "IPv4");
pool!(Pool6 is_ipv6 "IPv6");

/// The pool for networks without an explicit IPv4 subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool4(pub(crate) Pool);

/// The pool for networks without an explicit IPv6 subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pool6(pub(crate) Pool);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_round_trip_through_text() {
        for text in ["150ms", "2s", "30m", "12h", "1d", "5us", "0s", "90s"] {
            let span = Duration::read(text).unwrap();
            assert_eq!(Duration::read(&span.show().unwrap()), Ok(span), "{text}");
        }
        assert_eq!(Duration::from_hours(12).show().as_deref(), Some("12h"));
        assert_eq!(Duration::read("90s").unwrap().show().as_deref(), Some("90s"));
        for wrong in ["", "s", "1", "1.5s", "-1s", "1w", "99999999999999999d"] {
            assert!(Duration::read(wrong).is_err(), "{wrong}");
        }
        assert_eq!(Option::<Duration>::read("never"), Ok(None));
    }

    #[test]
    fn numbers_accept_binary_size_suffixes() {
        assert_eq!(usize::read("64KiB"), Ok(65_536));
        assert_eq!(usize::read("1_000"), Ok(1000));
        assert!(usize::read("64KB").is_err());
        assert!(usize::read("99999999999999999999GiB").is_err());
    }

    #[test]
    fn socket_addresses_default_to_the_cluster_port() {
        let usual = netdb::DEFAULT_PORT;
        let read = |text: &str| SocketAddr::read(text).map(|addr| addr.to_string());
        assert_eq!(read("10.0.0.1:1"), Ok("10.0.0.1:1".to_owned()));
        assert_eq!(read("10.0.0.1"), Ok(format!("10.0.0.1:{usual}")));
        assert_eq!(read("fd00::1"), Ok(format!("[fd00::1]:{usual}")));
        assert!(read("host").is_err());
    }

    #[test]
    fn metrics_address_must_be_a_loopback_address() {
        for good in ["127.0.0.1:9740", "127.9.9.9:1", "[::1]:9740"] {
            assert_eq!(MetricsAddress::read(good).unwrap().show().as_deref(), Some(good));
        }
        for wrong in ["0.0.0.0:9740", "[::]:9740", "10.0.0.1:9740", "127.0.0.1", "localhost:1"] {
            assert!(MetricsAddress::read(wrong).unwrap_err().contains("loopback"), "{wrong}");
        }
        assert_eq!(Option::<MetricsAddress>::read(""), Ok(None));
    }

    #[test]
    fn a_mistyped_log_level_is_refused() {
        assert!(LogLevel::read("debug").is_ok());
        assert!(LogLevel::read("netdb=trace,info").is_ok());
        assert!(LogLevel::read("debgu").is_err());
        assert!(LogLevel::read("netdb=loud").is_err());
    }
}

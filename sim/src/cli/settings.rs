//! `--set NAME=VALUE`: the settings of every node in a run.

use std::{fmt::Display, str::FromStr, time::Duration};

use netdb_core::config::Config;

/// The name of a setting, and the function that parses and applies its value.
type Field = (&'static str, fn(&mut Config, &str) -> Result<(), String>);

const FIELDS: [Field; 32] = [
    ("fanout", |config, text| set_number(&mut config.fanout, text)),
    ("compare_interval", |config, text| set_duration(&mut config.compare_interval, text)),
    ("compare_interval_max", |config, text| set_duration(&mut config.compare_interval_max, text)),
    ("tombstone_life", |config, text| set_duration(&mut config.tombstone_life, text)),
    ("restart_hold", |config, text| set_duration(&mut config.restart_hold, text)),
    ("replace_after", |config, text| set_duration(&mut config.replace_after, text)),
    ("purge_failed_after", |config, text| set_duration(&mut config.purge_failed_after, text)),
    ("host_expiry", |config, text| set_optional(&mut config.give_up_after, text)),
    ("give_up_after", |config, text| set_optional(&mut config.give_up_after, text)),
    ("max_members", |config, text| set_number(&mut config.max_members, text)),
    ("probe_period", |config, text| set_duration(&mut config.gossip.probe_period, text)),
    ("probe_timeout", |config, text| set_duration(&mut config.gossip.probe_timeout, text)),
    ("indirect_probes", |config, text| set_number(&mut config.gossip.indirect_probes, text)),
    ("suspicion", |config, text| set_duration(&mut config.gossip.suspicion, text)),
    ("gossip_period", |config, text| set_duration(&mut config.gossip.gossip_period, text)),
    ("gossip_fanout", |config, text| set_number(&mut config.gossip.gossip_fanout, text)),
    ("min_rto", |config, text| set_duration(&mut config.gossip.min_rto, text)),
    ("max_retries", |config, text| set_number(&mut config.gossip.max_retries, text)),
    ("window", |config, text| set_number(&mut config.gossip.window, text)),
    ("random_probe_every", |config, text| set_number(&mut config.gossip.random_probe_every, text)),
    ("announce_period", |config, text| set_duration(&mut config.gossip.announce_period, text)),
    ("announce_down_min", |config, text| set_duration(&mut config.gossip.announce_down_min, text)),
    ("announce_down_max", |config, text| set_duration(&mut config.gossip.announce_down_max, text)),
    ("forget_down_after", |config, text| set_duration(&mut config.gossip.forget_down_after, text)),
    ("mtu", |config, text| set_number(&mut config.gossip.mtu, text)),
    ("initial_rto", |config, text| set_duration(&mut config.gossip.initial_rto, text)),
    ("queue_bytes", |config, text| set_number(&mut config.gossip.queue_bytes, text)),
    ("max_entries", |config, text| set_number(&mut config.max_entries, text)),
    ("max_bytes", |config, text| set_number(&mut config.max_bytes, text)),
    ("max_tombstones", |config, text| set_number(&mut config.max_tombstones, text)),
    ("key_rotation", |config, text| set_optional(&mut config.key_rotation, text)),
    ("key_retire_after", |config, text| set_duration(&mut config.key_retire_after, text)),
];

/// A setting with its value, as on the command line.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Setting(String);

impl Display for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Setting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let setting = Self(text.into());
        let mut config = Config::lan();
        setting.apply(&mut config)?;
        Ok(setting)
    }
}

impl Setting {
    /// Applies this setting to a node configuration.
    pub(super) fn apply(&self, config: &mut Config) -> Result<(), String> {
        let (name, value) = self.0.split_once('=').ok_or("expected NAME=VALUE")?;
        let known = || FIELDS.map(|(name, _)| name).join(", ");
        let field = FIELDS.iter().find(|(known, _)| *known == name);
        let (_, set) = field.ok_or_else(|| {
            format!("the simulator has no setting {name}; its settings are: {}", known())
        })?;
        set(config, value)
    }
}

/// Parses a number such as `5`, `10_000` or `4MiB` into `field`.
fn set_number<T: TryFrom<u64>>(field: &mut T, text: &str) -> Result<(), String> {
    let (digits, factor) = [("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30)]
        .into_iter()
        .find_map(|(unit, factor)| Some((text.strip_suffix(unit)?.trim_end(), factor)))
        .unwrap_or((text, 1));
    let number = digits.replace('_', "").parse::<u64>().ok();
    *field = number
        .and_then(|number| number.checked_mul(factor)?.try_into().ok())
        .ok_or_else(|| format!("{text}: expected a whole number"))?;
    Ok(())
}

fn set_duration(field: &mut Duration, text: &str) -> Result<(), String> {
    *field = humantime::parse_duration(text)
        .map_err(|_| format!("{text}: expected a time such as 500ms, 2s, 10m, 12h or 3d"))?;
    Ok(())
}

/// Parses a duration or `never` into `field`.
fn set_optional(field: &mut Option<Duration>, text: &str) -> Result<(), String> {
    if text == "never" {
        *field = None;
        return Ok(());
    }
    set_duration(field.insert(Duration::ZERO), text).map_err(|what| format!("{what}, or `never`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_and_defaults_of_the_manual_are_accepted() {
        let manual = include_str!("../../../docs/reference/configuration.md");
        let sections = manual.split("\n## ").filter(|section| {
            ["| `suspicion`", "| `mtu`", "| `fanout`"].iter().any(|row| section.contains(row))
        });
        let rows: Vec<_> =
            sections.flat_map(str::lines).filter(|row| row.starts_with("| `")).collect();
        assert!(rows.len() > 25);
        let mut config = Config::lan();
        for row in rows {
            let cells: Vec<_> = row.split('`').skip(1).step_by(2).take(2).collect();
            Setting(cells.join("=")).apply(&mut config).unwrap();
            assert_eq!(format!("{config:?}"), format!("{:?}", Config::lan()), "{row}");
        }
        for text in ["host_expiry=never", "key_rotation=1h", "max_bytes=2MiB"] {
            Setting(text.into()).apply(&mut config).unwrap();
        }
        assert_eq!((config.give_up_after, config.max_bytes), (None, 2 << 20));
        assert_eq!(config.key_rotation, Some(Duration::from_hours(1)));
    }

    #[test]
    fn valid_settings_are_applied_and_invalid_settings_fail_to_parse() {
        let mut config = Config::lan();
        for text in ["fanout=7", "suspicion=2.5s", "probe_period=200ms"] {
            text.parse::<Setting>().unwrap().apply(&mut config).unwrap();
        }
        assert_eq!((config.fanout, config.gossip.suspicion), (7, Duration::from_millis(2500)));
        assert_eq!(config.gossip.probe_period, Duration::from_millis(200));
        for text in ["fanout", "fanout=x", "speed=1", "suspicion=2", "suspicion=-1s"] {
            assert!(text.parse::<Setting>().is_err(), "{text}");
        }
    }
}

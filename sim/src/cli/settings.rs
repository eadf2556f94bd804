//! `--set NAME=VALUE`: the settings of every node in a run.

use std::{fmt::Display, str::FromStr, time::Duration};

use netdb_core::config::Config;

/// The name of a setting, and the function that parses and applies its value.
type Field = (&'static str, fn(&mut Config, &str) -> Result<(), String>);

const FIELDS: [Field; 18] = [
    ("fanout", |config, text| set_number(&mut config.fanout, text)),
    ("compare_interval", |config, text| set_duration(&mut config.compare_interval, text)),
    ("compare_interval_max", |config, text| set_duration(&mut config.compare_interval_max, text)),
    ("tombstone_life", |config, text| set_duration(&mut config.tombstone_life, text)),
    ("restart_hold", |config, text| set_duration(&mut config.restart_hold, text)),
    ("replace_after", |config, text| set_duration(&mut config.replace_after, text)),
    ("purge_failed_after", |config, text| set_duration(&mut config.purge_failed_after, text)),
    ("give_up_after", |config, text| {
        set_duration(config.give_up_after.insert(Duration::ZERO), text)
    }),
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
        let (_, set) = field
            .ok_or_else(|| format!("unknown setting {name}; the settings are: {}", known()))?;
        set(config, value)
    }
}

fn set_number<T: FromStr>(field: &mut T, text: &str) -> Result<(), String> {
    *field = text.parse().map_err(|_| format!("{text}: expected a number"))?;
    Ok(())
}

/// Parses a duration such as `500ms` or `2s` into `field`.
fn set_duration(field: &mut Duration, text: &str) -> Result<(), String> {
    let (number, unit) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    let wrong = || format!("{text}: expected a time such as 500ms, 2s or 10m");
    let number: f64 = number.parse().map_err(|_| wrong())?;
    let seconds = match unit {
        "us" => number / 1e6,
        "ms" => number / 1e3,
        "s" => number,
        "m" => number * 60.0,
        _ => return Err(wrong()),
    };
    *field = Duration::try_from_secs_f64(seconds).map_err(|_| wrong())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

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

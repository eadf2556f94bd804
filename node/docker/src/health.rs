//! Decides whether a container receives new connections, based on health checks and stop signals. This module
//! does no I/O.

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

use crate::engine::Container;

/// The time after which a container is assumed to have ignored its stop signal, unless its own stop timeout
/// is longer.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_mins(10);
/// The numbers that Docker gives `SIGRTMIN` and `SIGRTMAX`, whatever the C library.
const REAL_TIME_SIGNALS: [(&str, i32); 2] = [("RTMIN", 34), ("RTMAX", 64)];

/// The time at which each signal number was last sent to a container.
pub(crate) type Signals = BTreeMap<i32, SystemTime>;

/// A container's health according to Docker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// The health check passes, or the container has no health check.
    Healthy,
    /// No check has succeeded yet. The container receives connections only while no other backend is ready.
    Starting,
    /// The container must not receive new connections, except as `services::unhealthy` decides.
    Unhealthy,
}

pub(crate) fn health(container: &Container) -> Health {
    let state = &container.state;
    match state.health.as_ref().map_or("", |health| &health.status) {
        _ if state.paused => Health::Unhealthy,
        "" | "none" | "healthy" => Health::Healthy,
        "starting" => Health::Starting,
        _ => Health::Unhealthy,
    }
}

/// The period after a stop signal. A container may refuse connections long before it exits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StopPeriod {
    since: SystemTime,
    until: SystemTime,
}

impl StopPeriod {
    /// Returns the stop period if `signals` includes the container's stop signal.
    pub(crate) fn from_signals(signals: &Signals, container: &Container) -> Option<Self> {
        let since = *signals.get(&stop_signal(&container.config.stop_signal))?;
        let timeout_s = container.config.stop_timeout.and_then(|s| u32::try_from(s).ok());
        let timeout = Duration::from_secs(timeout_s.unwrap_or(0).into());
        Some(Self { since, until: since.checked_add(timeout.max(STOP_TIMEOUT))? })
    }

    /// Whether the container is still stopping. A signal sent before the container's latest start does not
    /// count.
    pub(crate) fn is_in_progress(&self, container: &Container, now: SystemTime) -> bool {
        let started = humantime::parse_rfc3339(&container.state.started_at).ok();
        // If the start time is in the future, the clock has been set back since the start, so don't compare it with the
        // time of the signal.
        !self.has_expired(now) && started.is_none_or(|at| at <= self.since || at > now)
    }

    pub(crate) fn has_expired(&self, now: SystemTime) -> bool {
        now >= self.until
    }
}

/// Parses a `STOPSIGNAL` value into a signal number. Defaults to `SIGTERM`, as Docker does.
pub(crate) fn stop_signal(text: &str) -> i32 {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let known = || format!("SIG{name}").parse::<Signal>().map(|signal| signal as i32).ok();
    let real_time = || {
        REAL_TIME_SIGNALS.into_iter().find_map(|(end, number)| match name.strip_prefix(end)? {
            "" => Some(number),
            offset => number.checked_add(offset.parse().ok()?),
        })
    };
    text.parse().ok().or_else(known).or_else(real_time).unwrap_or(Signal::SIGTERM as i32)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(state: &str, config: &str) -> Container {
        let text = format!(r#"{{"State":{{"Running":true,{state}}},"Config":{{{config}}}}}"#);
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn backend_health_mirrors_dockers_health_check_and_paused_containers_are_unhealthy() {
        let with = |state: &str| health(&container(state, ""));
        assert_eq!(with(r#""Paused":false"#), Health::Healthy);
        assert_eq!(with(r#""Health":{"Status":"healthy"}"#), Health::Healthy);
        assert_eq!(with(r#""Health":{"Status":"starting"}"#), Health::Starting);
        for state in [r#""Health":{"Status":"unhealthy"}"#, r#""Paused":true"#] {
            assert_eq!(with(state), Health::Unhealthy, "{state}");
        }
    }

    #[test]
    fn stop_signal_names_and_numbers_are_parsed_as_docker_parses_them() {
        let names = ["", "SIGQUIT", "WINCH", "12", "sigint", "SIGRTMIN+3", "rtmin", "RTMAX-1"];
        assert_eq!(names.map(stop_signal), [15, 3, 28, 12, 2, 37, 34, 63]);
    }

    #[test]
    fn a_signalled_container_counts_as_stopping_until_it_restarts_or_a_timeout_expires() {
        let at = |time: &str| humantime::parse_rfc3339(&format!("2026-01-01T{time}Z")).unwrap();
        let started = |time: &str, config: &str| {
            container(&format!(r#""StartedAt":"2026-01-01T{time}Z""#), config)
        };
        let (running, signals) = (started("09:00:00.5", ""), [(15, at("10:00:00"))].into());
        let stop = StopPeriod::from_signals(&signals, &running).unwrap();
        assert!(stop.is_in_progress(&running, at("10:09:00")));
        assert!(!stop.is_in_progress(&running, at("10:11:00")));
        assert!(!stop.is_in_progress(&started("10:00:00.001", ""), at("10:00:01")));
        assert!(
            stop.is_in_progress(&started("23:00:00", ""), at("10:00:01")),
            "the clock was set back"
        );
        let slow = started("09:00:00", r#""StopTimeout":3600"#);
        assert!(
            StopPeriod::from_signals(&signals, &slow)
                .unwrap()
                .is_in_progress(&slow, at("10:59:00"))
        );
        assert_eq!(
            StopPeriod::from_signals(&signals, &started("09:00:00", r#""StopSignal":"QUIT""#)),
            None
        );
    }
}

//! The daemon's timers that follow the profile, and the relations between them.
//!
//! The profile `local` shortens periods, so that tests and demos don't wait for them. It must never shorten a timeout:
//! a busy machine would then fail requests.

use std::time::Duration;

use netnode_plan::host::paths;

use super::Profile;

/// Internal timer values, which depend on the profile and cannot be configured individually.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timings {
    /// How long an attach waits for the kernel before it continues in the background.
    pub(crate) attach_timeout: Duration,
    /// How often this host's published rows are compared with its actual endpoints. A row that is wrong in two
    /// comparisons is rewritten.
    pub(crate) own_rows_period: Duration,
    /// The interval between two full comparisons with the kernel, which repair what other programs changed.
    pub(crate) reconcile_period: Duration,
    /// How often the host's links and addresses are reread even if the kernel has reported no change.
    pub(crate) survey_period: Duration,
    /// The interval between two routine tests of paths to other hosts.
    pub(crate) path_test_period: Duration,
    /// The interval between checks for a duplicate of this node, and for hosts that reject this node.
    pub(crate) monitor_period: Duration,
    /// How long a node that starts alone waits before it treats the other hosts as failed.
    pub(crate) alone_after: Duration,
    /// How long after its first contact with another host a node assumes that it has the rows of all hosts.
    pub(crate) rows_complete_after: Duration,
    /// The interval between two searches for endpoints and services that no Docker container uses.
    pub(crate) docker_cleanup_period: Duration,
    /// The timeout for a WireGuard handshake, chosen to expire just before one of the 500 ms ticks.
    pub(crate) handshake_timeout: Duration,
}

impl Timings {
    const DEFAULT: Self = Self {
        attach_timeout: Duration::from_secs(5),
        own_rows_period: Duration::from_secs(6),
        reconcile_period: Duration::from_secs(10),
        survey_period: Duration::from_secs(10),
        path_test_period: paths::PERIOD,
        monitor_period: Duration::from_secs(5),
        alone_after: Duration::from_secs(10),
        rows_complete_after: Duration::from_secs(20),
        docker_cleanup_period: Duration::from_mins(1),
        handshake_timeout: Duration::from_millis(900),
    };

    const LOCAL: Self = Self {
        reconcile_period: Duration::from_secs(4),
        survey_period: Duration::from_secs(2),
        path_test_period: Duration::from_secs(3),
        monitor_period: Duration::from_secs(1),
        alone_after: Duration::from_secs(4),
        rows_complete_after: Duration::from_secs(8),
        docker_cleanup_period: Duration::from_secs(15),
        ..Self::DEFAULT
    };

    pub(crate) fn of(profile: Profile) -> Self {
        match profile {
            Profile::Local => Self::LOCAL,
            Profile::Lan => Self::DEFAULT,
            Profile::Wan => {
                Self { handshake_timeout: Duration::from_millis(1_900), ..Self::DEFAULT }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Settings;

    #[test]
    fn the_timers_of_each_profile_are_consistent() {
        for profile in [Profile::Local, Profile::Lan, Profile::Wan] {
            let (timings, node) = (Timings::of(profile), Settings::of_profile(profile).node);
            let relations = [
                (
                    timings.own_rows_period > timings.attach_timeout,
                    "an attach publishes its row before that row is compared twice",
                ),
                (
                    timings.alone_after > node.gossip.probe_period + node.gossip.suspicion,
                    "a node that starts waits for a peer as long as a running node does",
                ),
                (
                    timings.rows_complete_after >= node.compare_interval * 8,
                    "tables are compared several times before missing rows count as deleted",
                ),
                (
                    timings.docker_cleanup_period > netnode_docker::FORGOTTEN_AFTER,
                    "a cleanup ends before the next one begins",
                ),
                (
                    timings.attach_timeout >= Timings::DEFAULT.attach_timeout,
                    "no profile shortens a timeout",
                ),
            ];
            for (holds, relation) in relations {
                assert!(holds, "{profile:?}: {relation}");
            }
        }
    }
}

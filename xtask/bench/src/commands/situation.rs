//! The clusters on which the commands are timed.

use std::fmt;

use clap::ValueEnum;
use serde::Deserialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Situation {
    /// Three hosts, 30 containers, 5 networks, 1,000 rows, and Compose projects of 5 services
    Usual,
    /// Three hosts, 300 containers, 100 networks, 10,000 rows, and Compose projects of 50 services
    Large,
    /// As `usual`, with one host off
    UsualOff,
    /// As `large`, with one host off; only the commands that change nothing
    LargeOff,
    /// As `usual`, with 27 more hosts that have no Docker; only a new network
    ManyHosts,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    /// The containers of all hosts together.
    pub(super) containers: usize,
    pub(super) networks: usize,
    pub(super) table_rows: usize,
    /// The services of each Compose project.
    pub(super) project_services: u8,
}

impl Situation {
    pub(super) fn size(self) -> Size {
        match self {
            Self::Usual | Self::UsualOff | Self::ManyHosts => {
                Size { containers: 30, networks: 5, table_rows: 1_000, project_services: 5 }
            }
            Self::Large | Self::LargeOff => {
                Size { containers: 300, networks: 100, table_rows: 10_000, project_services: 50 }
            }
        }
    }

    pub(super) fn is_host_off(self) -> bool {
        matches!(self, Self::UsualOff | Self::LargeOff)
    }

    /// The number of hosts that run netnode, but neither Docker nor containers.
    pub(super) fn empty_hosts(self) -> usize {
        if self == Self::ManyHosts { 27 } else { 0 }
    }
}

impl fmt::Display for Situation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

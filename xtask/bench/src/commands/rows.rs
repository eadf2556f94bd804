//! Reads `rows.toml`, the table of the commands to time.

use std::fs;

use anyhow::{Context, Result};
use serde::Deserialize;
use xtask::shell::root;

use super::situation::Situation;

/// The table is read at run time, so that a new row needs no build.
pub(super) const PATH: &str = "xtask/bench/src/commands/rows.toml";
/// The factor for the rounds of a noisy group.
const NOISY_FACTOR: u16 = 7;
const QUERY_SITUATIONS: [Situation; 4] =
    [Situation::Usual, Situation::Large, Situation::UsualOff, Situation::LargeOff];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Table {
    /// Shell functions that every step can call.
    pub(super) functions: String,
    /// Steps that change nothing. Each becomes a group of its own.
    queries: Vec<Step>,
    #[serde(rename = "group")]
    pub(super) groups: Vec<Group>,
}

/// Steps that depend on each other, or that alternate in order to be compared.
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Group {
    pub(super) situations: Vec<Situation>,
    /// A group with lasting effects runs after all groups with a lower number.
    pub(super) late: u8,
    is_slow: bool,
    /// Whether the steps vary so much that they need more rounds.
    is_noisy: bool,
    #[serde(skip)]
    is_query: bool,
    /// How long the daemons must be quiet before the work of a step counts as complete.
    pub(super) quiet_ms: u64,
    /// The steps that run once before the rounds, in each round, and once after the rounds.
    pub(super) first: Vec<Step>,
    pub(super) steps: Vec<Step>,
    pub(super) last: Vec<Step>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Step {
    /// The name of the row, if it isn't the command line.
    name: Option<String>,
    /// A shell line to time.
    pub(super) time: Option<String>,
    /// A shell line that only prepares or cleans up.
    pub(super) run: Option<String>,
    /// A path of the control API, for a `GET` request to time.
    pub(super) get: Option<String>,
    /// An action on the daemon of `a` that precedes the shell line, and is timed with it.
    pub(super) daemon: Option<DaemonAction>,
    /// The routes of the control API that the step calls, separated by commas. A route is listed for one row only.
    pub(super) routes: String,
    /// Whether the step runs on the spare host instead of `a`.
    pub(super) on_spare: bool,
    /// The expected exit code.
    pub(super) exit: i32,
    /// A text that the output must contain.
    pub(super) prints: String,
    /// Whether the command's last line has two times in seconds, whose difference replaces its wall time.
    pub(super) prints_times: bool,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum DaemonAction {
    Stop,
    Start,
}

impl Table {
    pub(super) fn load() -> Result<Self> {
        let text = fs::read_to_string(root().join(PATH)).context(PATH)?;
        let mut table: Self = toml::from_str(&text).context(PATH)?;
        let queries = table.queries.drain(..).map(|step| Group {
            situations: QUERY_SITUATIONS.into(),
            is_query: true,
            quiet_ms: 30,
            steps: vec![step],
            ..Group::default()
        });
        table.groups.splice(..0, queries);
        Ok(table)
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = &Step> {
        self.groups.iter().flat_map(Group::rows)
    }
}

impl Group {
    /// To keep a run short, a slow group gets a third of the rounds. So do all changes while a host is off.
    pub(super) fn rounds(&self, situation: Situation, rounds: u16) -> u16 {
        let is_shortened = self.is_slow || situation.is_host_off() && !self.is_query;
        let rounds = if self.is_noisy { rounds * NOISY_FACTOR } else { rounds };
        if is_shortened { rounds.div_ceil(3) } else { rounds }
    }

    /// The steps that are timed.
    pub(super) fn rows(&self) -> impl Iterator<Item = &Step> {
        self.first.iter().chain(&self.steps).chain(&self.last).filter(|step| step.is_timed())
    }
}

impl Default for Group {
    fn default() -> Self {
        Self {
            situations: vec![Situation::Usual, Situation::Large, Situation::UsualOff],
            late: 0,
            is_slow: false,
            is_noisy: false,
            is_query: false,
            quiet_ms: 100,
            first: Vec::new(),
            steps: Vec::new(),
            last: Vec::new(),
        }
    }
}

impl Step {
    pub(super) fn name(&self) -> &str {
        self.name.as_deref().or(self.line()).unwrap_or(&self.routes)
    }

    pub(super) fn line(&self) -> Option<&str> {
        self.time.as_deref().or(self.run.as_deref())
    }

    pub(super) fn is_timed(&self) -> bool {
        self.run.is_none()
    }
}

#[cfg(test)]
mod tests;

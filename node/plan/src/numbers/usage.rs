//! Aggregates the usage of a space from per-node reports, and decides when to warn.
//!
//! Only nodes that are attached to a network see its endpoints, so the total requires a request to each node.

use alloc::{
    collections::{BTreeMap, BTreeSet},
    vec::Vec,
};

use netdb_core::records;
use netdb_gossip_core::{codec::Malformed, identity::NodeId};

use crate::numbers::{
    ring::{Report, Usage},
    spaces::SpaceId,
};

/// Maximum number of spaces in one request, so that the response fits in a message.
pub const MAX_ASKED: usize = 1024;

/// The threshold for the first warning.
const FILLING_PERCENT: u8 = 75;
/// The threshold for the second warning.
const SCARCE_PERCENT: u8 = 90;
/// How far usage must fall below a threshold before its warning can repeat.
const HYSTERESIS_PERCENT: u8 = 5;

/// The cluster-wide usage of an allocation pool, such as a subnet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// The count of numbers available for dynamic allocation.
    pub size: u128,
    /// How many of the dynamic numbers are in use.
    pub used: u128,
    /// How many numbers the responding nodes could allocate now.
    pub free: u128,
    /// The number of ranges in the space.
    pub ranges: u64,
    /// The nodes that hold or use a part of the space.
    pub nodes: BTreeMap<NodeId, Part>,
}

/// One node's usage of a space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Part {
    /// How many numbers the node uses, according to its report or else to the local tables.
    pub used: u128,
    /// The total length of the node's ranges.
    pub holds: u128,
    /// The number of ranges that the node holds.
    pub ranges: u64,
    /// How many numbers the node could allocate now, or `None` if it did not respond.
    pub free: Option<u128>,
}

impl Totals {
    /// Combines the local view with the nodes' reports, which take precedence.
    pub fn new(known: &Usage, reports: &BTreeMap<NodeId, Report>) -> Self {
        let mut all = Self { size: known.total.size, ..Self::default() };
        let nodes: BTreeSet<NodeId> =
            known.holders.keys().chain(known.users.keys()).chain(reports.keys()).copied().collect();
        for node in nodes {
            let share = known.holders.get(&node).copied().unwrap_or_default();
            let report = reports.get(&node);
            let named = known.users.get(&node).copied().unwrap_or(0);
            let part = Part {
                used: report.map_or(named, |report| report.used),
                holds: share.numbers,
                ranges: share.ranges,
                free: report.map(|report| report.free),
            };
            all.used += part.used;
            all.free += part.free.unwrap_or(0);
            all.ranges += part.ranges;
            if part.used > 0 || part.holds > 0 {
                all.nodes.insert(node, part);
            }
        }
        all
    }

    /// The percentage of the space in use, rounded down.
    pub fn percent(&self) -> u8 {
        percent(self.used, self.size)
    }
}

/// Percent of a space in use, rounded down.
pub fn percent(used: u128, size: u128) -> u8 {
    let part = match used.checked_mul(100) {
        Some(hundredfold) => hundredfold.checked_div(size),
        None => used.checked_div(size / 100),
    };
    u8::try_from(part.unwrap_or(100)).unwrap_or(100).min(100)
}

/// The warning level for the usage of an allocation space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Usage is below the warning thresholds.
    #[default]
    Enough,
    /// At least 75% is in use, so the operator should plan for more.
    Filling,
    /// At least 90% is in use, so the operator should act.
    Scarce,
}

impl Level {
    /// The level at this percentage in use.
    pub fn of(percent: u8) -> Self {
        match percent {
            SCARCE_PERCENT.. => Self::Scarce,
            FILLING_PERCENT.. => Self::Filling,
            _ => Self::Enough,
        }
    }
}

/// Deduplicates usage warnings, so that a level is reported only when usage rises to it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Alarm(Level);

impl Alarm {
    /// Records the current usage, and returns the level if a warning is due.
    pub fn see(&mut self, used: u128, size: u128) -> Option<Level> {
        let percent = percent(used, size);
        let level = Level::of(percent);
        if level > self.0 {
            self.0 = level;
            return Some(level);
        }
        // Lower the level only once usage is well below its threshold. Otherwise, usage that fluctuates around a
        // threshold would repeat the warning.
        self.0 = self.0.min(Level::of(percent.saturating_add(HYSTERESIS_PERCENT)));
        None
    }
}

/// Encodes a usage request for at most [`MAX_ASKED`] spaces.
pub fn question(spaces: &[SpaceId]) -> Vec<u8> {
    let spaces: Vec<Vec<u8>> = spaces.iter().map(|space| space.to_bytes()).collect();
    records::encode(&spaces)
}

/// Decodes a usage request.
///
/// # Errors
/// The bytes are malformed, or there are too many spaces.
pub fn asked(question: &[u8]) -> Result<Vec<SpaceId>, Malformed> {
    let spaces: Vec<Vec<u8>> = records::decode(question)?;
    if spaces.len() > MAX_ASKED {
        return Err(Malformed);
    }
    spaces.iter().map(|bytes| SpaceId::from_bytes(bytes).ok_or(Malformed)).collect()
}

/// Encodes a response, with one report per requested space, in order. An unknown space has `None`.
pub fn answer(reports: &[Option<Report>]) -> Vec<u8> {
    records::encode(&reports)
}

/// Decodes a usage response.
///
/// # Errors
/// The bytes are malformed.
pub fn answered(answer: &[u8]) -> Result<Vec<Option<Report>>, Malformed> {
    records::decode(answer)
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::{
        numbers::ring::{Figures, Share},
        records::NetworkId,
    };

    fn node(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    #[test]
    fn pool_usage_prefers_each_nodes_own_report_to_counts_from_the_local_tables() {
        let share = |numbers| Share { numbers, ranges: 1 };
        let known = Usage {
            total: Figures { size: 100, ..Figures::default() },
            holders: [(node(1), share(60)), (node(2), share(40))].into(),
            users: [(node(2), 7), (node(3), 2)].into(),
            holes: 0,
        };
        let reports = [
            (node(1), Report { used: 50, free: 10 }),
            (node(3), Report { used: 3, free: 0 }),
            (node(4), Report::default()),
        ];
        let all = Totals::new(&known, &reports.into());
        assert_eq!((all.used, all.free, all.ranges, all.percent()), (60, 10, 2, 60));
        let parts: Vec<_> =
            all.nodes.iter().map(|(n, p)| (n.0[0], p.used, p.holds, p.free)).collect();
        let expected = [(1, 50, 60, Some(10)), (2, 7, 40, None), (3, 3, 0, Some(0))];
        assert_eq!(parts, expected);
    }

    #[test]
    fn pool_usage_warning_is_raised_once_per_threshold_with_hysteresis() {
        let mut alarm = Alarm::default();
        let mut see = |used| alarm.see(used, 100);
        assert_eq!(see(74), None);
        assert_eq!(see(75), Some(Level::Filling));
        assert_eq!(see(76), None);
        assert_eq!(see(74), None);
        assert_eq!(see(75), None, "it only swayed");
        assert_eq!(see(90), Some(Level::Scarce));
        assert_eq!(see(100), None);
        assert_eq!(see(84), None);
        assert_eq!(see(90), Some(Level::Scarce));
        assert_eq!(see(3), None);
        assert_eq!(see(95), Some(Level::Scarce), "the lower level is part of it");
    }

    #[test]
    fn pool_usage_percentage_is_rounded_down_and_at_most_100() {
        assert_eq!(percent(3, 4), 75);
        assert_eq!(percent(899, 1000), 89);
        assert_eq!(percent(0, 0), 100);
        assert_eq!(percent(7, 6), 100);
        assert_eq!(percent(u128::MAX, u128::MAX), 100);
        assert_eq!(percent(u128::MAX / 2, u128::MAX), 50);
    }

    #[test]
    fn usage_requests_and_responses_round_trip() {
        let spaces = vec![SpaceId::Vni, SpaceId::Subnet(NetworkId([7; 16]), 1)];
        assert_eq!(asked(&question(&spaces)), Ok(spaces));
        let most = vec![SpaceId::Subnet(NetworkId([7; 16]), 1); MAX_ASKED];
        assert!(question(&most).len() <= netdb_core::node::MAX_REQUEST);
        assert_eq!(asked(&question(&[most, vec![SpaceId::Vni]].concat())), Err(Malformed));
        let full = Report { used: u128::MAX, free: u128::MAX };
        let reports = vec![Some(full); MAX_ASKED];
        assert!(answer(&reports).len() <= netdb_core::node::MAX_REQUEST);
        assert_eq!(answered(&answer(&reports)), Ok(reports));
        assert_eq!(asked(&[0xff; 9]), Err(Malformed));
    }
}

//! Measurements of other implementations, with the conditions under which they were taken, for comparison with
//! netnode's results.
//!
//! These values are constants; xtask measured none of them.

use super::figure::Figure;

/// A reference value of another implementation, in the unit of the figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Anchor {
    pub(crate) peer: &'static str,
    pub(crate) figure: Figure,
    pub(crate) nodes: usize,
    pub(crate) loss: u8,
    pub(crate) median: u64,
    pub(crate) tail: Option<u64>,
}

/// The implementation that most reference values come from.
pub(crate) const NETWORKDB: &str = "NetworkDB";

const fn anchor(figure: Figure, nodes: usize, loss: u8, median: u64, tail: Option<u64>) -> Anchor {
    Anchor { peer: NETWORKDB, figure, nodes, loss, median, tail }
}

/// A reference value from three serf 0.9 agents on the loopback (LAN profile, encrypted). It has the same source as the
/// `NetworkDB` values.
const fn serf(figure: Figure, median: u64) -> Anchor {
    Anchor { peer: "serf", figure, nodes: 3, loss: 0, median, tail: None }
}

const MS: u64 = 1_000;

/// Reference results of Docker's `NetworkDB` (moby master, August 2026), measured in virtual time with a one-way delay
/// of 1 ms and a partition of 60 s. Each has the median, and the 99th percentile or maximum. Metrics that are
/// unavailable for `NetworkDB` come from serf instead.
const ANCHORS: &[Anchor] = &[
    anchor(Figure::Create, 5, 0, 159 * MS, Some(383 * MS)),
    anchor(Figure::Create, 10, 0, 304 * MS, Some(539 * MS)),
    anchor(Figure::Create, 25, 0, 457 * MS, Some(672 * MS)),
    anchor(Figure::Create, 50, 0, 556 * MS, Some(973 * MS)),
    anchor(Figure::Create, 100, 0, 671 * MS, Some(961 * MS)),
    anchor(Figure::Create, 25, 5, 468 * MS, Some(836 * MS)),
    anchor(Figure::Create, 100, 5, 692 * MS, Some(989 * MS)),
    anchor(Figure::Create, 25, 20, 566 * MS, Some(890 * MS)),
    anchor(Figure::Create, 100, 20, 842 * MS, Some(1_196 * MS)),
    anchor(Figure::Burst, 10, 0, 52_800 * MS, Some(62_000 * MS)),
    anchor(Figure::Burst, 25, 0, 86_800 * MS, Some(98_000 * MS)),
    anchor(Figure::BurstBytes, 25, 0, 163_000_000, None),
    anchor(Figure::Hidden, 10, 0, 5_600 * MS, Some(9_900 * MS)),
    anchor(Figure::Hidden, 25, 0, 7_400 * MS, Some(9_400 * MS)),
    anchor(Figure::Hidden, 50, 0, 8_600 * MS, Some(12_100 * MS)),
    anchor(Figure::BackStarted, 10, 0, 5_800 * MS, Some(6_800 * MS)),
    anchor(Figure::BackStarted, 25, 0, 6_100 * MS, Some(6_700 * MS)),
    anchor(Figure::Heal, 10, 0, 14_500 * MS, Some(35_000 * MS)),
    anchor(Figure::Heal, 25, 0, 16_400 * MS, Some(30_000 * MS)),
    anchor(Figure::IdleBytes, 50, 0, 166, None),
    anchor(Figure::IdleBytes, 200, 0, 202, None),
    // Use serf's values here, because NetworkDB runs inside dockerd, so its own memory and CPU time can't be measured.
    serf(Figure::IdleCpu, 2_000),
    serf(Figure::IdleMemory, 15_518_924),
];

/// Returns the reference result for this metric and loss rate that was measured with the cluster size closest to
/// `nodes`.
pub(crate) fn nearest(figure: Figure, nodes: usize, loss: u8) -> Option<Anchor> {
    let same = ANCHORS.iter().filter(|anchor| anchor.figure == figure && anchor.loss == loss);
    same.min_by_key(|anchor| anchor.nodes.abs_diff(nodes)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_value_is_chosen_by_equal_loss_and_nearest_cluster_size() {
        let found = nearest(Figure::Create, 24, 5).unwrap();
        assert_eq!((found.nodes, found.median), (25, 468_000));
        assert_eq!(nearest(Figure::IdleBytes, 25, 0).unwrap().nodes, 50);
        assert_eq!(nearest(Figure::Burst, 25, 5), None);
        assert_eq!(nearest(Figure::IdleMemory, 25, 0).unwrap().peer, "serf");
        assert_eq!(nearest(Figure::FullMemory, 25, 0), None);
    }
}

//! Counts rare situations that few simulation runs reach, so that a long series of runs can show that it has covered
//! them.

use super::World;

/// A host took over the address range of a host that was gone.
pub(crate) const TAKEOVER: &str = "range takeovers";
/// Counts how often an address that was allocated twice was taken away from one of its two users.
pub(crate) const DUPLICATE_REPAIR: &str = "duplicates";
/// A running host discarded tombstones.
const TOMBSTONE_EXPIRY: &str = "tombstone expiries";
/// Two hosts that had declared each other failed met again.
const MERGE: &str = "merges after a partition";

/// The names under which a run's report counts the rare situations. A situation that never occurred is missing from the
/// report.
pub const RARE_STATES: [&str; 4] = [TAKEOVER, DUPLICATE_REPAIR, TOMBSTONE_EXPIRY, MERGE];

/// The number of networks, live rows and tombstones on the observed host.
pub(super) type StoreSize = [usize; 3];

/// The host on which tombstone expiry is counted. One host is enough, because tombstones expire on all hosts.
const OBSERVED_HOST: usize = 0;

impl World {
    /// Counts tombstone expiries; called once per virtual second. A drop in tombstones counts only if the numbers of
    /// networks and rows are unchanged, because removing a network or rewriting a key also removes tombstones.
    pub(super) fn count_tombstone_expiry(&mut self) {
        let size = self.node(OBSERVED_HOST).map(|node| {
            node.networks().iter().fold([0; 3], |[networks, rows, tombstones], it| {
                [networks + 1, rows + it.entries, tombstones + it.tombstones]
            })
        });
        if let Some((before, now)) = std::mem::replace(&mut self.store_size, size).zip(size)
            && let ([same_before @ .., had], [same_now @ .., has]) = (before, now)
            && same_before == same_now
            && has < had
        {
            self.figures.count(TOMBSTONE_EXPIRY);
        }
    }

    /// Called when `observer` sees `subject` alive again after declaring it failed. Counts a healed partition if
    /// `subject` had also declared `observer` failed.
    pub(super) fn count_merge(&mut self, observer: usize, subject: usize) {
        if self.sightings.failed.contains_key(&(subject, observer)) {
            self.figures.count(MERGE);
        }
    }
}

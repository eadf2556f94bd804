//! A simulated disk: an ordered map of byte strings with atomic group commit and write latency.
//!
//! A crash loses all queued commits. The group of commits that is being written is stored either completely or not at
//! all. A disk can be kept, wiped, or replaced by an older copy of itself.

use std::{collections::BTreeMap, mem, time::Duration};

use netdb_core::node::DiskOp;
use netdb_gossip_core::time::Time;

use super::content::{Common, Content};
use crate::seed::{Draws, MILLION};

/// The time of a commit in microseconds, like that of a solid-state disk with a flush.
const MIN_COMMIT_US: u64 = 300;
const MAX_COMMIT_US: u64 = 2_000;
/// The maximum latency of a slow commit (one in a hundred), in microseconds.
const MAX_SLOW_COMMIT_US: u64 = 30_000;

struct Commit {
    id: u64,
    ops: Vec<DiskOp>,
}

/// A simulated disk with group commit.
pub struct Disk {
    content: Content,
    /// The group of commits that is being written.
    writing: Vec<Commit>,
    waiting: Vec<Commit>,
    /// When the commits in `writing` become durable.
    due: Time,
    stalled: bool,
    draws: Draws,
}

impl Disk {
    /// An empty disk.
    pub fn new(draws: Draws) -> Self {
        Self {
            content: Content::default(),
            writing: Vec::new(),
            waiting: Vec::new(),
            due: Time(0),
            stalled: false,
            draws,
        }
    }

    /// The durable content.
    pub fn content(&self) -> &Content {
        &self.content
    }

    /// Returns the cluster-wide records, including the effects of pending commits.
    pub fn common(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut all = self.content.clone();
        let commits = self.writing.iter().chain(&self.waiting);
        commits.flat_map(|commit| commit.ops.clone()).for_each(|op| all.apply(op));
        let ops = all.iter().map(|(key, value)| (key.clone(), Some(value.clone())));
        let common = ops.map(|(key, value)| DiskOp { key, value }).filter(DiskOp::is_common);
        common.filter_map(|op| Some((op.key, op.value?))).collect()
    }

    /// Replaces all records on the disk. The host's process must not be running.
    pub fn replace(&mut self, content: Content) {
        self.content = content;
    }

    /// Stores these records, shared with other disks.
    pub fn share(&mut self, common: &Common) {
        self.content.share(common);
    }

    /// Writes immediately, as `init` and `join` do before the first start.
    pub fn write_now(&mut self, ops: Vec<DiskOp>) {
        for op in ops {
            self.content.apply(op);
        }
    }

    /// Queues a commit. If the commit starts a new group write, returns the time at which that group will be durable.
    pub fn commit(&mut self, now: Time, id: u64, ops: Vec<DiskOp>) -> Option<Time> {
        self.waiting.push(Commit { id, ops });
        self.start_group(now)
    }

    fn start_group(&mut self, now: Time) -> Option<Time> {
        if self.stalled || !self.writing.is_empty() || self.waiting.is_empty() {
            return None;
        }
        self.writing = mem::take(&mut self.waiting);
        let slow = self.draws.chance(MILLION / 100);
        let high = if slow { MAX_SLOW_COMMIT_US } else { MAX_COMMIT_US };
        self.due = now + Duration::from_micros(self.draws.between(MIN_COMMIT_US, high));
        Some(self.due)
    }

    /// Completes the current group of commits. Returns their IDs, and when the next group will be durable.
    pub fn written(&mut self, now: Time) -> (Vec<u64>, Option<Time>) {
        if self.stalled || now != self.due {
            // Complete nothing: either this completion event was scheduled for a different group of commits, or the
            // disk is stalled and the group must wait until it recovers.
            return (Vec::new(), None);
        }
        let mut ids = Vec::with_capacity(self.writing.len());
        for commit in mem::take(&mut self.writing) {
            ids.push(commit.id);
            commit.ops.into_iter().for_each(|op| self.content.apply(op));
        }
        (ids, self.start_group(now))
    }

    /// Stalls all writes, as on a full or read-only disk, or ends the stall. When a stall ends, returns the time at
    /// which the delayed group of commits will be durable.
    pub fn stall(&mut self, now: Time, stalled: bool) -> Option<Time> {
        let was = mem::replace(&mut self.stalled, stalled);
        if !was || stalled {
            return None;
        }
        let mut back = mem::take(&mut self.writing);
        back.append(&mut self.waiting);
        self.waiting = back;
        self.start_group(now)
    }

    /// Simulates a crash: queued commits are lost, and the group being written is either stored or lost at
    /// random.
    pub fn crash(&mut self) {
        self.waiting.clear();
        let writing = mem::take(&mut self.writing);
        if self.draws.chance(MILLION / 2) && !self.stalled {
            for commit in writing {
                commit.ops.into_iter().for_each(|op| self.content.apply(op));
            }
        }
    }

    /// Whether a commit is not durable yet.
    pub fn is_behind(&self) -> bool {
        !self.writing.is_empty() || !self.waiting.is_empty()
    }

    /// Simulates a graceful exit: writes all pending commits, unless the disk is stalled.
    pub fn flush(&mut self) {
        if self.stalled {
            return self.crash();
        }
        let first = mem::take(&mut self.writing);
        for commit in first.into_iter().chain(mem::take(&mut self.waiting)) {
            commit.ops.into_iter().for_each(|op| self.content.apply(op));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seed::Seed;

    fn put(key: u8, value: u8) -> Vec<DiskOp> {
        vec![DiskOp { key: vec![key], value: Some(vec![value]) }]
    }

    #[test]
    fn commits_during_a_write_are_grouped_into_the_next_write() {
        let mut disk = Disk::new(Seed(1).stream("disk", 0));
        let first = disk.commit(Time(0), 1, put(1, 1));
        assert_eq!(disk.commit(Time(1), 2, put(2, 2)), None);
        assert_eq!(disk.commit(Time(2), 3, put(1, 3)), None);
        assert!(disk.content().iter().next().is_none(), "nothing is durable yet");
        let (ids, next) = disk.written(first.unwrap());
        assert_eq!(ids, [1]);
        assert_eq!(disk.written(Time(1)), (vec![], None), "not yet");
        assert_eq!(disk.written(next.unwrap()), (vec![2, 3], None));
        assert_eq!(disk.content().iter().next(), Some((&vec![1], &vec![3])));
    }

    #[test]
    fn a_crash_stores_the_write_in_progress_fully_or_not_at_all_and_drops_queued_commits() {
        let (mut kept, mut lost) = (0, 0);
        for seed in 0..64 {
            let mut disk = Disk::new(Seed(seed).stream("disk", 0));
            let ops = [put(1, 1), put(2, 2)].concat();
            disk.commit(Time(0), 1, ops);
            disk.commit(Time(0), 2, put(3, 3));
            disk.crash();
            match disk.content().iter().count() {
                0 => lost += 1,
                2 => kept += 1,
                other => panic!("{other} records of a group of 2"),
            }
        }
        assert!(kept > 10 && lost > 10);
    }

    #[test]
    fn a_full_disk_delays_commits_until_space_is_available() {
        let mut disk = Disk::new(Seed(1).stream("disk", 0));
        let first = disk.commit(Time(0), 1, put(1, 1)).unwrap();
        disk.stall(Time(0), true);
        assert_eq!(disk.commit(Time(1), 2, put(2, 2)), None);
        assert_eq!(disk.written(first), (vec![], None));
        let due = disk.stall(Time(90_000), false).unwrap();
        assert!(disk.is_behind());
        assert_eq!(disk.written(due), (vec![1, 2], None));
        assert!(!disk.is_behind());
        disk.commit(due, 3, put(3, 3));
        disk.stall(due, true);
        disk.flush();
        assert_eq!(disk.content().iter().count(), 2, "there was no room to the end");
    }
}

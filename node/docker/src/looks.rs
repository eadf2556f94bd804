//! Which containers have to be looked at: decides only.
//!
//! One task at a time looks at a container, and once more if something has happened meanwhile: the latest look is the last
//! one to change anything.

use std::collections::{BTreeMap, BTreeSet};

use crate::health::Signals;

/// Containers that are looked at at the same time: the engine tells about one only once it has started.
const MAX_LOOKS: usize = 64;
/// Containers that wait for a look. When there are more, events wait in the socket.
const MAX_WAITING: usize = 4096;

/// News of a container that is still to be looked at.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct News {
    /// The engine's id of the network that it is just being connected to.
    pub(crate) connects_to: Option<String>,
    pub(crate) signals: Signals,
    /// How many looks in a row have failed.
    pub(crate) failures: usize,
}

/// Containers by their ids.
#[derive(Debug, Default)]
pub(crate) struct Looks {
    waiting: BTreeMap<String, News>,
    /// Containers that a task looks at.
    busy: BTreeSet<String>,
}

impl Looks {
    /// Whether there is room for another event.
    pub(crate) fn has_room(&self) -> bool {
        self.waiting.len() < MAX_WAITING
    }

    /// Something has happened to a container.
    pub(crate) fn want(&mut self, id: String, news: News) {
        let there = self.waiting.entry(id).or_insert_with(|| news.clone());
        there.connects_to = news.connects_to.or_else(|| there.connects_to.take());
        there.failures = there.failures.min(news.failures);
        for (signal, at) in news.signals {
            there.signals.entry(signal).and_modify(|last| *last = at.max(*last)).or_insert(at);
        }
    }

    /// The next container to look at.
    pub(crate) fn begin(&mut self) -> Option<(String, News)> {
        let mut free = self.waiting.keys().filter(|id| !self.busy.contains(*id));
        let id = free.next().filter(|_| self.busy.len() < MAX_LOOKS)?.clone();
        self.busy.insert(id.clone());
        self.waiting.remove_entry(&id)
    }

    /// A container was looked at.
    pub(crate) fn done(&mut self, id: &str) {
        self.busy.remove(id);
    }

    /// A task has panicked, and can't say what it looked at.
    pub(crate) fn lost(&mut self) {
        self.busy.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    fn signal(signal: i32) -> News {
        News { signals: [(signal, UNIX_EPOCH)].into(), ..News::default() }
    }

    #[test]
    fn one_look_at_a_time_and_another_after_news() {
        let mut looks = Looks::default();
        looks.want("a".into(), News { connects_to: Some("n".into()), ..News::default() });
        looks.want("a".into(), signal(15));
        looks.want("a".into(), signal(1));
        let (id, news) = looks.begin().unwrap();
        assert_eq!(news.connects_to.as_deref(), Some("n"));
        assert!(news.signals.into_keys().eq([1, 15]));
        looks.want("a".into(), News::default());
        assert_eq!(looks.begin(), None);
        looks.done(&id);
        assert_eq!(looks.begin(), Some((id, News::default())));
        assert_eq!(looks.begin(), None);
    }

    #[test]
    fn there_are_bounds() {
        let mut looks = Looks::default();
        for n in 0..MAX_WAITING {
            assert!(looks.has_room());
            looks.want(n.to_string(), News::default());
        }
        assert!(!looks.has_room());
        assert_eq!(std::iter::from_fn(|| looks.begin()).count(), MAX_LOOKS);
    }
}

//! Which containers have to be looked at: decides only.
//!
//! One task at a time looks at a container, and once more if something has happened meanwhile: the latest look is the last
//! one to change anything.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use crate::health::Signals;

/// Pauses after looks that failed, in milliseconds: a name may still be an earlier container's, netnode busy, or the disk
/// full. The last one is repeated.
const AGAIN_MS: [u64; 7] = [100, 1000, 2000, 5000, 5000, 5000, 15_000];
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
    /// The look before this one failed, and may have left something half done.
    pub(crate) has_failed: bool,
    /// How often it was put off since the last event.
    pub(crate) tries: usize,
}

/// Containers by their ids.
#[derive(Debug, Default)]
pub(crate) struct Looks {
    waiting: BTreeMap<String, News>,
    /// Containers that a task looks at.
    busy: BTreeSet<String>,
    /// Looks that are to be repeated, and when.
    later: BTreeMap<String, (Instant, News)>,
}

impl Looks {
    /// Whether there is room for another event.
    pub(crate) fn has_room(&self) -> bool {
        self.waiting.len() < MAX_WAITING
    }

    /// Something has happened to a container.
    pub(crate) fn want(&mut self, id: String, news: News) {
        let put_off = self.later.remove(&id).map(|(_, news)| News { tries: 0, ..news });
        let there = self.waiting.entry(id).or_insert_with(|| put_off.unwrap_or_default());
        there.connects_to = news.connects_to.or_else(|| there.connects_to.take());
        there.has_failed |= news.has_failed;
        for (signal, at) in news.signals {
            there.signals.entry(signal).and_modify(|last| *last = at.max(*last)).or_insert(at);
        }
    }

    /// The next container to look at.
    pub(crate) fn begin(&mut self, now: Instant) -> Option<(String, News)> {
        let due = self.later.extract_if(.., |_, (at, _)| *at <= now);
        self.waiting.extend(due.map(|(id, (_, news))| (id, news)));
        let mut free = self.waiting.keys().filter(|id| !self.busy.contains(*id));
        let id = free.next().filter(|_| self.busy.len() < MAX_LOOKS)?.clone();
        self.busy.insert(id.clone());
        self.waiting.remove_entry(&id)
    }

    /// A container was looked at. With `again`, the look is repeated after a pause, or with the next event.
    pub(crate) fn done(&mut self, id: String, again: Option<News>, now: Instant) {
        self.busy.remove(&id);
        let Some(news) = again else { return };
        let pause_ms = AGAIN_MS.get(news.tries).or(AGAIN_MS.last()).copied().unwrap_or_default();
        let news = News { connects_to: None, tries: news.tries.saturating_add(1), ..news };
        if self.waiting.contains_key(&id) {
            self.want(id, news);
        } else {
            self.later.insert(id, (now + Duration::from_millis(pause_ms), news));
        }
    }

    /// When the next look is to be repeated.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.later.values().map(|(at, _)| *at).min()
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
        let (id, news) = looks.begin(Instant::now()).unwrap();
        assert_eq!(news.connects_to.as_deref(), Some("n"));
        assert!(news.signals.into_keys().eq([1, 15]));
        looks.want("a".into(), News::default());
        assert_eq!(looks.begin(Instant::now()), None);
        looks.done(id.clone(), None, Instant::now());
        assert_eq!(looks.begin(Instant::now()), Some((id, News::default())));
        assert_eq!(looks.begin(Instant::now()), None);
    }

    #[test]
    fn a_look_that_fails_is_repeated_for_ever_and_once_at_a_time() {
        let (mut looks, mut now) = (Looks::default(), Instant::now());
        looks.want("a".into(), signal(15));
        for round in 0..20 {
            let (id, news) = looks.begin(now).unwrap();
            assert!(news.signals.contains_key(&15) && news.has_failed == (round > 0));
            looks.done(id, Some(News { has_failed: true, ..news }), now);
            assert_eq!(looks.begin(now), None);
            if round == 10 {
                looks.want("a".into(), News::default());
                assert_eq!(looks.next_due(), None);
            } else {
                now = looks.next_due().unwrap();
            }
        }
    }

    #[test]
    fn there_are_bounds() {
        let mut looks = Looks::default();
        for n in 0..MAX_WAITING {
            assert!(looks.has_room());
            looks.want(n.to_string(), News::default());
        }
        assert!(!looks.has_room());
        assert_eq!(std::iter::from_fn(|| looks.begin(Instant::now())).count(), MAX_LOOKS);
    }
}

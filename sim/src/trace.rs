//! The trace of a run: its events in order, hashed into one number that must be equal for two runs with the same seed.
//!
//! The hash covers the events rather than their printed form, so printing a trace never changes the hash.

use std::{fmt, hash::Hasher};

use netdb_gossip_core::time::Time;
use siphasher::sip::SipHasher13;

/// Hashes the events of a simulation run, and passes each event to an optional `Reader`.
#[derive(Default)]
pub struct Trace {
    hash: SipHasher13,
    events: u64,
    reader: Option<Box<dyn Reader>>,
}

/// A reader of all events of a run.
pub trait Reader: Send + Sync {
    /// Handles an event; returns false to unsubscribe.
    fn event(&mut self, event: &Event<'_>) -> bool;
}

/// The value passed as the remote host of an event that involves no second host.
pub const NOBODY: u64 = u64::MAX;

/// One event of a trace.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    /// The virtual time of the event.
    pub at: Time,
    /// The kind of event, in one word.
    pub what: &'a str,
    /// The host on which the event occurred; `None` for global events.
    pub host: Option<usize>,
    /// The host at the other end, if there is one.
    pub other: Option<usize>,
    /// The payload size in bytes.
    pub bytes: usize,
    /// The event's description, without the kind and the host.
    pub words: &'a str,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({} events, {:016x})", self.events, self.hash())
    }
}

impl Trace {
    /// Passes every event to `reader`, until the reader returns false.
    pub fn show_to(&mut self, reader: Box<dyn Reader>) {
        self.reader = Some(reader);
    }

    /// Records an event: its time, kind, host, the host at the other end, and its payload.
    pub fn event(&mut self, at: Time, what: &'static str, host: usize, other: u64, bytes: &[u8]) {
        self.events += 1;
        self.hash.write_u64(at.0);
        self.hash.write(what.as_bytes());
        self.hash.write_u64(host as u64);
        self.hash.write_u64(other);
        self.hash.write(bytes);
        if self.reader.is_none() {
            return;
        }
        let size = bytes.len();
        let (words, between) = match what {
            "packet" | "stream" => (format!("from n{other}, {size} B"), true),
            "dialled" => (format!("by n{other}"), true),
            "broken" | "lost" if other != NOBODY => (format!("to n{other}"), true),
            "durable" => (format!("commit {other}"), false),
            "action" => (format!("{other}"), false),
            _ => (String::new(), false),
        };
        let other = usize::try_from(other).ok().filter(|_| between);
        // An action of the scenario script belongs to no host.
        let host = (what != "action").then_some(host);
        self.show(&Event { at, what, host, other, bytes: size, words: &words });
    }

    /// Records an action of the script or a report of a node; the text is hashed.
    pub fn note(&mut self, at: Time, text: fmt::Arguments<'_>) {
        self.events += 1;
        let text = text.to_string();
        self.hash.write_u64(at.0);
        self.hash.write(text.as_bytes());
        if self.reader.is_none() {
            return;
        }
        let (what, rest) = text.split_once(' ').unwrap_or((&text, ""));
        let rest = rest.trim_start();
        let (first, after) = rest.split_once(' ').unwrap_or((rest, ""));
        let host = host(first);
        let words = if host.is_some() { after } else { rest };
        let other = words.split(|c: char| !c.is_ascii_alphanumeric()).find_map(self::host);
        self.show(&Event { at, what, host, other, bytes: 0, words });
    }

    /// Records a table event that a host's watcher has received. `words` builds the event's description, and is called
    /// only if a `Reader` is subscribed.
    pub fn watch_event(
        &mut self,
        at: Time,
        host: usize,
        mark: u64,
        words: impl FnOnce() -> String,
    ) {
        self.events += 1;
        self.hash.write_u64(at.0);
        self.hash.write_u64(host as u64);
        self.hash.write_u64(mark);
        if self.reader.is_some() {
            let words = words();
            let host = Some(host);
            self.show(&Event { at, what: "told", host, other: None, bytes: 0, words: &words });
        }
    }

    fn show(&mut self, event: &Event<'_>) {
        if let Some(reader) = &mut self.reader
            && !reader.event(event)
        {
            self.reader = None;
        }
    }

    /// The number of events so far.
    pub fn events(&self) -> u64 {
        self.events
    }

    /// The hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash.finish()
    }
}

/// Parses a host name such as `n12` into the host's index.
fn host(word: &str) -> Option<usize> {
    word.strip_prefix('n')?.parse().ok()
}

impl Event<'_> {
    /// Whether the event is relevant to `host`: the host is at either end of the event, or the event is global.
    pub fn concerns(&self, host: usize) -> bool {
        self.host.is_none_or(|at| at == host) || self.other == Some(host)
    }
}

impl fmt::Display for Event<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (seconds, micros) = (self.at.0 / 1_000_000, self.at.0 % 1_000_000);
        let host = self.host.map_or_default(|host| format!("n{host}"));
        let line = format!("{seconds:>6}.{micros:06}  {:<9} {host:<5} {}", self.what, self.words);
        f.write_str(line.trim_end())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    /// A trace reader that collects formatted events, and unsubscribes once it has the given number of lines.
    struct Keeper(Arc<Mutex<Vec<String>>>, usize);

    impl Reader for Keeper {
        fn event(&mut self, event: &Event<'_>) -> bool {
            let mut lines = self.0.lock().unwrap();
            lines.push(format!("{event} {}", event.concerns(3)));
            lines.len() < self.1
        }
    }

    fn fill(trace: &mut Trace) {
        trace.event(Time(1_000_002), "packet", 3, 5, b"abc");
        trace.event(Time(1_000_003), "timer", 5, 0, b"");
        trace.event(Time(1_000_003), "lost", 5, 3, b"");
        trace.event(Time(1_000_003), "lost", 5, NOBODY, b"");
        trace.note(Time(1_000_004), format_args!("member    n5 sees n3 Failed"));
        trace.note(Time(1_000_005), format_args!("partition [[3], [5]]"));
        trace.watch_event(Time(1_000_006), 12, 7, || "created net/x".into());
    }

    fn read(most: usize) -> (Vec<String>, u64) {
        let lines = Arc::new(Mutex::new(Vec::new()));
        let mut trace = Trace::default();
        trace.show_to(Box::new(Keeper(Arc::clone(&lines), most)));
        fill(&mut trace);
        (lines.lock().unwrap().clone(), trace.hash())
    }

    #[test]
    fn trace_lines_are_aligned_and_name_their_hosts() {
        let (lines, _) = read(usize::MAX);
        let expected = [
            "     1.000002  packet    n3    from n5, 3 B true",
            "     1.000003  timer     n5 false",
            "     1.000003  lost      n5    to n3 true",
            "     1.000003  lost      n5 false",
            "     1.000004  member    n5    sees n3 Failed true",
            "     1.000005  partition       [[3], [5]] true",
            "     1.000006  told      n12   created net/x false",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn a_trace_reader_can_stop_early_and_does_not_affect_the_hash() {
        let mut unread = Trace::default();
        fill(&mut unread);
        assert_eq!(read(usize::MAX).1, unread.hash());
        let (lines, hash) = read(2);
        assert_eq!((lines.len(), hash), (2, unread.hash()));
    }
}

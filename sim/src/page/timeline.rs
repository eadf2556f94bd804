//! The timeline of a run, taken from its trace: when each host was up, how others saw it, which links
//! were cut, and how much was sent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use super::Section;
use crate::{
    plot::{Axis, Plot, Point, SYMBOL_WIDTH, Style, float, x_of},
    report::Report,
    trace::{Event, Reader},
    world::fabric::HEADERS,
};

/// Reports of the same member state within this interval are merged into one mark.
const MERGE_WINDOW: Duration = Duration::from_secs(1);
/// The maximum number of marks of one host and kind: more would not fit into a picture.
const MAX_MARKS: usize = 2_000;
/// The height of a host's lane, in pixels.
const LANE_HEIGHT: f64 = 18.0;
/// The height of a bar within a lane, in pixels.
const BAR_HEIGHT: f64 = 8.0;

/// Records the timeline while the run goes on.
#[derive(Clone, Default)]
pub struct Recorder(Arc<Mutex<Timeline>>);

#[derive(Default)]
struct Timeline {
    /// The spans by host and kind, which is also the drawing order. Network cuts have no host.
    spans: BTreeMap<(Option<usize>, Kind), Vec<Span>>,
    /// The (observer, host) pairs in which the observer last reported the host as not alive. An "alive" report is drawn
    /// on the timeline only for these pairs, that is, only for a recovery.
    not_alive: BTreeSet<(usize, usize)>,
    /// Bytes received, by second.
    bytes: BTreeMap<u64, u64>,
    end: Duration,
}

/// An interval on the timeline: a bar, or a mark for a group of member state reports.
struct Span {
    from: Duration,
    /// The end, or `None` if the span is still open.
    to: Option<Duration>,
    tooltip: String,
    /// The number of member state reports merged into a mark; 0 for a bar.
    sightings: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Up,
    Paused,
    Cut,
    Suspect,
    Failed,
    Alive,
    Left,
}

const LEGEND: [(Kind, &str); 7] = [
    (Kind::Up, "runs"),
    (Kind::Paused, "paused"),
    (Kind::Cut, "cut"),
    (Kind::Suspect, "suspected"),
    (Kind::Failed, "called failed"),
    (Kind::Alive, "alive again"),
    (Kind::Left, "said farewell"),
];

impl Recorder {
    /// Renders the traffic and timeline sections. Open intervals end at the last recorded event.
    pub fn sections(&self, run: &Report) -> [Section; 2] {
        let timeline = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Report { scenario, nodes, seed, replay, .. } = run;
        let rates = timeline.traffic();
        let x = Axis::from_zero("virtual seconds", rates.iter().map(|rate| rate.0));
        let y = Axis::from_zero("bytes per second and node", rates.iter().map(|rate| rate.1));
        let traffic = Section {
            id: "traffic",
            title: format!("What reaches a node during {scenario} with seed {seed}"),
            description: format!(
                "Bytes per second that arrive at one of {nodes} nodes on average, datagrams and streams."
            ),
            plot: Plot::chart(&x, &y, Style::Steps, &[("bytes per second".into(), rates)]),
            head: &[],
            rows: Vec::new(),
        };
        let lanes = Section {
            id: "timeline",
            title: format!("What happened in it: {scenario}, {nodes} nodes"),
            description: format!(
                "When each host ran, what others thought of it, and when not everybody reached \
                 everybody. {} Point at a mark to read it; the trace has all of it: {replay}",
                if run.ok { "Every invariant held." } else { "An invariant broke." },
            ),
            plot: timeline.plot(),
            head: &["host", "noticed"],
            rows: timeline.marks(),
        };
        [traffic, lanes]
    }
}

impl Reader for Recorder {
    fn event(&mut self, event: &Event<'_>) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).handle_event(event);
        true
    }
}

impl Timeline {
    fn handle_event(&mut self, event: &Event<'_>) {
        let Event { what, host, words, bytes, .. } = *event;
        let at = Duration::from_micros(event.at.0);
        self.end = self.end.max(at);
        let bar = |to, tooltip| Span { from: at, to, tooltip, sightings: 0 };
        // The trace line of a pause or a stalled link ends with its duration.
        let until = || {
            let length = humantime::parse_duration(words.rsplit(' ').next().unwrap_or(words));
            Some(at.saturating_add(length.unwrap_or_default()))
        };
        match (what, host) {
            ("packet" | "stream", _) => {
                let headers = if what == "packet" { HEADERS } else { 0 };
                *self.bytes.entry(at.as_secs()).or_default() += (bytes + headers) as u64;
            }
            ("boot", Some(n)) => {
                self.spans(host, Kind::Up).push(bar(None, format!("n{n} runs")));
                self.not_alive.retain(|(observer, _)| *observer != n);
            }
            ("stop", Some(n)) => {
                for up in self.spans(host, Kind::Up).iter_mut().filter(|up| up.to.is_none()) {
                    (up.to, up.tooltip) = (Some(at), format!("n{n} runs until {words}"));
                }
            }
            ("pause", Some(n)) => {
                let tooltip = format!("n{n} is paused for {words}");
                self.spans(host, Kind::Paused).push(bar(until(), tooltip));
            }
            ("partition" | "cut" | "nat" | "clog", _) => {
                let to = if what == "clog" { until() } else { None };
                let host = host.map_or_default(|n| format!(" n{n}"));
                self.spans(None, Kind::Cut).push(bar(to, format!("{what}{host} {words}")));
            }
            ("heal", _) => {
                for cut in self.spans(None, Kind::Cut) {
                    cut.to.get_or_insert(at);
                }
            }
            ("member", _) => self.handle_sighting(at, event),
            _ => {}
        }
    }

    fn handle_sighting(&mut self, at: Duration, event: &Event<'_>) {
        let (Some(observer), Some(host)) = (event.host, event.other) else { return };
        let kind = match event.words.rsplit(' ').next() {
            Some("Suspect") => Kind::Suspect,
            Some("Failed") => Kind::Failed,
            Some("Left" | "Restarting") => Kind::Left,
            _ => Kind::Alive,
        };
        if kind != Kind::Alive {
            self.not_alive.insert((observer, host));
        } else if !self.not_alive.remove(&(observer, host)) {
            return;
        }
        let marks = self.spans(Some(host), kind);
        let recent = marks.pop_if(|mark| mark.to >= Some(at.saturating_sub(MERGE_WINDOW)));
        let (from, sightings) = recent.map_or((at, 1), |mark| (mark.from, mark.sightings + 1));
        if marks.len() < MAX_MARKS {
            let (class, first, last) = (kind.class(), from.as_secs_f64(), at.as_secs_f64());
            let tooltip =
                format!("n{host} {class} at {first:.3} s, by {sightings} nodes until {last:.3} s");
            marks.push(Span { from, to: Some(at), tooltip, sightings });
        }
    }

    fn spans(&mut self, host: Option<usize>, kind: Kind) -> &mut Vec<Span> {
        self.spans.entry((host, kind)).or_default()
    }

    fn hosts(&self) -> BTreeSet<usize> {
        self.spans.keys().filter_map(|(host, _)| *host).collect()
    }

    /// Bytes received per host on average, by second of the run.
    fn traffic(&self) -> Vec<Point> {
        let hosts = self.hosts().len().max(1) as u64;
        let seconds = self.bytes.last_key_value().map_or(0, |(last, _)| last + 1);
        let rate = |second| float(self.bytes.get(&second).map_or(0, |bytes| bytes / hosts));
        (0..seconds).map(|second| (float(second), rate(second))).collect()
    }

    /// The marks as rows of a table, by host and time.
    fn marks(&self) -> Vec<Vec<String>> {
        let mut marks = Vec::new();
        for (&(host, kind), spans) in &self.spans {
            let Some(host) = host else { continue };
            let sighted = spans.iter().filter(|span| span.sightings > 0);
            marks.extend(sighted.map(|mark| (host, mark.from, kind, &mark.tooltip)));
        }
        marks.sort();
        marks.into_iter().map(|(host, .., text)| vec![format!("n{host}"), text.clone()]).collect()
    }

    fn plot(&self) -> Plot {
        let mut plot = Plot::new();
        for (kind, name) in LEGEND {
            let left = if kind <= Kind::Cut { 0.0 } else { SYMBOL_WIDTH - 4.0 };
            plot.legend(name, |plot, (x, y)| {
                kind.draw(plot, (x + left, y), (SYMBOL_WIDTH, BAR_HEIGHT), "");
            });
        }
        let top = plot.top;
        let lanes =
            self.hosts().into_iter().zip((0..).map(|n| top + LANE_HEIGHT * (float(n) + 0.5)));
        let lanes: BTreeMap<usize, f64> = lanes.collect();
        let height = LANE_HEIGHT * float(lanes.len() as u64);
        let axis = Axis::from_zero("virtual seconds", [self.end.as_secs_f64()]);
        plot.frame(&axis, height);
        for (host, y) in &lanes {
            plot.row_label(*y, &format!("n{host}"));
        }
        for ((host, kind), spans) in &self.spans {
            let lane = host.and_then(|host| lanes.get(&host));
            let (y, height) = lane.map_or((top + height / 2.0, height), |y| (*y, BAR_HEIGHT));
            for span in spans {
                let ends = [span.from, span.to.unwrap_or(self.end)];
                let [from, to] = ends.map(|at| x_of(&axis, at.as_secs_f64()));
                // A bar thinner than a pixel would be invisible.
                kind.draw(&mut plot, (from, y), ((to - from).max(1.0), height), &span.tooltip);
            }
        }
        plot
    }
}

impl Kind {
    /// The CSS class.
    fn class(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Paused => "paused",
            Self::Cut => "cut",
            Self::Suspect => "suspect",
            Self::Failed => "failed",
            Self::Alive => "alive",
            Self::Left => "left",
        }
    }

    /// Draws a bar of this size to the right of a point, or a mark on the point.
    fn draw(self, plot: &mut Plot, (x, y): Point, size: Point, tooltip: &str) {
        let class = self.class();
        match self {
            Self::Up | Self::Paused | Self::Cut => {
                plot.rect(class, (x, y - size.1 / 2.0), size, tooltip);
            }
            Self::Suspect => plot.dot(class, (x, y), 4.0, tooltip),
            Self::Failed => plot.rect(class, (x - 2.0, y - 8.0), (4.0, 16.0), tooltip),
            Self::Alive => plot.rect(class, (x - 4.0, y - 4.0), (8.0, 8.0), tooltip),
            Self::Left => plot.dot(class, (x, y), 3.0, tooltip),
        }
    }
}

#[cfg(test)]
mod tests {
    use netdb_gossip_core::time::Time;

    use super::*;
    use crate::trace::Trace;

    #[test]
    fn a_trace_is_rendered_as_a_timeline_and_a_traffic_plot() {
        let recorder = Recorder::default();
        let mut trace = Trace::default();
        trace.show_to(Box::new(recorder.clone()));
        trace.event(Time(2_000_000), "packet", 1, 0, &[0; 72]);
        trace.event(Time(2_900_000), "stream", 1, 0, &[0; 100]);
        for (ms, note) in [
            (0, "boot n0"),
            (0, "boot n1"),
            (1_000, "member n0 sees n1 Alive"),
            (3_000, "cut n0 to n1"),
            (4_000, "pause n0 1.5s"),
            (5_000, "heal"),
            (6_000, "stop n1 Kill"),
            (7_000, "member n0 sees n1 Failed"),
            (7_500, "member n2 sees n1 Failed"),
            (8_000, "clog n0 to n1 7µs"),
            (9_000, "boot n1"),
            (10_000, "member n0 sees n1 Alive"),
            (12_000, "member n3 sees n1 Alive"),
        ] {
            trace.note(Time(ms * 1_000), format_args!("{note}"));
        }
        let timeline = recorder.0.lock().unwrap();
        let spans = timeline.spans.values().flatten();
        let spans = spans.map(|span| format!("{:?}..{:?} {}", span.from, span.to, span.tooltip));
        let expected = [
            "3s..Some(5s) cut n0 to n1",
            "8s..Some(8.000007s) clog n0 to n1 7µs",
            "0ns..None n0 runs",
            "4s..Some(5.5s) n0 is paused for 1.5s",
            "0ns..Some(6s) n1 runs until Kill",
            "9s..None n1 runs",
            "7s..Some(7.5s) n1 failed at 7.000 s, by 2 nodes until 7.500 s",
            "10s..Some(10s) n1 alive at 10.000 s, by 1 nodes until 10.000 s",
        ];
        assert_eq!(spans.collect::<Vec<_>>(), expected);
        assert_eq!(timeline.marks().len(), 2);
        assert_eq!(timeline.traffic(), [(0.0, 0.0), (1.0, 0.0), (2.0, 100.0)]);
        let svg = timeline.plot().elements;
        assert!(
            svg.contains(r#"class="up" x="62" y="85" width="341" height="8"><title>"#),
            "{svg}"
        );
        assert!(svg.contains(r#"width="1" height="36"><title>clog"#), "{svg}");
    }
}

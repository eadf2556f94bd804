//! Formats the rows of all situations, side by side or as lines for JSON.

use xtask::figures;

use super::{
    results::{Results, Sample},
    rows::Table,
    situation::Situation::{Large, LargeOff, ManyHosts, Usual, UsualOff},
};
use crate::lines::{Line, Unit};

const LEGEND: &str = "\
Each situation has three medians in milliseconds: the wall time, and netnode's CPU time on the host and on a peer, less
their idle rates. The growth is large ÷ usual, for the wall time and for the CPU time of both hosts.";
/// Less CPU time than this is mostly noise, so the growth is relative to at least this much.
const MIN_CPU_US: f64 = 1e3;

pub(super) fn table(table: &Table, results: &Results) -> String {
    let row = |name: &str| {
        let medians = [Usual, Large, UsualOff, LargeOff, ManyHosts]
            .map(|situation| results.get(&situation)?.median(name));
        let [usual, large, ..] = medians;
        let growth = usual.zip(large).map(|(usual, large)| growth(usual, large));
        let [usual, large, usual_off, large_off, many] = medians.map(cell);
        let (name, growth) = (name.to_owned(), growth.unwrap_or_default());
        let cells = [name, usual, large, growth, usual_off, large_off, many];
        medians.iter().any(Option::is_some).then_some(cells)
    };
    let head = ["row", ">usual", ">large", ">growth", ">usual-off", ">large-off", ">many-hosts"];
    let rows = figures::table(head, table.rows().filter_map(|it| row(it.name())));
    let idle = results.iter().map(|(situation, measured)| {
        let [host, peer] =
            [measured.idle.host, measured.idle.peer].map(|it| Unit::Millionths.show(it * 1e6));
        format!("{situation} {host} and {peer}")
    });
    format!("{rows}\n{LEGEND}\nIdle rates: {}.\n", Vec::from_iter(idle).join(", "))
}

pub(super) fn lines(results: &Results) -> Vec<Line> {
    let mut lines = Vec::new();
    for (situation, measured) in results {
        for (row, samples) in &measured.rows {
            let mut add = |suffix: &str, figure: fn(&Sample) -> f64| {
                let samples = Vec::from_iter(samples.iter().map(figure));
                let name = format!("{situation}: {row}{suffix}");
                lines.push(Line::new(&name, Unit::Microseconds, &samples));
            };
            add("", |it| it.wall);
            add(", CPU of the host", |it| it.host_cpu);
            add(", CPU of a peer", |it| it.peer_cpu);
        }
    }
    lines
}

fn cell(median: Option<Sample>) -> String {
    let Some(Sample { wall, host_cpu, peer_cpu }) = median else { return String::new() };
    format!("{:7.0} {:5.0} {:5.0}", wall / 1e3, host_cpu / 1e3, peer_cpu / 1e3)
}

fn growth(usual: Sample, large: Sample) -> String {
    let cpu = |it: Sample| (it.host_cpu + it.peer_cpu).max(MIN_CPU_US);
    format!("{:6.1} {:5.1}", large.wall / usual.wall, cpu(large) / cpu(usual))
}

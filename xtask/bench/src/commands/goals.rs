//! The goals for the commands, and their figures in a run.

use super::{
    results::{Measured, Results, Sample},
    situation::Situation,
};
use crate::lines::{Line, Unit};

const SIZES: &[Situation] = &[Situation::Usual, Situation::Large];
const HOST_OFF: &[Situation] = &[Situation::UsualOff, Situation::LargeOff];
const COMPOSE_UP: &str = "docker compose up -d";

/// The name of each goal, its situations, its figure, and its upper limit as a ratio or in microseconds.
const GOALS: [(&str, &[Situation], Figure, f64); 11] = [
    ("compose up ÷ bridge", SIZES, Figure::Ratio(COMPOSE_UP, "docker compose up -d, bridge"), 1.4),
    ("compose up, CPU per container", SIZES, Figure::CpuPerService(COMPOSE_UP), 40e3),
    (
        "compose down ÷ bridge",
        SIZES,
        Figure::Ratio("docker compose down", "docker compose down, bridge"),
        1.2,
    ),
    (
        "network create ÷ bridge",
        SIZES,
        Figure::Ratio("docker network create", "docker network create, bridge"),
        1.3,
    ),
    (
        "new network, CPU of another host",
        &[Situation::ManyHosts],
        Figure::PeerCpu("a new network among 30 hosts"),
        10e3,
    ),
    (
        "compose without a change ÷ config",
        SIZES,
        Figure::Ratio("netdbctl compose", "docker compose config"),
        2.0,
    ),
    ("doctor", HOST_OFF, Figure::Wall("netdbctl doctor"), 1e6),
    (
        "why for a denied port",
        SIZES,
        Figure::Wall("netdbctl why $client $guarded:$denied_port"),
        1e6,
    ),
    ("idle CPU ÷ all up", HOST_OFF, Figure::IdleRatio, 1.5),
    ("opening the dashboard, CPU", SIZES, Figure::HigherCpu("opening the dashboard"), 200e3),
    ("first lookup ÷ bridge", SIZES, Figure::Ratio("first lookup", "first lookup, bridge"), 2.0),
];

/// How a figure follows from the rows with these names.
#[derive(Clone, Copy)]
enum Figure {
    Wall(&'static str),
    /// The wall time of the first row divided by that of the second row.
    Ratio(&'static str, &'static str),
    /// The host's CPU time for each service of a Compose project.
    CpuPerService(&'static str),
    PeerCpu(&'static str),
    /// The CPU time of the host or the peer, whichever is higher.
    HigherCpu(&'static str),
    /// The idle rate of the two running hosts, divided by their rate while all hosts were up.
    IdleRatio,
}

/// One line for each goal and situation whose rows were measured.
pub(super) fn lines(results: &Results) -> Vec<Line> {
    let mut lines = Vec::new();
    for (name, situations, figure, limit) in GOALS {
        for situation in situations {
            let samples = results.get(situation).and_then(|it| figure.samples(*situation, it));
            let name = format!("{situation}: {name}");
            lines.extend(samples.map(|it| Line::new(&name, figure.unit(), &it).aim(limit)));
        }
    }
    lines
}

impl Figure {
    fn samples(self, situation: Situation, measured: &Measured) -> Option<Vec<f64>> {
        let each = |row: &str, figure: &dyn Fn(&Sample) -> f64| {
            Some(measured.rows.get(row)?.iter().map(figure).collect())
        };
        match self {
            Self::Wall(row) => each(row, &|it| it.wall),
            Self::Ratio(row, other) => {
                let other = measured.median(other)?.wall;
                each(row, &|it| it.wall / other)
            }
            Self::CpuPerService(row) => {
                each(row, &|it| it.host_cpu / f64::from(situation.size().project_services))
            }
            Self::PeerCpu(row) => each(row, &|it| it.peer_cpu),
            Self::HigherCpu(row) => each(row, &|it| it.host_cpu.max(it.peer_cpu)),
            Self::IdleRatio => {
                let (off, up) = (measured.idle, measured.idle_with_all_up?);
                Some(vec![(off.host + off.peer) / (up.host + up.peer)])
            }
        }
    }

    fn unit(self) -> Unit {
        match self {
            Self::Ratio(..) | Self::IdleRatio => Unit::Share,
            _ => Unit::Microseconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{meter::Cpu, rows::Table},
        *,
    };

    #[test]
    fn the_rows_of_every_goal_are_measured_in_its_situations() {
        let (table, mut results) = (Table::load().unwrap(), Results::new());
        let sample = Sample { wall: 2e6, host_cpu: 1e6, peer_cpu: 1e6 };
        for group in &table.groups {
            for situation in &group.situations {
                let measured = results.entry(*situation).or_default();
                measured.rows.extend(group.rows().map(|it| (it.name().to_owned(), vec![sample])));
                measured.idle = Cpu { host: 0.02, peer: 0.04 };
                measured.idle_with_all_up = Some(Cpu { host: 0.01, peer: 0.01 });
            }
        }
        let lines = lines(&results);
        assert_eq!(
            lines.len(),
            GOALS.iter().map(|(_, situations, ..)| situations.len()).sum::<usize>()
        );
        let figures = Vec::from_iter(lines.iter().take(4).map(|it| (it.median, it.is_held())));
        assert_eq!(figures, [(1.0, true), (1.0, true), (200e3, false), (20e3, true)]);
    }
}

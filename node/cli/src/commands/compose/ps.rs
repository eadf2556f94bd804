//! `netdbctl compose ps`, which lists the services of all hosts from the cluster's tables.

use netnode_api::compose::{Files, PlacedService, Projects, Severity};

use super::deploy::not_placed;
use crate::{
    Io,
    commands::{print_json, warn},
    failure::Failure,
    layout::{Cell, Column, print_fitted},
    terminal::Tone,
};

const COLUMNS: [Column; 4] = [
    Column::new("SERVICE", 8).essential(),
    Column::new("HOST", 4).essential(),
    Column::new("STATE", 10).essential(),
    Column::new("FILES", 7),
];

pub(super) fn run(
    project: &str,
    projects: &Projects,
    is_json: bool,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let mut placed = projects.placed_services();
    placed.services.retain(|it| it.project == project);
    placed.problems.retain(|it| it.project == project);
    let rows: Vec<_> = projects
        .placements
        .iter()
        .filter(|it| it.record.project == project && !it.is_lost)
        .collect();
    if rows.is_empty() {
        return Err(not_placed(project));
    }
    if is_json {
        return print_json(io, &placed.services);
    }
    let known = rows.iter().flat_map(|it| &it.record.removed - &it.record.optional);
    let mut nowhere: std::collections::BTreeSet<_> = known.collect();
    nowhere.retain(|name| rows.iter().all(|it| !it.record.services.contains(name)));
    let unplaced = nowhere.into_iter().map(|name| {
        vec![
            Cell::new(name),
            Cell::new("-"),
            Cell::new("placed nowhere").tone(Tone::Warning),
            Cell::new("-"),
        ]
    });
    print_fitted(io.out, &COLUMNS, io.terminal, placed.services.iter().map(cells).chain(unplaced))?;
    warn(
        io,
        &Vec::from_iter(placed.problems.iter().map(netnode_api::compose::PlacementProblem::told)),
    )
}

fn cells(it: &PlacedService) -> Vec<Cell> {
    let tone = match it.severity {
        Severity::Ok => Tone::Good,
        Severity::Note | Severity::ShutDown => Tone::Warning,
        Severity::Fault => Tone::Bad,
    };
    let files = match it.files {
        Files::Untracked => Cell::new("-"),
        Files::Current => Cell::new("current"),
        Files::Behind => Cell::new("behind").tone(Tone::Warning),
        Files::Different => Cell::new("different").tone(Tone::Warning),
    };
    vec![Cell::new(&it.service), Cell::new(&it.host), Cell::new(&it.status).tone(tone), files]
}

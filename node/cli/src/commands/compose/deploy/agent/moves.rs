//! Runs the steps of `netdbctl compose move` on this host.

pub(super) mod carriers;
mod examine;
mod layout;
mod lifecycle;
mod stores;
mod survey;
mod vacancy;
mod volumes;

use std::{io::BufRead, mem, path::Path, process::Command};

use netnode_api::{
    client::Client,
    compose::{Move, MovePhase, Placement, SetPins},
};
use serde_json::{Value, to_value};

use self::{lifecycle::Starts, stores::Stores};
use super::{
    super::{
        super::{docker::resolve, move_guards::MOVE_STEP_VARIABLE, now_us},
        messages::Unplaced,
        moves::steps::{Cargo, Step},
        variables::command_in,
    },
    checkout::Checkout,
    containers::{self, Container},
    output::{self, Lines},
    stream,
};
use crate::failure::Failure;

#[derive(Default)]
pub(super) struct Mover {
    project: String,
    unplaced: Unplaced,
    /// The containers as this command has surveyed them, and then as it has stopped them.
    seen: Option<Starts>,
}

/// This host's copy of the project in which services move.
struct Site<'a> {
    project: &'a str,
    unplaced: &'a Unplaced,
    copy: &'a Checkout,
    client: &'a Client,
    host_id: &'a str,
}

impl Mover {
    pub(super) async fn run(
        &mut self,
        step: Step,
        (copy, client, host_id): (&mut Checkout, &Client, &str),
        input: &mut dyn BufRead,
        lines: Lines<'_>,
    ) -> Result<Value, Failure> {
        self.begin(&step, copy)?;
        let site = Site { project: &self.project, unplaced: &self.unplaced, copy, client, host_id };
        let placement = client.projects().await?.own_placement(site.project).cloned();
        let own = placement.as_ref().and_then(|it| it.moving.as_ref());
        let record = || own.ok_or_else(|| Failure::Failed("its record of the move is gone".into()));
        let stores = || Stores::find(copy.directory(), record()?);
        Ok(match step {
            Step::Open { .. } => to_value(site.check_directory(placement.as_ref())?),
            Step::Survey(draft) => {
                let found = site.containers(&draft)?;
                self.seen = Some(lifecycle::starts(&found));
                to_value(survey::run(&site, *draft, &found).await?)
            }
            Step::Examine(survey) => to_value(examine::run(&site, &survey, placement.is_some())?),
            Step::Mark { name, directories, is_wanted } => {
                to_value(layout::mark(&name, directories, is_wanted))
            }
            Step::Layout { services, marker } => {
                to_value(layout::read_marked(&site, &services, &marker)?)
            }
            Step::Audit => to_value(layout::audit(&site, record()?, &stores()?)?),
            Step::Record(record) => to_value(site.record(record.map(|it| *it)).await?),
            Step::Run(words) => {
                to_value(copy.netdbctl(&words, Some(MOVE_STEP_VARIABLE), &mut drop)?)
            }
            Step::Pull(image) => {
                let pulled =
                    output::step(Command::new("docker").args(["pull", "--", &image]), lines);
                to_value(pulled.map_err(Failure::Failed)?)
            }
            Step::Stop => to_value(lifecycle::stop(&site, record()?, &mut self.seen, lines)?),
            Step::Send(Cargo::Image { name, bytes }) => {
                let mut save = Command::new("docker");
                save.args(["image", "save", "--", &name]);
                to_value(stream::send_output(&mut save, (format!("image {name}"), bytes), input)?)
            }
            Step::Receive(Cargo::Image { .. }) => to_value(stream::receive_input(
                Command::new("docker").args(["image", "load"]),
                input,
                drop,
            )?),
            Step::Send(Cargo::Data(data)) => to_value(stores()?.send(&data, input)?),
            Step::Receive(Cargo::Data(data)) => to_value(stores()?.receive(&data, input)?),
            Step::Digest => to_value(stores()?.digests(record()?.target.id == host_id)?),
            Step::Seal => {
                to_value(site.seal(record()?, &self.seen.take().unwrap_or_default(), lines).await?)
            }
            Step::Install => to_value(stores()?.install()?),
            Step::Carry => to_value(lifecycle::carry(&site, record()?, &stores()?)?),
            Step::Restore => to_value(lifecycle::restore(&site, record()?)?),
            Step::Start => to_value(lifecycle::start(&site, record()?, lines).await?),
            Step::Watch => to_value(lifecycle::watch(&site, record()?).await?),
            Step::AwaitNames { host_id, services } => {
                to_value(lifecycle::await_names(client, &host_id, &services).await?)
            }
            Step::Retire => to_value(lifecycle::retire(record()?, &stores()?, lines)?),
            Step::Discard => to_value(lifecycle::discard(&site, record()?, lines)?),
        }?)
    }

    /// Does the part of a step that changes the agent's own state.
    fn begin(&mut self, step: &Step, copy: &mut Checkout) -> Result<(), Failure> {
        if let Step::Open { project, unplaced } = step {
            (self.project, self.unplaced) = (project.clone(), unplaced.clone());
            copy.follow(&containers::of_project(project)?);
        }
        if let Step::Stop | Step::Record(None) = step {
            let stopped_us = matches!(step, Step::Stop).then(now_us);
            if mem::replace(&mut copy.state.move_stopped_us, stopped_us) != stopped_us {
                copy.save()?;
            }
        }
        Ok(copy.share_lock()?)
    }
}

impl Site<'_> {
    /// `docker compose` without the override file, so that it knows the services that are placed nowhere.
    fn unplaced_compose(&self) -> Command {
        let mut command = command_in(self.copy.directory(), "docker");
        command.args(&self.unplaced.words).envs(self.unplaced.variables.iter().cloned());
        command
    }

    fn containers(&self, record: &Move) -> Result<Vec<Container>, Failure> {
        containers_of(self.project, record)
    }

    /// Refuses to look for the data in another copy of the project than the one that is placed.
    fn check_directory<'a>(
        &self,
        placement: Option<&'a Placement>,
    ) -> Result<Option<&'a Placement>, Failure> {
        match placement.and_then(|it| Path::new(&it.file).parent()) {
            Some(placed) if resolve(placed) != resolve(self.copy.directory()) => {
                Err(Failure::Failed(format!(
                    "project {} is placed in {}. Run this command there",
                    self.project,
                    placed.display()
                )))
            }
            _ => Ok(placement),
        }
    }

    async fn record(&self, moving: Option<Move>) -> Result<(), Failure> {
        let projects = self.client.projects().await?;
        let before = projects.own_placement(self.project);
        let before = before.ok_or_else(|| Failure::Failed("its placement is gone".into()))?;
        let mut row = Placement { moving, ..before.clone() };
        let mut all = projects.placements.iter().map(|it| &it.record);
        let is_tracked = all.any(|it| it.project == self.project && it.revision.is_some());
        // If no other service runs here, the host runs exactly the files that this command has sent.
        let is_all = |it: &Move| it.phase == MovePhase::Placed && it.services == row.services;
        if is_tracked && row.moving.as_ref().is_some_and(is_all) {
            (row.revision, row.pending_revision) = (self.copy.state.revision.clone(), None);
        }
        self.client.store(self.host_id, &row).await?;
        let stored = self.client.projects().await?;
        if stored.own_placement(self.project).is_some_and(|it| it.moving == row.moving) {
            return Ok(());
        }
        self.client.store(self.host_id, before).await?;
        Err(Failure::Failed(
            "its netnode is too old to record a move. Upgrade and restart it".into(),
        ))
    }

    async fn seal(&self, record: &Move, stopped: &Starts, lines: Lines<'_>) -> Result<(), Failure> {
        lifecycle::remove(self, record, stopped, lines)?;
        self.record(Some(Move { phase: MovePhase::Verified, ..record.clone() })).await?;
        let projects = self.client.projects().await?;
        let own = projects.own_pins().filter(|it| it.project == self.project);
        let pins = own.filter(|it| !record.services.contains(&it.service)).cloned().collect();
        let request = SetPins { project: self.project.to_owned(), pins, ..SetPins::default() };
        Ok(self.client.set_pins(&request).await.map(drop)?)
    }
}

/// The containers of the services that move.
fn containers_of(project: &str, record: &Move) -> Result<Vec<Container>, Failure> {
    let all = containers::of_project(project)?.into_iter();
    Ok(all.filter(|it| record.services.contains(&it.0)).flat_map(|it| it.1).collect())
}

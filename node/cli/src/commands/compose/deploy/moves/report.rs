//! Prints the plan and the result of a move.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::compose::{Move, MoveHost, shell_word};
use serde::Serialize;
use serde_json::json;

use super::{
    super::tell,
    choice::{self, Course},
    steps::{Readiness, Remains, Survey},
};
use crate::{
    Io,
    args::compose::{Compose, MoveService},
    commands::{
        compose::{assignment::words, print},
        print_json,
    },
    failure::Failure,
    text,
};

/// The most files outside a container's mounts that the plan names.
const MAX_NAMED_FILES: usize = 3;

/// The result of the command, which is also its JSON output.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    project: String,
    pub(super) services: BTreeSet<String>,
    /// The host that has the services in the end.
    host: String,
    /// The host that they have left.
    source: Option<String>,
    #[serde(rename = "cancelled")]
    pub(super) is_cancelled: bool,
    data: Vec<Item>,
    /// The images that the target lacked, with their sizes unless they are pulled.
    images: BTreeMap<String, Option<u64>>,
    pub(super) killed: BTreeSet<String>,
    pub(super) copy_ms: Option<u128>,
    pub(super) stopped_ms: Option<u128>,
    /// The commands that remove old data, by host.
    removals: BTreeMap<String, Vec<String>>,
    pub(super) clients: Vec<String>,
    /// Why a service that has started doesn't work.
    #[serde(rename = "problem")]
    pub(super) illness: Option<String>,
    /// The ID of the host on which this command has left the services.
    #[serde(skip)]
    pub(super) home: Option<String>,
    /// The services that have new addresses.
    #[serde(skip)]
    pub(super) renumbered: BTreeSet<String>,
    /// The services that an earlier move has failed to start.
    #[serde(skip)]
    pub(super) unstarted: BTreeSet<String>,
    /// Whether a host that is off still has a record of the move.
    #[serde(skip)]
    pub(super) has_leftover: bool,
}

#[derive(Debug, Serialize)]
struct Item {
    name: String,
    bytes: u64,
    entries: u64,
}

impl Summary {
    pub(super) fn describe(&mut self, project: &str, wanted: &MoveHost, request: &MoveService) {
        (self.project, self.host) = (project.to_owned(), wanted.name.clone());
        self.services.insert(request.service.clone());
    }

    pub(super) fn plan(&mut self, survey: &Survey, target: &Readiness) {
        let items = survey.data.iter();
        let items = items.map(|it| Item {
            name: it.store.to_string(),
            bytes: it.bytes,
            entries: it.entries,
        });
        (self.data, self.images) = (items.collect(), choice::missing_images(survey, target));
        (self.services, self.source) =
            (survey.record.services.clone(), Some(survey.record.source.name.clone()));
    }

    pub(super) fn add_move(&mut self, record: &Move) {
        (self.services, self.source) = (record.services.clone(), Some(record.source.name.clone()));
        (self.home, self.renumbered) = (Some(record.target.id.clone()), record.running.clone());
    }

    pub(super) fn add_remains(&mut self, host: &str, Remains { volumes, paths, images }: Remains) {
        for (command, names) in
            [("docker volume rm", volumes), ("rm -r", paths), ("docker image rm", images)]
        {
            if !names.is_empty() {
                let names: Vec<_> = names.iter().map(|it| shell_word(it)).collect();
                self.removals
                    .entry(host.to_owned())
                    .or_default()
                    .push(format!("{command} {}", names.join(" ")));
            }
        }
    }

    pub(super) fn print_plan(&self, survey: &Survey, io: &mut Io<'_>) -> Result<(), Failure> {
        let Move { services, source, target, running, .. } = &survey.record;
        let end = if self.data.is_empty() && self.images.is_empty() {
            ". There is no data to copy."
        } else {
            ":"
        };
        print(
            io,
            &format!(
                "Moving {} from host {} to host {}{end}",
                words(services),
                source.name,
                target.name
            ),
        )?;
        let data = self.data.iter().map(|it| {
            (
                it.name.clone(),
                format!("{} in {}", text::size(it.bytes), text::counted(it.entries, "file")),
            )
        });
        let images = self.images.iter().map(|(name, bytes)| {
            (format!("image {name}"), bytes.map_or("from its registry".into(), text::size))
        });
        let rows: Vec<_> = data.chain(images).collect();
        let width = rows.iter().map(|it| it.0.chars().count()).max().unwrap_or(0);
        for (name, size) in rows {
            print(io, &format!("  {name:width$}  {size}"))?;
        }
        for (container, files) in &survey.own_files {
            let more = if files.len() > MAX_NAMED_FILES { ", …" } else { "" };
            print(
                io,
                &format!(
                    "Container {container} has changed {} outside its mounts ({}{more}). Such files don't move, and are \
                     kept in an image on host {}.",
                    text::counted(files.len(), "file"),
                    words(files.iter().take(MAX_NAMED_FILES)),
                    source.name
                ),
            )?;
        }
        if !running.is_empty() {
            print(io, &format!("Stopped during the copy: {}", words(running)))?;
        }
        Ok(io.out.flush()?)
    }

    fn removal_lines(&self) -> impl Iterator<Item = String> {
        self.removals.iter().flat_map(|(host, commands)| {
            let heading = format!(
                "Host {host} keeps old data under new names. When you no longer need it, run there:"
            );
            [heading].into_iter().chain(commands.iter().map(|it| format!("  {it}")))
        })
    }

    /// Names the renamed data although the command fails, because a later command may no longer know it.
    pub(super) fn print_remains(&self, io: &mut Io<'_>) {
        self.removal_lines().for_each(|it| tell(io, &it));
    }

    pub(super) fn print(&self, options: &Compose, io: &mut Io<'_>) -> Result<(), Failure> {
        if options.json {
            return print_json(io, self);
        }
        let (services, host) = (words(&self.services), &self.host);
        let result = match &self.source {
            _ if self.is_cancelled && self.source.is_none() => {
                format!("Cancelled the move. Host {host} has {services} again.")
            }
            Some(_) if options.dry_run => return Ok(()),
            Some(source) => format!("Moved {services} from host {source} to host {host}."),
            None => format!("Service {services} is already on host {host}."),
        };
        print(io, &result)?;
        if !self.clients.is_empty() {
            let clients = words(&self.clients);
            print(
                io,
                &format!(
                    "The addresses have changed. If these clients resolve a name only once, restart them: {clients}"
                ),
            )?;
        }
        self.removal_lines().try_for_each(|it| print(io, &it))
    }
}

/// Prints what the command would do about an earlier move.
pub(super) fn print_rehearsal(
    course: Course,
    record: &Move,
    options: &Compose,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let verb = if course == Course::Cancel { "cancel" } else { "finish" };
    let result = format!(
        "Would {verb} the move of {} to host {}.",
        words(&record.services),
        record.target.name
    );
    if options.json { print_json(io, &json!({ "result": result })) } else { print(io, &result) }
}

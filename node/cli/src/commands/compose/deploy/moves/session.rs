//! The agents of a move's source and target, and what they have reported about their placements.

use std::{collections::BTreeSet, time::Instant};

use netnode_api::{
    client::Client,
    compose::{DataStore, Move, MovePhase, MoveStage, Placement},
};
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{
    super::{
        hosts::{Cluster, Host},
        links::Links,
        messages::{Reply, Request},
        place::with_directory,
        refuse,
        send::{self, Inventories, Unreachable},
        stack::Stack,
    },
    report::Summary,
    steps::{Cargo, Step},
};
use crate::{Io, args::compose::MoveService, failure::Failure};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Source,
    Target,
}

/// The source or the target.
#[derive(Debug, Default)]
pub(super) struct Party {
    pub(super) host: Host,
    /// The placement as the host's agent has read it, or as this host has last seen it if that agent can't be reached.
    pub(super) placement: Option<Placement>,
    pub(super) unreachable: Option<String>,
    /// Whether the host was removed or replaced, and so never returns.
    pub(super) is_lost: bool,
}

pub(super) struct Session<'a> {
    pub(super) stack: &'a mut Stack,
    pub(super) cluster: &'a Cluster,
    /// This host, followed by the source and the target as far as they are other hosts.
    pub(super) hosts: Vec<Host>,
    pub(super) links: Links,
    pub(super) inventories: Inventories,
    /// The source and the target.
    pub(super) sides: [Party; 2],
    pub(super) record: Move,
    /// How far the move has come, for the advice after a failure.
    pub(super) stage: Option<MoveStage>,
    /// When this command began to stop the services.
    pub(super) stopped: Option<Instant>,
}

impl Party {
    pub(super) fn record(&self) -> Option<&Move> {
        self.placement.as_ref()?.moving.as_ref()
    }
}

impl<'a> Session<'a> {
    /// Locks the hosts' copies of the project, and reads their placements.
    pub(super) fn open(
        mut record: Move,
        (stack, cluster, client): (&'a mut Stack, &'a Cluster, &Client),
        request: &MoveService,
        io: &mut Io<'_>,
    ) -> Result<Self, Failure> {
        let project = stack.project.name.clone();
        let mut sides = [&record.source, &record.target].map(|it| {
            let mut rows = cluster.projects.placements.iter();
            let row = rows.find(|row| row.host_id == it.id && row.record.project == project);
            let host = cluster.host(&project, &it.id, &it.name);
            let is_lost = row.map_or(host.address.is_none(), |it| it.is_lost);
            Party { host, placement: row.map(|it| it.record.clone()), unreachable: None, is_lost }
        });
        refuse(&Vec::from_iter(sides.iter().filter_map(|it| it.host.check_file())))?;
        let [source, target] = &mut sides;
        // The option is meant for the named host, which an earlier move's target may not be.
        let directory = request.directory.as_deref().filter(|_| record.id.is_empty());
        target.host = with_directory(target.host.clone(), directory, stack)?;
        target.host.services.extend(record.services.clone());
        // The target gets the source's image, and so needs no build context.
        let moving = stack.project.services.iter_mut().filter(|it| record.services.contains(it.0));
        moving.for_each(|(_, service)| service.build = None);
        let mut hosts = vec![source.host.clone(), target.host.clone()];
        hosts.extend(cluster.own(&project).filter(|_| hosts.iter().all(|it| !it.is_self)));
        hosts.sort_by_key(|it| !it.is_self);
        let (mut links, mut unreachable) = (Links::as_root(client.socket()), Unreachable::new());
        let inventories = send::inspect(stack, &hosts, (&mut links, &mut unreachable), io)?;
        for party in &mut sides {
            party.unreachable = unreachable.remove(&party.host.id);
        }
        let (stage, stopped) = (None, None);
        let mut session = Self {
            stack,
            cluster,
            hosts,
            links,
            inventories,
            sides,
            record: record.clone(),
            stage,
            stopped,
        };
        let reached = [Side::Source, Side::Target].into_iter();
        for side in reached.filter(|it| session.side(*it).unreachable.is_none()).collect::<Vec<_>>()
        {
            let open =
                Step::Open { project: project.clone(), unplaced: session.stack.unplaced.clone() };
            session.side_mut(side).placement = session.ask(side, open, io)?;
        }
        let [source, target] = &session.sides;
        session.stage = record.stage(source.placement.as_ref(), target.placement.as_ref());
        // Before the commit, the source's record is the one that has been acted on.
        let order = if session.stage == Some(MoveStage::Open) {
            [source, target]
        } else {
            [target, source]
        };
        if let Some(found) =
            order.into_iter().filter_map(Party::record).find(|it| it.is_same(&record))
        {
            record = found.clone();
        }
        Ok(Self { record, ..session })
    }

    /// Ends the agents, and returns the record.
    pub(super) fn close(self) -> Move {
        self.record
    }

    pub(super) fn side(&self, side: Side) -> &Party {
        let [source, target] = &self.sides;
        if side == Side::Source { source } else { target }
    }

    fn side_mut(&mut self, side: Side) -> &mut Party {
        let [source, target] = &mut self.sides;
        if side == Side::Source { source } else { target }
    }

    pub(super) fn phase(&self, side: Side) -> Option<MovePhase> {
        Some(self.side(side).record().filter(|it| it.is_same(&self.record))?.phase)
    }

    pub(super) fn is_placed_on(&self, side: Side) -> bool {
        let placement = self.side(side).placement.as_ref();
        placement.is_some_and(|it| !it.services.is_disjoint(&self.record.services))
    }

    /// Runs a step, and returns its result.
    pub(super) fn ask<T: DeserializeOwned>(
        &mut self,
        side: Side,
        step: Step,
        io: &mut Io<'_>,
    ) -> Result<T, Failure> {
        self.request(side, &Request::Move(step))?;
        let reply = self.reply(side, io);
        self.answer(side, reply)
    }

    /// Waits for a host's reply. If another agent ends meanwhile, the next step on its host fails.
    pub(super) fn reply(&mut self, side: Side, io: &mut Io<'_>) -> Option<Reply> {
        self.links.replies(io).remove(&self.side(side).host.id)
    }

    /// Runs a step whose result doesn't matter.
    pub(super) fn run(&mut self, side: Side, step: Step, io: &mut Io<'_>) -> Result<(), Failure> {
        self.ask::<IgnoredAny>(side, step, io).map(drop)
    }

    /// Runs a step on both hosts at once.
    pub(super) fn ask_both<T: DeserializeOwned>(
        &mut self,
        step: impl Fn() -> Step,
        io: &mut Io<'_>,
    ) -> Result<[T; 2], Failure> {
        self.request(Side::Source, &Request::Move(step()))?;
        self.request(Side::Target, &Request::Move(step()))?;
        self.answers(io)
    }

    fn answers<T: DeserializeOwned>(&mut self, io: &mut Io<'_>) -> Result<[T; 2], Failure> {
        let mut replies = self.links.replies(io);
        let mut of = |side| self.answer(side, replies.remove(&self.side(side).host.id));
        Ok([of(Side::Source)?, of(Side::Target)?])
    }

    fn request(&mut self, side: Side, request: &Request) -> Result<(), Failure> {
        let Party { host, unreachable, .. } = self.side(side);
        if let Some(why) = unreachable {
            return Err(Failure::Failed(why.clone()));
        }
        self.links.send(&host.id.clone(), request);
        Ok(())
    }

    fn answer<T: DeserializeOwned>(&self, side: Side, reply: Option<Reply>) -> Result<T, Failure> {
        match reply.unwrap_or_else(|| Reply::Failed("lost the connection".into())) {
            Reply::Answer(value) => Ok(serde_json::from_value(value)?),
            other => Err(Failure::Failed(self.links.failure(&self.side(side).host.id, other))),
        }
    }

    /// Passes an archive from the source to the target.
    pub(super) fn copy(&mut self, cargo: &Cargo, io: &mut Io<'_>) -> Result<(), Failure> {
        self.links.relay_to(&self.side(Side::Target).host.id);
        self.request(Side::Target, &Request::Move(Step::Receive(cargo.clone())))?;
        self.request(Side::Source, &Request::Move(Step::Send(cargo.clone())))?;
        match self.links.next_reply(io) {
            Some((_, Reply::Chunk(_))) => {}
            reply => {
                return Err(Failure::Failed(
                    reply.map_or_default(|it| self.links.failure(&it.0, it.1)),
                ));
            }
        }
        self.request(Side::Source, &Request::End)?;
        self.request(Side::Target, &Request::End)?;
        self.answers::<IgnoredAny>(io).map(drop)
    }

    /// Saves a host's record with this phase, or removes it.
    pub(super) fn save(
        &mut self,
        side: Side,
        phase: Option<MovePhase>,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        let moving = phase.map(|phase| Move { phase, ..self.record.clone() });
        self.run(side, Step::Record(moving.clone().map(Box::new)), io)?;
        self.side_mut(side).placement.get_or_insert_default().moving = moving;
        Ok(())
    }

    /// Adds the services to a host's placement.
    pub(super) fn place(
        &mut self,
        side: Side,
        options: &[&str],
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        let placement = self.side(side).placement.clone().unwrap_or_default();
        // A host without services has no choice of its own.
        let chooser = self.side(if placement.services.is_empty() { Side::Source } else { side });
        let has_no_pins = chooser.placement.as_ref().is_some_and(|it| it.has_no_pins);
        let mut services = &placement.services | &self.record.services;
        services.retain(|it| self.stack.project.services.contains_key(it));
        let words = ["place"]
            .iter()
            .chain(options)
            .chain(has_no_pins.then_some(&"--no-pins"))
            .chain(&["--"]);
        self.run(side, Step::Run(words.map(|it| (*it).to_owned()).chain(services).collect()), io)
    }

    /// Takes the services out of a host's placement.
    pub(super) fn unplace(
        &mut self,
        side: Side,
        options: &[&str],
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        let words = ["place"].iter().chain(options).map(|it| (*it).to_owned());
        let dropped = self.record.services.iter().map(|it| format!("--drop={it}"));
        self.run(side, Step::Run(words.chain(dropped).collect()), io)
    }

    pub(super) fn promote(&mut self, side: Side, io: &mut Io<'_>) -> Result<(), Failure> {
        for service in self.record.held.clone() {
            self.run(side, Step::Run(vec!["promote".into(), "--".into(), service]), io)?;
        }
        Ok(())
    }

    /// Makes the target forget a move that is not committed.
    pub(super) fn discard(
        &mut self,
        summary: &mut Summary,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        if self.phase(Side::Target).is_some() {
            let remains = self.ask(Side::Target, Step::Discard, io)?;
            summary.add_remains(&self.record.target.name, remains);
            self.save(Side::Target, None, io)?;
        }
        Ok(())
    }

    /// Returns the connected hosts on which these netnode services don't lead to the host in time.
    pub(super) fn await_names(
        &mut self,
        host_id: &str,
        services: &BTreeSet<String>,
        io: &mut Io<'_>,
    ) -> Vec<String> {
        for host in &self.hosts {
            let step = Step::AwaitNames { host_id: host_id.to_owned(), services: services.clone() };
            self.links.send(&host.id, &Request::Move(step));
        }
        let replies = self.links.replies(io).into_iter();
        let late = replies.filter(|it| matches!(&it.1, Reply::Answer(value) if *value == false));
        late.map(|it| self.links.name(&it.0).to_owned()).collect()
    }

    /// Keeps the definition from being refused for the paths that the move itself brings.
    pub(super) fn exempt_data(&mut self) {
        let is_copied = |path: &std::path::Path| {
            path.ancestors().any(|it| self.record.stores.contains(&DataStore::Path(it.into())))
        };
        for (_, item) in self.stack.definition.items.iter_mut().filter(|it| is_copied(it.0)) {
            item.users.retain(|it| !self.record.services.contains(it));
        }
    }

    /// Adds the next step to a failure.
    pub(super) fn explain(&self, why: &Failure) -> Failure {
        let Move { source, target, .. } = &self.record;
        let (resume, cancel) =
            (self.record.command(&target.name), self.record.command(&source.name));
        let advice = match self.stage {
            Some(MoveStage::Open) => format!(
                "The move is unfinished. To resume it, run `{resume}`. To cancel it, run `{cancel}`."
            ),
            Some(MoveStage::Committed | MoveStage::Cleanup) => {
                format!(
                    "The data now belongs to host {}. To finish the move, run `{resume}`.",
                    target.name
                )
            }
            Some(MoveStage::Cancelled) | None => {
                return match why {
                    Failure::Usage(why) => Failure::Usage(why.clone()),
                    why => Failure::Failed(why.to_string()),
                };
            }
        };
        Failure::Failed(format!("{why}\n{advice}"))
    }
}

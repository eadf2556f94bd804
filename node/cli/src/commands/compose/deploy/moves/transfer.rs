//! The way of a move from its first check to its commit.

use std::{collections::BTreeMap, path::PathBuf, time::Instant};

use netnode_api::compose::{MovePhase, MoveStage};

use super::{
    super::{
        messages::{Reply, Request, Update},
        send::{self, Unreachable},
        tell,
    },
    choice,
    report::Summary,
    session::{Session, Side},
    steps::{Audit, Cargo, Digests, Layout, Readiness, Step, Survey},
};
use crate::{
    Io,
    args::compose::{Compose, MoveService},
    commands::{
        compose::{assignment::words, now_us},
        confirm, require_terminal,
    },
    failure::Failure,
    text,
};

pub(super) fn run(
    session: &mut Session<'_>,
    (options, request): (&Compose, &MoveService),
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let is_resumed = session.stage.is_some();
    if session.phase(Side::Target) == Some(MovePhase::Verified) && !options.dry_run {
        let Audit { missing, .. } = session.ask(Side::Source, Step::Audit, io)?;
        if !missing.is_empty() {
            tell(
                io,
                &format!(
                    "warning: the source has lost {}, so the verified copy is used",
                    words(&missing)
                ),
            );
            session.unplace(Side::Source, &[], io)?;
            session.run(Side::Source, Step::Stop, io)?;
            return commit(session, summary, io);
        }
    }
    let mut survey: Survey =
        session.ask(Side::Source, Step::Survey(session.record.clone().into()), io)?;
    if is_resumed && !options.dry_run {
        // The earlier copy stays unless the source can be copied again.
        stop_at(&choice::on_host(&survey.record.source.name, &survey.obstacles))?;
        session.discard(summary, io)?;
    }
    survey.record.running.append(&mut summary.unstarted);
    for service in session.record.running.difference(&survey.record.running) {
        tell(io, &format!("warning: {service} is stopped, and stays stopped after the move"));
    }
    let time = text::timestamp(now_us().unsigned_abs());
    survey.record.id =
        time.chars().take_while(|it| *it != '.').filter(char::is_ascii_digit).collect();
    survey.record.id.insert(survey.record.id.len().min(8), '-');
    session.record = survey.record.clone();
    let mut readiness: Readiness =
        session.ask(Side::Target, Step::Examine(survey.clone().into()), io)?;
    if is_resumed && options.dry_run {
        // The target still has the earlier copy.
        readiness.obstacles.clear();
    }
    stop_at(&choice::obstacles(&survey, &readiness, session.stack))?;
    session.exempt_data();
    let inventories = std::mem::take(&mut session.inventories);
    let (mut updates, _) =
        send::compare((session.stack, session.cluster), &session.hosts, inventories, io)?;
    // The source's files stay as they were surveyed.
    updates
        .retain(|id, _| *id != session.record.source.id || session.side(Side::Source).host.is_self);
    session.unplace(Side::Source, &["--dry-run"], io)?;
    summary.plan(&survey, &readiness);
    if !options.json {
        summary.print_plan(&survey, io)?;
    }
    if options.dry_run {
        return Ok(());
    } else if !request.yes {
        require_terminal(io, "to stop and move the service")?;
        confirm(io, &format!("Move {}?", text::escaped(&words(&session.record.services))))?;
    }
    prepare_target(session, (&survey, &readiness), updates.into_iter().collect(), io)?;
    copy(session, &survey, summary, io)?;
    session.save(Side::Target, Some(MovePhase::Verified), io)?;
    commit(session, summary, io)
}

/// Hands the services over to the target, which has a verified copy.
fn commit(
    session: &mut Session<'_>,
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    session.run(Side::Source, Step::Seal, io)?;
    session.run(Side::Target, Step::Install, io)?;
    session.run(Side::Target, Step::Carry, io)?;
    session.promote(Side::Target, io)?;
    // This is the commit.
    session.place(Side::Target, &[], io)?;
    session.stage = Some(MoveStage::Committed);
    session.save(Side::Target, Some(MovePhase::Placed), io)?;
    super::finish(session, false, summary, io)
}

fn stop_at(obstacles: &[String]) -> Result<(), Failure> {
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(Failure::Failed(format!("{}\nThis command has stopped no service.", obstacles.join("\n"))))
}

/// Gives the target the project's files, a placement and the images, and checks that it would start the services on the
/// copied data.
fn prepare_target(
    session: &mut Session<'_>,
    (survey, readiness): (&Survey, &Readiness),
    updates: Vec<(String, Update)>,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let mut failed = Unreachable::new();
    send::write(updates, (&mut session.links, &mut failed), io);
    stop_at(&Vec::from_iter(failed.into_values()))?;
    let target = session.record.target.clone();
    if session.side(Side::Target).placement.is_none() {
        let project = &session.stack.project;
        let dropped = project.services.keys().map(|it| format!("--drop={it}"));
        let words = ["place".to_owned()].into_iter().chain(dropped).collect();
        session.links.send(&target.id, &Request::Place { project: project.name.clone(), words });
        let reply = session.reply(Side::Target, io).filter(|it| !matches!(it, Reply::Placed(_)));
        stop_at(reply.map(|it| session.links.failure(&target.id, it)).as_slice())?;
    }
    let marker = format!(".netnode-move-{}", session.record.id);
    let mark = |directories, is_wanted| Step::Mark { name: marker.clone(), directories, is_wanted };
    let shared = survey.layout.shared.values().flat_map(BTreeMap::values).cloned().collect();
    let writable: Vec<PathBuf> = session.ask(Side::Source, mark(shared, true), io)?;
    let read = Step::Layout { services: session.record.services.clone(), marker: marker.clone() };
    let layout = session.ask::<Layout>(Side::Target, read, io);
    session.run(Side::Source, mark(writable.clone(), false), io)?;
    stop_at(&choice::differences(survey, &layout?, &writable))?;
    session.place(Side::Target, &["--dry-run"], io)?;
    let missing = choice::missing_images(survey, readiness);
    for (name, bytes) in &missing {
        tell(io, &format!("{}: fetching image {name}", target.name));
        match bytes {
            Some(bytes) => session.copy(&Cargo::Image { name: name.clone(), bytes: *bytes }, io)?,
            None => session.run(Side::Target, Step::Pull(name.clone()), io)?,
        }
    }
    // An image takes space, and the user may have taken a while to answer.
    let readiness = session.ask(Side::Target, Step::Examine(survey.clone().into()), io)?;
    stop_at(&choice::obstacles(survey, &readiness, session.stack))
}

/// Stops the services, and copies and verifies their data.
fn copy(
    session: &mut Session<'_>,
    survey: &Survey,
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let (source, target) = (session.record.source.name.clone(), session.record.target.name.clone());
    session.save(Side::Target, Some(MovePhase::Copying), io)?;
    session.stage = Some(MoveStage::Open);
    session.save(Side::Source, Some(MovePhase::Copying), io)?;
    session.unplace(Side::Source, &[], io)?;
    tell(io, &format!("{source}: stopping {}", words(&session.record.services)));
    session.stopped = Some(Instant::now());
    summary.killed = session.ask(Side::Source, Step::Stop, io)?;
    for service in &summary.killed {
        tell(
            io,
            &format!(
                "warning: {service} was killed, because it didn't stop in time. It starts as after a crash. To give it \
                 more time in future, set `stop_grace_period`"
            ),
        );
    }
    let began = Instant::now();
    for data in &survey.data {
        tell(io, &format!("{source}: sending {}", data.store));
        session.copy(&Cargo::Data(data.clone()), io)?;
    }
    if !survey.data.is_empty() {
        tell(io, &format!("{target}: verifying the copy"));
        let [original, copied]: [Digests; 2] = session.ask_both(|| Step::Digest, io)?;
        if let Some(why) = choice::mismatch(&session.record, &original, &copied) {
            session.run(Side::Target, Step::Discard, io)?;
            return Err(Failure::Failed(why));
        }
    }
    summary.copy_ms = Some(began.elapsed().as_millis());
    Ok(())
}

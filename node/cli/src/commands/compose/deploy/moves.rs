//! `netdbctl compose move`, which moves services with their data from one host to another.
//!
//! The [records](netnode_api::compose::Move) in both hosts' placements tell a repeated command whether to copy again, to
//! finish or to cancel. A command acts only on the records that the hosts' own agents read under their locks.

mod choice;
mod report;
mod session;
pub(super) mod steps;
#[cfg(test)]
mod tests;
mod transfer;

use std::time::Duration;

use netnode_api::{
    client::Client,
    compose::{Move, MovePhase, MoveStage},
};
use tokio::time::{Instant, sleep};

use self::{
    choice::Course,
    report::Summary,
    session::{Session, Side},
    steps::{Audit, Launch, Step},
};
use super::{
    super::{assignment::words, sources::Sources},
    hosts::Cluster,
    stack::Stack,
    tell,
};
use crate::{
    Io,
    args::compose::{Compose, MoveService},
    commands::{confirm, require_terminal},
    failure::Failure,
};

/// How long this host may take to learn what the agents have written.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_INTERVAL: Duration = Duration::from_millis(20);

pub(in crate::commands::compose) async fn run(
    (options, request): (&Compose, &MoveService),
    (client, cluster): (&Client, Cluster),
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let mut summary = Summary::default();
    let done = pursue((options, request), (client, cluster), &mut summary, io).await;
    done.inspect_err(|_| summary.print_remains(io))?;
    summary.illness.map_or(Ok(()), |why| Err(Failure::Failed(why)))
}

async fn pursue(
    (options, request): (&Compose, &MoveService),
    (client, mut cluster): (&Client, Cluster),
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    // An earlier move may have to end first.
    for _ in 0..2 {
        let mut stack = Stack::read(&options.files, &Sources::find(&options.files)?)?;
        let networks = client.networks().await?;
        let (wanted, draft) = choice::draft(request, (&stack, &cluster, &networks))?;
        summary.describe(&stack.project.name, &wanted, request);
        let Some(draft) = draft else { return summary.print(options, io) };
        let mut session = Session::open(draft, (&mut stack, &cluster, client), request, io)?;
        let course = choice::course(&session.record, &session.sides, &wanted.id)?;
        if options.dry_run && course != Course::Copy {
            return report::print_rehearsal(course, &session.record, options, io);
        }
        let done = match course {
            Course::Copy => transfer::run(&mut session, (options, request), summary, io),
            Course::Cancel => cancel(&mut session, summary, io),
            Course::Finish => resume(&mut session, (&wanted.id, request), summary, io),
            Course::Wait => Ok(()),
        };
        done.map_err(|why| session.explain(&why))?;
        let record = session.close();
        let is_settled = !options.dry_run && !summary.has_leftover;
        cluster = settle(client, &record, is_settled).await?;
        if course == Course::Copy || summary.home.as_ref() == Some(&wanted.id) {
            summary.clients =
                choice::clients(&stack.project, &cluster.projects, &summary.renumbered);
            return summary.print(options, io);
        }
    }
    Err(Failure::Failed(
        "another move of this service has just begun or ended. Run this command again".into(),
    ))
}

/// Reads the cluster, once this host has learned that the move has ended.
async fn settle(client: &Client, record: &Move, has_ended: bool) -> Result<Cluster, Failure> {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    loop {
        let cluster = Cluster::read(client).await?;
        let is_late = cluster.projects.unfinished_moves().any(|it| it.record.is_same(record));
        if !has_ended || !is_late || Instant::now() >= deadline {
            return Ok(cluster);
        }
        sleep(SETTLE_INTERVAL).await;
    }
}

/// Goes on with a committed move. `wanted` is the ID of the host that the user has named.
fn resume(
    session: &mut Session<'_>,
    (wanted, request): (&str, &MoveService),
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let Audit { missing, edited } = session.ask(Side::Target, Step::Audit, io)?;
    let (record, is_placed) =
        (session.record.clone(), session.phase(Side::Target) == Some(MovePhase::Placed));
    let is_reached = session.side(Side::Source).unreachable.is_none();
    let mut has_original = session.phase(Side::Source).is_some();
    if !missing.is_empty() && has_original && is_reached {
        let original: Audit = session.ask(Side::Source, Step::Audit, io)?;
        has_original = original.missing.is_empty();
        check_unedited(&original.edited, &record.source.name)?;
    }
    if !missing.is_empty() && has_original && is_reached && wanted == record.source.id {
        tell(
            io,
            &format!(
                "warning: the copy is incomplete, so host {} returns to its data from before the move",
                record.source.name
            ),
        );
        if !request.yes {
            require_terminal(io, "to set the newer data aside")?;
            confirm(io, "Set the newer data aside?")?;
        }
        session.unplace(Side::Target, &[], io)?;
        session.run(Side::Target, Step::Stop, io)?;
        session.save(Side::Target, Some(MovePhase::Verified), io)?;
        session.stage = Some(MoveStage::Open);
        return cancel(session, summary, io);
    } else if !missing.is_empty() {
        session.stage = None;
        let (source, target) = (&record.source.name, &record.target.name);
        let remedy = if has_original {
            format!("To return to the data from before the move, run `{}`", record.command(source))
        } else {
            format!(
                "Host {source} has renamed its data with the suffix .moved-{}. Restore the data on {target}",
                record.id
            )
        };
        return Err(Failure::Failed(format!(
            "{} has been removed from host {target}. {remedy}",
            words(&missing)
        )));
    }
    if !is_placed {
        check_unedited(&edited, &record.target.name)?;
    }
    session.run(Side::Target, Step::Carry, io)?;
    if !is_placed {
        session.place(Side::Target, &[], io)?;
        session.save(Side::Target, Some(MovePhase::Placed), io)?;
    }
    finish(session, wanted != record.target.id, summary, io)
}

fn check_unedited(edited: &[String], host: &str) -> Result<(), Failure> {
    if edited.is_empty() {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "the Compose files on host {host} have given {} other mounts since the move began. Undo that edit until the move \
         has ended",
        words(edited)
    )))
}

/// Starts the services on the target, and then renames the source's data. If the services `move_on`, a failed start
/// doesn't hold them back.
fn finish(
    session: &mut Session<'_>,
    moves_on: bool,
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    match start(session, Side::Target, summary, io)? {
        Some(why) if !moves_on => {
            let back = session.record.command(&session.record.source.name);
            return Err(Failure::Failed(format!(
                "{why}\nCorrect that, or move the data back with `{back}`."
            )));
        }
        _ if moves_on => summary.unstarted.clone_from(&session.record.running),
        _ => {}
    }
    summary.add_move(&session.record);
    let source = session.side(Side::Source);
    if let Some(why) = source.unreachable.as_ref().filter(|_| !source.is_lost) {
        return Err(Failure::Failed(format!("the old data has not been renamed: {why}")));
    }
    if source.unreachable.is_none() && session.phase(Side::Source).is_some() {
        summary.add_remains(
            &session.record.source.name.clone(),
            session.ask(Side::Source, Step::Retire, io)?,
        );
        session.save(Side::Source, None, io)?;
    }
    session.save(Side::Target, None, io)
}

/// Returns the services to the source, and removes the copy from the target.
fn cancel(
    session: &mut Session<'_>,
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let phase =
        session.phase(Side::Source).filter(|_| session.side(Side::Source).unreachable.is_none());
    if phase.is_some() && !session.is_placed_on(Side::Source) {
        let Audit { missing, edited } = session.ask(Side::Source, Step::Audit, io)?;
        check_unedited(&edited, &session.record.source.name)?;
        if !missing.is_empty() {
            session.stage = None;
            let Move { source, target, .. } = &session.record;
            let remedy = if session.phase(Side::Target) == Some(MovePhase::Verified) {
                format!(
                    "Host {} has a verified copy, so run `{}`",
                    target.name,
                    session.record.command(&target.name)
                )
            } else {
                "Restore it there, or create an empty one, and run this command again".into()
            };
            return Err(Failure::Failed(format!(
                "{} has been removed from host {}. {remedy}",
                words(&missing),
                source.name
            )));
        }
    }
    let target = session.side(Side::Target);
    if let Some(why) = &target.unreachable {
        summary.has_leftover = !target.is_lost;
        let again = summary.has_leftover.then(|| {
            format!("warning: {why}. To remove its part of the copy, run this command again when it is back")
        });
        again.inspect(|it| tell(io, it));
    } else {
        session.discard(summary, io)?;
    }
    let Some(phase) = phase else {
        tell(io, &format!("{}: removed the rest of a cancelled move", session.record.target.name));
        return Ok(());
    };
    if !session.is_placed_on(Side::Source) {
        // Docker may still be stopping a container for a command that was killed.
        session.run(Side::Source, Step::Stop, io)?;
    }
    session.run(Side::Source, Step::Carry, io)?;
    // An earlier attempt may have promoted the target, whichever phase the latest one has reached.
    session.promote(Side::Source, io)?;
    if phase == MovePhase::Verified {
        summary.renumbered.clone_from(&session.record.services);
    }
    session.place(Side::Source, &[], io)?;
    session.run(Side::Source, Step::Restore, io)?;
    let failure = start(session, Side::Source, summary, io)?;
    session.save(Side::Source, None, io)?;
    session.stage = None;
    summary.home = Some(session.record.source.id.clone());
    (summary.is_cancelled, summary.services) = (true, session.record.services.clone());
    failure.map_or(Ok(()), |why| Err(Failure::Failed(format!("the move is cancelled, but {why}"))))
}

/// Starts the services, and waits until their names lead there. Returns why they don't run, if so.
fn start(
    session: &mut Session<'_>,
    side: Side,
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<Option<String>, Failure> {
    let host = session.side(side).host.clone();
    if !session.record.running.is_empty() {
        tell(io, &format!("{}: starting {}", host.name, words(&session.record.running)));
    }
    let Launch { failure, illness, services } = session.ask(side, Step::Start, io)?;
    summary.stopped_ms = session.stopped.map(|it| it.elapsed().as_millis());
    let located = |why| format!("on host {}, {why}. See `netdbctl compose logs`", host.name);
    summary.illness = illness.map(located);
    if let Some(why) = failure {
        return Ok(Some(format!("the start on host {} failed: {why}", host.name)));
    }
    for name in session.await_names(&host.id, &services, io) {
        tell(
            io,
            &format!(
                "warning: host {name} has not learned the new addresses yet. Run `netdbctl doctor` there"
            ),
        );
    }
    // After a cancellation, the services run where they have run before.
    if side == Side::Target && summary.illness.is_none() {
        summary.illness = session.ask::<Option<String>>(side, Step::Watch, io)?.map(located);
    }
    Ok(None)
}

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

use std::{collections::BTreeSet, time::Duration};

use netnode_api::{
    client::Client,
    compose::{Move, MovePhase, MoveStage},
};
use tokio::time::{Instant, sleep};

use self::{
    choice::Course,
    report::Summary,
    session::{Session, Side},
    steps::{Launch, Step},
};
use super::{
    super::{
        assignment::{check_names, words},
        sources::Sources,
    },
    hosts::Cluster,
    stack::Stack,
    tell,
};
use crate::{
    Io,
    args::compose::{Compose, MoveService},
    failure::Failure,
};

/// How long this host may take to learn what the agents have written.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_INTERVAL: Duration = Duration::from_millis(20);

pub(in crate::commands::compose) async fn run(
    (options, request): (&Compose, &MoveService),
    (client, mut cluster): (&Client, Cluster),
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let (mut summary, mut awaiting_start) = (Summary::default(), BTreeSet::new());
    // An earlier move may have to end first.
    for _ in 0..2 {
        let mut stack = Stack::read(&options.files, &Sources::find(&options.files)?)?;
        check_names(&stack.project, [&request.service])?;
        let networks = client.networks().await?;
        let (wanted, draft) = choice::draft(request, (&stack, &cluster, &networks))?;
        summary.describe(&stack.project.name, &wanted, request);
        let Some(mut draft) = draft else { return summary.print(options, io) };
        draft.running.append(&mut awaiting_start);
        let mut session = Session::open(draft, (&mut stack, &cluster, client), request, io)?;
        let course = choice::course(&session.record, &session.sides, &wanted.id)?;
        let is_last = match course {
            Course::Copy => true,
            Course::Cancel => session.record.source.id == wanted.id,
            Course::Finish => session.record.target.id == wanted.id,
            Course::Wait => false,
        };
        if options.dry_run && course != Course::Copy {
            return report::print_rehearsal(course, &session.record, options, io);
        }
        let done = match course {
            Course::Copy => transfer::run(&mut session, (options, request), &mut summary, io),
            Course::Cancel => cancel(&mut session, &mut summary, io),
            Course::Finish => finish(&mut session, !is_last, &mut summary, io),
            Course::Wait => Ok(()),
        };
        if let Err(why) = done {
            summary.print_remains(io);
            return Err(session.explain(&why));
        }
        let record = session.close();
        let is_settled = !options.dry_run && !summary.has_leftover;
        cluster = settle(client, &record, is_settled).await?;
        if is_last && (course != Course::Cancel || summary.is_cancelled) {
            summary.clients =
                choice::clients(&stack.project, &cluster.projects, &summary.renumbered);
            return summary.print(options, io);
        }
        awaiting_start = std::mem::take(&mut summary.unstarted);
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

/// Completes a move from the target's `place` on. If the services `move_on`, a failed start doesn't hold them back.
fn finish(
    session: &mut Session<'_>,
    moves_on: bool,
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    session.stage = Some(MoveStage::Committed);
    session.run(Side::Target, Step::Carry, io)?;
    if session.phase(Side::Target) != Some(MovePhase::Placed) {
        session.place(Side::Target, &[], io)?;
        session.save(Side::Target, Some(MovePhase::Placed), io)?;
    }
    let failure = start(session, Side::Target, summary, io)?;
    summary.add_move(&session.record);
    let source = session.side(Side::Source);
    if let Some(why) = source.unreachable.as_ref().filter(|_| !source.is_lost) {
        let unfinished = format!("the old data has not been renamed: {why}");
        return Err(Failure::Failed(
            Vec::from_iter(failure.into_iter().chain([unfinished])).join("\n"),
        ));
    }
    if source.unreachable.is_none() && session.phase(Side::Source).is_some() {
        summary.add_remains(
            &session.record.source.name.clone(),
            session.ask(Side::Source, Step::Retire, io)?,
        );
        session.save(Side::Source, None, io)?;
    }
    match failure {
        Some(why) if !moves_on => {
            let back = session.record.command(&session.record.source.name);
            return Err(Failure::Failed(format!(
                "{why}\nTo move the data back instead, run `{back}`."
            )));
        }
        Some(_) => summary.unstarted.clone_from(&session.record.running),
        None => {}
    }
    session.save(Side::Target, None, io)
}

/// Returns the services to the source, and removes the copy from the target.
fn cancel(
    session: &mut Session<'_>,
    summary: &mut Summary,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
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
    let Some(phase) =
        session.phase(Side::Source).filter(|_| session.side(Side::Source).unreachable.is_none())
    else {
        return Ok(());
    };
    if !session.is_placed_on(Side::Source) {
        // Docker may still be stopping a container for a command that was killed.
        session.run(Side::Source, Step::Stop, io)?;
    }
    session.run(Side::Source, Step::Carry, io)?;
    if phase == MovePhase::Verified {
        session.promote(Side::Source, io)?;
        summary.renumbered.clone_from(&session.record.services);
    }
    session.place(Side::Source, &[], io)?;
    session.run(Side::Source, Step::Restore, io)?;
    let failure = start(session, Side::Source, summary, io)?;
    session.save(Side::Source, None, io)?;
    session.stage = None;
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
    let Launch { failure, services } = session.ask(side, Step::Start, io)?;
    summary.stopped_ms = session.stopped.map(|it| it.elapsed().as_millis());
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
    Ok(None)
}

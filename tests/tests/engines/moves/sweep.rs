//! Records the calls of an undisturbed move, and kills a process before, inside and after each call that changes
//! something. A new step of the product is therefore covered without a change here.

use std::env;

use super::{
    kills::{Kill, Reach, Recovery, Victim},
    lab::{Lab, MOUNT_COUNT},
    shims::{Call, Moment, Point, Side},
};

/// The number of tests that share the kills.
const PARTS: usize = 4;
/// The environment variable that selects the points whose description contains its value, to repeat a failure.
const FILTER_VARIABLE: &str = "NETDB_KILL_POINTS";
/// The last words of the calls that change nothing.
const READING: [&str; 9] =
    ["config", "diff", "images", "info", "inspect", "ls", "ps", "tar", "version"];
/// The calls that the shim can pause in the middle.
const DIVISIBLE: [&str; 6] =
    ["tar create", "tar extract", " save", " load", "compose stop", "compose up"];
const VICTIMS: [Victim; 3] =
    [Victim::Command, Victim::Agent(Side::Source), Victim::Agent(Side::Target)];
/// One kill in this many is followed by a cancellation. The number shares no factor with the other cycles.
const CANCEL_INTERVAL: usize = 7;

#[tokio::test]
async fn a_move_survives_a_kill_at_every_step_part_1() {
    sweep("a_move_survives_a_kill_at_every_step_part_1", 0).await;
}

#[tokio::test]
async fn a_move_survives_a_kill_at_every_step_part_2() {
    sweep("a_move_survives_a_kill_at_every_step_part_2", 1).await;
}

#[tokio::test]
async fn a_move_survives_a_kill_at_every_step_part_3() {
    sweep("a_move_survives_a_kill_at_every_step_part_3", 2).await;
}

#[tokio::test]
async fn a_move_survives_a_kill_at_every_step_part_4() {
    sweep("a_move_survives_a_kill_at_every_step_part_4", 3).await;
}

/// On a host that has the project's files but no placement yet, a plain `up` would start every service.
#[tokio::test]
async fn the_first_move_to_a_host_survives_a_kill_at_every_step_before_the_stop() {
    let test = "the_first_move_to_a_host_survives_a_kill_at_every_step_before_the_stop";
    let Some(mut lab) = Lab::start(test).await else { return };
    let mut calls = record(&mut lab).await;
    calls.truncate(calls.iter().position(|it| it.kind == "docker update").unwrap());
    lab.resume().await;
    let points = points(&calls).into_iter().filter(|it| it.call.side == Side::Target);
    for point in points.filter(is_selected) {
        let forget =
            "if cd /srv/shop; then ../bin/netdbctl compose -p shop undo; rm -r /srv/shop; fi";
        lab.machine(1).shell(forget).await.unwrap();
        let (victim, reach) = (Victim::Agent(Side::Target), Reach::WithChildren);
        Kill { point, victim, reach, recovery: Recovery::Cancel }.run(&mut lab).await;
    }
}

/// The target's `place` outlives the source's agent, and commits the move without the command.
#[tokio::test]
async fn a_move_resumes_after_the_sources_agent_was_killed_during_the_commit() {
    let test = "a_move_resumes_after_the_sources_agent_was_killed_during_the_commit";
    let Some(mut lab) = Lab::start(test).await else { return };
    lab.resume().await;
    let point = Point::new(Moment::After, Side::Target, "place: docker compose config", 2);
    let (victim, reach) = (Victim::Agent(Side::Source), Reach::Alone);
    Kill { point, victim, reach, recovery: Recovery::Resume }.run(&mut lab).await;
}

async fn sweep(test: &str, part: usize) {
    let Some(mut lab) = Lab::start(test).await else { return };
    // Only the first move has to set up its target.
    lab.resume().await;
    let kills = kills(&record(&mut lab).await);
    let own = kills.chunks(kills.len().div_ceil(PARTS)).nth(part).unwrap();
    println!("{} of {} kills", own.len(), kills.len());
    for kill in own.iter().filter(|it| is_selected(&it.point)) {
        kill.run(&mut lab).await;
    }
}

/// Returns the calls of an undisturbed move.
async fn record(lab: &mut Lab) -> Vec<Call> {
    let source = lab.source();
    lab.resume().await;
    println!("{}", lab.shims.log());
    let calls = lab.shims.calls(source);
    let copies = calls.iter().filter(|it| it.kind == "tar extract");
    assert_eq!(copies.count(), MOUNT_COUNT, "the shims have missed calls");
    calls
}

/// Before a call, its agent dies with all children, so that the call never happens. The other points take turns at all
/// ways to kill, and the moves alternate between a local and a remote source.
fn kills(calls: &[Call]) -> Vec<Kill> {
    let mut points = points(calls);
    // The two sides run concurrently, but every part must see the same order.
    points.sort_by_key(|it| it.call.side == Side::Target);
    let ways = VICTIMS.map(|it| [(it, Reach::Alone), (it, Reach::WithChildren)]).concat();
    let (mut inside, mut after) = (ways.iter().cycle(), ways.iter().cycle());
    let kill = |(index, point): (usize, Point)| {
        let (victim, reach) = match point.moment {
            Moment::Before => (Victim::Agent(point.call.side), Reach::WithChildren),
            Moment::Inside => *inside.next().unwrap(),
            Moment::After => *after.next().unwrap(),
        };
        let cancels = index.is_multiple_of(CANCEL_INTERVAL);
        let recovery = if cancels { Recovery::Cancel } else { Recovery::Resume };
        Kill { point, victim, reach, recovery }
    };
    points.into_iter().enumerate().map(kill).collect()
}

/// `place` and `promote` change files and rows between their calls, so their first and last calls are points too.
fn points(calls: &[Call]) -> Vec<Point> {
    let mut points = Vec::new();
    for (index, call) in calls.iter().enumerate() {
        let changes = !READING.contains(&call.kind.rsplit(' ').next().unwrap());
        let is_sibling = |it: &Call| it.side == call.side && it.caller_id == call.caller_id;
        let is_outermost = |others: &[Call]| call.caller_id != 0 && !others.iter().any(is_sibling);
        let moments = [
            (Moment::Before, changes || is_outermost(&calls[..index])),
            (Moment::Inside, DIVISIBLE.iter().any(|it| call.kind.ends_with(it))),
            (Moment::After, changes || is_outermost(&calls[index + 1..])),
        ];
        let moments = moments.into_iter().filter(|it| it.1);
        points.extend(moments.map(|(moment, _)| Point { moment, call: call.clone() }));
    }
    points
}

fn is_selected(point: &Point) -> bool {
    point.to_string().contains(&env::var(FILTER_VARIABLE).unwrap_or_default())
}

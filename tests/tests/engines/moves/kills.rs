//! Kills the command or an agent at a point of a move, and then resumes or cancels the move.

use std::time::Instant;

use super::{
    lab::Lab,
    shims::{Moment, Point, Side},
};

/// Stops a process and its descendants, so that none of them reacts or starts another, and prints their IDs.
const FREEZE: &str =
    "freeze() { kill -STOP $1 && echo $1; for it in $(pgrep -P $1); do freeze $it; done; }";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victim {
    Command,
    Agent(Side),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// The victim's children continue.
    Alone,
    WithChildren,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recovery {
    Resume,
    Cancel,
}

#[derive(Clone, Debug)]
pub(super) struct Kill {
    pub(super) point: Point,
    pub(super) victim: Victim,
    pub(super) reach: Reach,
    pub(super) recovery: Recovery,
}

/// If the commit came before the target could hand over the anonymous volumes, the plain `up` after the last kill would
/// start the service with empty ones.
#[tokio::test]
async fn a_move_resumes_after_kills_in_the_copy_and_around_the_commit() {
    let test = "a_move_resumes_after_kills_in_the_copy_and_around_the_commit";
    let Some(mut lab) = Lab::start(test).await else { return };
    let (victim, reach) = (Victim::Agent(Side::Target), Reach::WithChildren);
    // Each attempt continues the same move.
    for (moment, kind, number, placed) in [
        (Moment::Inside, "tar extract", 2, None),
        (Moment::Before, "place: docker compose config", 1, None),
        (Moment::Before, "docker compose up", 1, Some(lab.target())),
    ] {
        let point = Point::new(moment, Side::Target, kind, number);
        let kill = Kill { point, victim, reach, recovery: Recovery::Resume };
        assert_eq!(kill.interrupt(&lab).await, placed);
    }
    lab.resume().await;
}

impl Kill {
    pub(super) async fn run(&self, lab: &mut Lab) {
        let start = Instant::now();
        let placed = self.interrupt(lab).await;
        match self.recovery {
            Recovery::Resume => lab.resume().await,
            Recovery::Cancel => lab.cancel().await,
        }
        println!("=== passed in {:.1?}; the kill left it placed on {placed:?}", start.elapsed());
    }

    /// Returns the host on which the service is placed afterwards, if there is one.
    async fn interrupt(&self, lab: &Lab) -> Option<usize> {
        self.kill(lab).await;
        lab.check_interrupted().await
    }

    /// Starts a move, kills the victim, and waits for the command to end.
    pub(super) async fn kill(&self, lab: &Lab) {
        let Self { point, victim, reach, recovery } = self;
        println!("=== {point}: kill {victim:?} {reach:?}, then {recovery:?}");
        let command = lab.move_until(point).await;
        let (host, id) = match victim {
            Victim::Command => (0, command.process_id()),
            Victim::Agent(side) => {
                let host = side.host(lab.source());
                (host, lab.shims.agent_id(host))
            }
        };
        let line = match reach {
            Reach::Alone => format!("kill -KILL {id}"),
            // A child may end by itself before the signal reaches it.
            Reach::WithChildren => {
                format!("{FREEZE}; kill -0 {id} && {{ kill -KILL $(freeze {id}) || :; }}")
            }
        };
        lab.machine(host).shell(&line).await.unwrap();
        if *reach == Reach::Alone {
            // The user is faster than the step that the victim has left behind.
            lab.plain_up().await;
        }
        lab.shims.release("");
        command.wait().await;
    }
}

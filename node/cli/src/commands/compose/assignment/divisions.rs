//! Refuses a placement that divides services which need each other. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::compose::{OnHost, Placement, VOLUMES_LABEL};

use super::words;
use crate::commands::compose::{
    placement::{Kind, Tie},
    plan::{Facts, Plan},
};

/// The response to a tie that the placement breaks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    Refuse,
    /// A placement already breaks the tie, and must keep working.
    Report,
    /// The user may break the tie, and is told the consequence once.
    Explain,
}

/// Adds the obstacles and warnings for running only the services `local` on this host.
pub(super) fn check(facts: &Facts, local: &BTreeSet<String>, plan: &mut Plan) {
    let compose = &facts.command;
    let refusal = |(here, elsewhere): &(BTreeSet<String>, BTreeSet<String>), reason: &str, kind| {
        format!(
            "{} must share a host with {} ({reason}). Name all of them or none in `netdbctl {compose} place`{}",
            words(here),
            words(elsewhere),
            remedy(kind, compose)
        )
    };
    for group in &plan.placement.indivisible {
        let sides: (BTreeSet<_>, BTreeSet<_>) =
            group.services.iter().cloned().partition(|it| local.contains(it));
        if !sides.0.is_empty() && !sides.1.is_empty() {
            let kind = if group.kinds.contains(&Kind::Files) { Kind::Files } else { Kind::Engine };
            plan.obstacles.insert(refusal(&sides, &group.summary(), kind));
        }
    }
    let (placements, is_ordered) = (Vec::from_iter(facts.placements()), facts.is_ordered());
    let mut broken = BTreeMap::<_, (BTreeSet<_>, BTreeSet<_>)>::new();
    for tie in &plan.placement.inferred {
        let (here, elsewhere) = match [&tie.service, &tie.needs].map(|it| local.contains(it)) {
            [true, false] => (&tie.service, &tie.needs),
            [false, true] => (&tie.needs, &tie.service),
            _ => continue,
        };
        if let Some(verdict) = judge(tie, (here, elsewhere), &placements, is_ordered) {
            let sides = broken.entry((verdict, tie.kind, &tie.reason)).or_default();
            sides.0.insert(here.clone());
            sides.1.insert(elsewhere.clone());
        }
    }
    for ((verdict, kind, reason), sides) in broken {
        let (here, elsewhere) = (words(&sides.0), words(&sides.1));
        let divided = format!("the placement divides {here} from {elsewhere} ({reason})");
        match verdict {
            Verdict::Refuse => drop(plan.obstacles.insert(refusal(&sides, reason, kind))),
            Verdict::Report => plan.warnings.push(format!(
                "{divided}, so {}. Place them on one host{}",
                consequence(kind),
                remedy(kind, compose)
            )),
            Verdict::Explain => plan.warnings.push(format!(
                "{divided}. Start the project with `netdbctl {compose} up`, because {}",
                consequence(kind)
            )),
        }
    }
}

/// Judges a tie of which only the service `here` would run on this host.
fn judge(
    tie: &Tie,
    (here, elsewhere): (&String, &String),
    placements: &[&OnHost<Placement>],
    is_ordered: bool,
) -> Option<Verdict> {
    let divides =
        |it: &Placement, kept, removed| it.services.contains(kept) && it.removed.contains(removed);
    let has_both = |it: &Placement| it.services.contains(here) && it.services.contains(elsewhere);
    // A further replica of the needed service takes nothing from the host that has both services.
    if matches!(tie.kind, Kind::Image | Kind::Localhost | Kind::Job)
        && *here == tie.needs
        && placements.iter().any(|it| !it.is_self && has_both(&it.record))
    {
        return None;
    }
    let is_repeated =
        placements.iter().any(|it| it.is_self && divides(&it.record, here, elsewhere));
    if tie.kind == Kind::Job && is_ordered {
        return (!is_repeated).then_some(Verdict::Explain);
    }
    // A new or replaced host must be able to take over its part of a divided project.
    let mut all = placements.iter().map(|it| &it.record);
    let is_divided = !all.clone().any(has_both)
        && all.any(|it| divides(it, here, elsewhere) || divides(it, elsewhere, here));
    Some(if is_repeated || is_divided { Verdict::Report } else { Verdict::Refuse })
}

fn consequence(kind: Kind) -> &'static str {
    match kind {
        Kind::Engine | Kind::Files => "each host has its own version of those files",
        Kind::Image => "Compose may pull an unrelated image of that name, or keep an outdated one",
        Kind::Localhost => "connections to localhost don't reach that service",
        Kind::Job => "`docker compose up` doesn't wait for a job on another host, even if it fails",
    }
}

/// The sentence that tells how to remove a tie, with the full stop before it.
fn remedy(kind: Kind, compose: &str) -> String {
    match kind {
        Kind::Engine => String::new(),
        Kind::Files => format!(
            ". If all hosts mount those files from shared storage, give these services the label \
             `{VOLUMES_LABEL}: shared`. If no service writes to them, add `:ro` to the mounts"
        ),
        Kind::Image => ". To divide them, give each service the same `build:`. If a registry has the image, set \
                        `pull_policy: always` instead"
            .into(),
        Kind::Localhost => ". To divide them, make the service in host mode connect to the other host's address, and \
                            remove its `depends_on` entry"
            .into(),
        Kind::Job => format!(
            ". If you start the project with `netdbctl {compose} up`, which waits for jobs on other hosts, add \
             `--ordered` to `place`"
        ),
    }
}

//! Explains why a name doesn't lead to a copy of a service, and how to move the names to another host.

use netnode_api::{
    compose::{Instance, OnHost, Projects},
    why::Step,
};

use crate::diagnose::Reason;

/// Explains where the names of a service without backends are, if a copy exists, or if the holder has no container or is
/// gone.
pub(super) fn explain_holder(projects: &Projects, check: &str, name: &str) -> Option<Step> {
    let mut copies = projects.copies().filter(|(it, _)| it.record.serves(name));
    let copy = copies.find(|(it, _)| !it.record.is_removed);
    let has_only_data = |it: &&OnHost<Instance>| {
        it.record.serves(name)
            && (it.record.is_removed || it.is_lost)
            && projects.is_only_holder(it)
    };
    let first = copy.map(|it| it.1).or_else(|| projects.instances.iter().find(has_only_data))?;
    let promote = copy.map_or(first, |it| it.0).record.command("promote");
    let (copy, host) = (copy.map(|it| &it.0.host), &first.host);
    let place = match (first.is_lost, first.record.is_removed) {
        (true, _) => format!("the former host {host}, which was removed or replaced"),
        (_, true) => format!("{host}, where it has no container"),
        _ => host.clone(),
    };
    let mut detail = format!("the names of service {name} stay with its data on {place}");
    let other = match copy {
        Some(copy) => {
            detail = format!("{detail}; the container on {copy} is a copy with its own data");
            format!("If {copy} has the data that you want, run `{promote}` there.")
        }
        None => format!(
            "If you have moved or deleted the data, run `{promote}` on the service's new host, and start it there."
        ),
    };
    let advice = if first.is_lost {
        other
    } else {
        format!("To use the data on {host}, start the service there. {other}")
    };
    Some(Reason::NoReadyBackend.fail(check, detail).with_advice(advice))
}

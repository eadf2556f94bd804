//! Ports that both a service and a program of this host want.

use netnode_api::doctor::{Cause, Finding};
use netnode_plan::host::publish::Published;

use super::warning;
use crate::{endpoints::Endpoints, planning::ports::used_ports};

/// A note for each such port.
pub(super) fn of_programs(endpoints: &Endpoints) -> Vec<Finding> {
    let shown = endpoints.watch().borrow().clone();
    let notes = shown.program_ports.iter().map(|port| {
        let what = format!(
            "a service publishes {port}, but a program of this host had that port first: clients reach the program \
             while it listens, and the service otherwise. Move one of them to another port; if the program is gone \
             for good, unpublish the port and publish it again"
        );
        warning(Cause::Port, what)
    });
    // Ranges are not held by sockets, so nothing keeps a program from listening there.
    let open = shown.mesh.open.iter().map(|port| Published::from(*port));
    let open = open.chain(shown.hosted.values().flatten().cloned());
    let shadowed = open.filter(|port| port.front.is_range()).filter_map(|range| {
        let used = used_ports(&range).find(|used| !shown.program_ports.contains(used))?.front.port;
        let what = format!(
            "a program of this host listens on port {used}, but a service publishes {range} and gets its clients. \
             Move one of them to other ports"
        );
        Some(warning(Cause::Port, what))
    });
    notes.chain(shadowed).collect()
}

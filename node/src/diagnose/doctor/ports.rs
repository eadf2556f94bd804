//! Detects published service ports that a local process also uses.

use netnode_api::doctor::{Cause, Finding};
use netnode_plan::host::publish::Published;

use super::warning;
use crate::{dataplane::planning::ports::used_ports, endpoints::Endpoints};

/// Returns a warning for each port that both a service and a local process use.
pub(super) fn contested_ports(endpoints: &Endpoints) -> Vec<Finding> {
    let shown = endpoints.watch().borrow().clone();
    let notes = shown.process_ports.iter().map(|port| {
        let what = format!(
            "a service publishes {port}, but a process on this host was already using that port. Clients reach the \
             service only while that process is not listening. Move the process or the service to another port. If \
             you have removed the process permanently, unpublish the port and publish it again"
        );
        warning(Cause::Port, what)
    });
    // Port ranges are not reserved with sockets, so a process can still listen inside a range.
    let open = shown.mesh.open.iter().map(|port| Published::from(*port));
    let open = open.chain(shown.hosted.values().flatten().cloned());
    let shadowed = open.filter(|port| port.front.is_range()).filter_map(|range| {
        let used = used_ports(&range).find(|used| !shown.process_ports.contains(used))?.front.port;
        let what = format!(
            "a process on this host listens on port {used}, but its traffic goes to a service that publishes \
             {range}. Move the process or the service to a different port"
        );
        Some(warning(Cause::Port, what))
    });
    notes.chain(shadowed).collect()
}

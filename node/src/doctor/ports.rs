//! Ports that both a service and a program of this host want.

use netnode_api::doctor::{Cause, Finding};

use super::warning;
use crate::endpoints::Endpoints;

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
    notes.collect()
}

//! Tracks the interfaces attached to Docker's gateway bridge (`docker_gwbridge`), for as long as any Docker container
//! has a network policy.

use std::{future::pending, io, sync::Arc, time::Duration};

use netnode_api::doctor::Cause;
use netnode_kernel::{HostChanges, Sandboxes, docker_gateway};
use netnode_plan::host::planner::{DockerGateway, Locals, Planner};
use tokio::time::{Instant, sleep_until};

use crate::runtime::fallbacks::Fallback;

const READ: Fallback = Fallback::note(
    Cause::Container,
    "read the ports of Docker's gateway bridge",
    "new containers may have no external connectivity, and netnode keeps trying",
);

/// The delay before the bridge's ports are read again after a failed or incomplete read, even if the kernel reports no
/// change.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct GatewayWatch {
    sandboxes: Sandboxes,
    changes: Option<HostChanges>,
    found: DockerGateway,
    /// The local endpoints at the time when the bridge's ports were last read. `None` if the host's links have changed
    /// since, so that the ports must be read again.
    read_for: Option<Arc<Locals>>,
    retry_at: Option<Instant>,
}

impl GatewayWatch {
    pub(super) fn new(sandboxes: Sandboxes) -> Self {
        Self {
            sandboxes,
            changes: None,
            found: DockerGateway::default(),
            read_for: None,
            retry_at: None,
        }
    }

    /// Waits until the ports may have changed.
    pub(super) async fn changed(&mut self) {
        let notified = async {
            match &self.changes {
                Some(changes) => changes.next().await,
                None => pending().await,
            }
        };
        tokio::select! {
            result = notified => if result.is_err() {
                self.changes = None;
            },
            () = sleep_until(self.retry_at.unwrap_or_else(Instant::now)), if self.retry_at.is_some() => {}
        }
        self.read_for = None;
    }

    /// Makes the next [`Self::update`] read the ports, even if no change has been announced yet.
    pub(super) fn invalidate(&mut self) {
        self.read_for = None;
    }

    /// Passes the current ports of Docker's gateway bridge to the planner, if its last plan depends on them. Returns
    /// whether the ports have changed.
    pub(super) fn update(&mut self, planner: &mut Planner) -> bool {
        let locals = planner.locals();
        let found = if !planner.needs_docker_gateway() {
            (self.changes, self.read_for, self.retry_at) = (None, None, None);
            DockerGateway::default()
        } else if self.read_for.as_ref().is_some_and(|before| Arc::ptr_eq(before, locals)) {
            return false;
        } else {
            let read = self.read(locals);
            let is_complete = read.as_ref().is_ok_and(|found| {
                found.sandboxes.values().flatten().all(|port| !port.addresses.is_empty())
            });
            self.read_for = Some(Arc::clone(locals));
            self.retry_at = (!is_complete).then(|| Instant::now() + RETRY_DELAY);
            READ.check(read).unwrap_or_else(|| self.found.clone())
        };
        let is_changed = found != self.found;
        self.found.clone_from(&found);
        planner.handle_docker_gateway(found);
        is_changed
    }

    fn read(&mut self, locals: &Locals) -> io::Result<DockerGateway> {
        if self.changes.is_none() {
            self.changes = Some(HostChanges::new()?);
        }
        let placed = locals.values().filter(|local| local.handed_over && !local.is_waiting());
        docker_gateway(&self.sandboxes, &placed.map(|local| &*local.netns).collect(), &self.found)
    }
}

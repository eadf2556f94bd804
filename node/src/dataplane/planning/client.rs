//! The interface to the planning task: sending commands, reading its latest snapshot, and waiting for the kernel.

use std::{io, sync::Arc, time::Duration};

use netdb::{Name, Stopped};
use netnode_plan::{
    host::{
        planner::{Local, Locals, State},
        publish::Published,
    },
    records::{EndpointId, NetworkId},
};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

use super::{Command, EndpointsSnapshot, ExternalDrivers, ports::HeldPorts};
use crate::dataplane::paths::PathTestClient;

/// A handle to the planning task, which stops when the last clone is dropped.
#[derive(Clone, Debug)]
pub(crate) struct PlanningClient {
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) snapshot: watch::Receiver<Arc<EndpointsSnapshot>>,
    pub(super) kernel: Result<(), Arc<io::Error>>,
    pub(super) drivers: watch::Sender<ExternalDrivers>,
    pub(super) ports: HeldPorts,
    pub(crate) path_tests: PathTestClient,
    pub(super) attach_timeout: Duration,
}

impl PlanningClient {
    pub(crate) fn snapshot(&self) -> Arc<EndpointsSnapshot> {
        self.snapshot.borrow().clone()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<EndpointsSnapshot>> {
        self.snapshot.clone()
    }

    /// All endpoints of this host as they are stored.
    pub(crate) fn locals(&self) -> Arc<Locals> {
        Arc::clone(&self.snapshot.borrow().locals)
    }

    pub(crate) fn local(&self, id: EndpointId) -> Option<Local> {
        self.locals().get(&id).cloned()
    }

    /// Finds a local endpoint by network and name.
    pub(crate) fn find(&self, network: NetworkId, name: &Name) -> Option<EndpointId> {
        let snapshot = self.snapshot.borrow().clone();
        let mut all = snapshot.locals.iter();
        let found = all.find(|(_, local)| local.network == network && local.name == *name);
        found.map(|(id, _)| *id)
    }

    /// Whether an endpoint of this host is on a network.
    pub(crate) fn is_used(&self, network: NetworkId) -> bool {
        self.snapshot.borrow().locals.values().any(|local| local.is_on(network))
    }

    /// Fails if this process cannot configure the kernel.
    pub(crate) fn check_kernel(&self) -> Result<(), Arc<io::Error>> {
        self.kernel.clone()
    }

    /// Closes the sockets with which netnode reserves `ports`, so that a new endpoint can check whether the ports are
    /// free. If `held_by_runtime` is set, the container runtime binds the ports itself, and netnode doesn't reserve
    /// them again.
    pub(crate) fn release_ports(&self, ports: &[Published], held_by_runtime: bool) {
        self.ports.release(ports);
        self.ports.leave_to_runtime(ports, held_by_runtime);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.commands.is_closed()
    }

    /// Returns a command sender that does not keep the task running.
    pub(crate) fn downgrade(&self) -> mpsc::WeakSender<Command> {
        self.commands.downgrade()
    }

    pub(crate) async fn send(&self, command: Command) -> Result<(), Stopped> {
        self.commands.send(command).await.map_err(|_| Stopped)
    }

    /// Sends a command that carries a reply channel, and waits for the reply.
    pub(crate) async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, Stopped> {
        let (reply, response) = oneshot::channel();
        self.send(command(reply)).await?;
        response.await.map_err(|_| Stopped)
    }

    /// Replans with the latest tables. Returns once the snapshot reflects the new plan.
    pub(crate) async fn replan(&self) -> Result<(), Stopped> {
        self.request(Command::Plan).await
    }

    /// Waits until the kernel matches the current plan. After a timeout, reconciliation continues in the
    /// background.
    pub(crate) async fn wait_reconciled(&self) {
        let (mut snapshots, before) = (self.watch(), self.snapshot().settlements);
        let applied = snapshots.wait_for(|it| it.has_settled_since(before));
        let _ = timeout(self.attach_timeout, applied).await;
    }

    /// Waits until an endpoint is ready or has failed.
    pub(crate) async fn wait_endpoint(&self, id: EndpointId) {
        let mut snapshot = self.snapshot.clone();
        let done = snapshot.wait_for(|snapshot| {
            snapshot.states.get(&id).is_some_and(|state| !matches!(state, State::Pending(_)))
        });
        // After a timeout, the setup continues in the background.
        let _ = timeout(self.attach_timeout, done).await;
    }

    /// Registers an external driver. Returns `None` if the name is already registered.
    pub(crate) fn register_driver(&self, driver: &str) -> Option<DriverRegistration> {
        let is_new = self.drivers.send_if_modified(|all| all.registered.insert(driver.to_owned()));
        is_new.then(|| DriverRegistration {
            driver: driver.to_owned(),
            drivers: self.drivers.clone(),
        })
    }

    /// Whether an external driver with this name is registered on this host.
    pub(crate) fn has_driver(&self, driver: &str) -> bool {
        self.drivers.borrow().registered.contains(driver)
    }

    /// Records the state that an external driver reports, and drops the states of endpoints that are not in `locals`.
    pub(crate) fn set_driver_state(&self, id: EndpointId, state: State, locals: &Locals) {
        self.drivers.send_modify(|drivers| {
            drivers.states.retain(|id, _| locals.contains_key(id));
            drivers.states.insert(id, state);
        });
    }
}

/// Keeps an external driver registered until it is dropped.
#[derive(Debug)]
pub(crate) struct DriverRegistration {
    driver: String,
    drivers: watch::Sender<ExternalDrivers>,
}

impl Drop for DriverRegistration {
    fn drop(&mut self) {
        self.drivers.send_if_modified(|drivers| drivers.registered.remove(&self.driver));
    }
}

//! Programs that serve as network drivers on this host, and what they report of their endpoints.

use std::collections::{BTreeMap, BTreeSet};

use netnode_plan::{
    host::planner::{Local, State},
    records::EndpointId,
};
use tokio::sync::watch;

use super::{Endpoints, ServeError, planning::Planning};

/// What the programs have told. It outlives a program: what it has plugged in stays, while it restarts.
#[derive(Clone, Debug, Default)]
pub(super) struct Programs {
    serving: BTreeSet<String>,
    states: BTreeMap<EndpointId, State>,
}

/// A program serves as a driver until this is dropped.
#[derive(Debug)]
pub(crate) struct Serving {
    driver: String,
    programs: watch::Sender<Programs>,
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.programs.send_if_modified(|programs| programs.serving.remove(&self.driver));
    }
}

impl Programs {
    /// The state of an endpoint of a driver.
    pub(super) fn state_of(&self, id: EndpointId, driver: &str) -> State {
        match self.states.get(&id) {
            Some(state) => state.clone(),
            None if self.serving.contains(driver) => {
                State::Pending(format!("the driver {driver} has not plugged it in yet"))
            }
            None => State::Pending(format!("no program serves the driver {driver} on this host")),
        }
    }
}

impl Endpoints {
    /// Lets a program serve as a driver; `None` if another one does.
    pub(crate) fn serve_driver(&self, driver: &str) -> Option<Serving> {
        let is_new = self.programs.send_if_modified(|all| all.serving.insert(driver.to_owned()));
        is_new.then(|| Serving { driver: driver.to_owned(), programs: self.programs.clone() })
    }

    /// Whether a program of this host serves as this driver.
    pub(crate) fn has_driver(&self, driver: &str) -> bool {
        self.programs.borrow().serving.contains(driver)
    }

    /// Takes the state that a driver reports of an endpoint; `false` if the endpoint is not a program's.
    pub(crate) fn report(&self, text: &str, state: State) -> Result<bool, ServeError> {
        let id = self.meant(text)?;
        let locals = self.locals();
        let catalog = self.networks.catalog();
        let is_external = locals.get(&id).is_some_and(|local| {
            catalog.get(local.network).is_some_and(|on| on.record.program().is_some())
        });
        if is_external {
            self.programs.send_modify(|programs| {
                programs.states.retain(|id, _| locals.contains_key(id));
                programs.states.insert(id, state);
            });
        }
        Ok(is_external)
    }
}

impl Planning {
    /// The driver of an endpoint's network, if it is a program.
    pub(super) fn driver_of(&self, local: &Local) -> Option<&str> {
        let on = self.planner.catalog().get(local.network)?;
        on.record.program()
    }
}

//! The requests of programs that serve as network drivers on this host.

use netnode_plan::host::planner::State;
use tokio::sync::watch;

use super::{Endpoints, ServeError};
use crate::planning::Programs;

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
        let id = self.resolve(text)?;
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

//! An endpoint of the container that is being synced, with the notes that the sync collects.

use netnode_api::endpoints::Endpoint;

use crate::{
    error::Result,
    labels::names::{Labels, ServiceSpec},
    notes::Note,
    services::holders::CopyNames,
};

/// A container's endpoint on one network.
#[derive(Debug)]
pub(crate) struct ContainerEndpoint {
    pub(crate) key: String,
    pub(crate) endpoint: Endpoint,
    /// The aliases that Docker reports for this network.
    pub(crate) aliases: Vec<String>,
    /// Whether the network is internal, and therefore cannot have published ports.
    pub(crate) is_internal: bool,
    /// Whether the network is local to this host, and therefore cannot have services.
    pub(crate) is_local: bool,
    /// The labels with which the container's service claims its names. They are set only if the sync may store them.
    pub(crate) claims: Labels,
    /// On a network of `netdbctl compose`, the value for the service's `CONTAINER_NAMES_LABEL`.
    pub(crate) shared_names: Option<String>,
    /// The container's names, if another host has the names of its service.
    pub(crate) copy: Option<CopyNames>,
    pub(crate) notes: Vec<Note>,
}

impl ContainerEndpoint {
    /// Records an error in `result` as a fault note, and returns `result` unchanged.
    pub(crate) fn record_err<T>(&mut self, effect: &str, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| self.notes.push(Note::fault(format!("{effect}: {error}"))))
    }

    /// The endpoint's current service, if it matches `spec`.
    pub(crate) fn current_service(&self, spec: &ServiceSpec) -> Option<&str> {
        let service = &self.endpoint.backend.as_ref()?.service;
        [&spec.service, &self.qualified_service(spec)].contains(&service).then_some(service)
    }

    /// The service name `SERVICE.NETWORK` for this endpoint's network. A container's service has that form of name on
    /// every network except its first.
    pub(crate) fn qualified_service(&self, spec: &ServiceSpec) -> String {
        spec.qualified_name(self.endpoint.network_name.as_ref().unwrap_or(&self.endpoint.network))
    }
}

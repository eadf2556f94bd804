//! Requests about the diagnosis of a host.

use hyper::Method;

use super::{Client, ClientError, json};
use crate::{
    doctor::{Diagnosis, PluginWarnings},
    paths,
};

impl Client {
    /// Diagnoses why the host or its containers can't reach others.
    pub async fn doctor(&self) -> Result<Diagnosis, ClientError> {
        self.get(paths::DOCTOR).await
    }

    /// Replaces the warnings of one source. Returns them as they are stored, which may be shortened.
    pub async fn set_warnings(&self, all: &PluginWarnings) -> Result<PluginWarnings, ClientError> {
        self.call(Method::POST, paths::DOCTOR_WARNINGS, json(all)?).await
    }
}

//! Client methods for `doctor` and `why`.

use hyper::Method;

use super::{Client, ClientError, json};
use crate::{
    doctor::{Diagnosis, Finding, PluginWarnings},
    paths,
    why::{Explanation, WhyRequest},
};

impl Client {
    /// Diagnoses why the host or its containers can't reach others.
    pub async fn doctor(&self) -> Result<Diagnosis, ClientError> {
        self.get(paths::DOCTOR).await
    }

    /// The findings of [`Self::doctor`] that need no test of other hosts.
    pub async fn findings(&self) -> Result<Vec<Finding>, ClientError> {
        self.get(paths::DOCTOR_FINDINGS).await
    }

    /// Explains why a container can or can't reach a destination.
    pub async fn why(&self, request: &WhyRequest) -> Result<Explanation, ClientError> {
        self.call(Method::POST, paths::WHY, json(request)?).await
    }

    /// Replaces the warnings of one source. Returns them as they are stored, which may be shortened.
    pub async fn set_warnings(&self, all: &PluginWarnings) -> Result<PluginWarnings, ClientError> {
        self.call(Method::POST, paths::DOCTOR_WARNINGS, json(all)?).await
    }
}

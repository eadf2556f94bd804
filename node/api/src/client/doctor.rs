//! Client methods for `doctor` and `why`.

use super::{Client, ClientError};
use crate::{
    doctor::{Diagnosis, Finding, PluginWarnings},
    operations as op,
    why::{Explanation, WhyRequest},
};

impl Client {
    /// Diagnoses why the host or its containers can't reach others.
    pub async fn doctor(&self) -> Result<Diagnosis, ClientError> {
        self.call(op::DOCTOR).await
    }

    /// Returns only those findings of [`Self::doctor`] that can be made without probing other hosts.
    pub async fn findings(&self) -> Result<Vec<Finding>, ClientError> {
        self.call(op::FINDINGS).await
    }

    /// Returns the faults that cut this host's containers off from the routed network with this name.
    pub async fn outages(&self, network: &str) -> Result<Vec<Finding>, ClientError> {
        self.call(op::OUTAGES.at(network)).await
    }

    /// Explains why a container can or can't reach a destination.
    pub async fn why(&self, request: &WhyRequest) -> Result<Explanation, ClientError> {
        self.send(op::WHY, request).await
    }

    /// Replaces the warnings that `doctor` shows for one plugin configuration (`all.source`). Returns the warnings as
    /// stored, which may be truncated.
    pub async fn set_warnings(&self, all: &PluginWarnings) -> Result<PluginWarnings, ClientError> {
        self.send(op::SET_WARNINGS, all).await
    }
}

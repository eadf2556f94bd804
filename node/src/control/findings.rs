//! API handlers for diagnosing this host. `doctor`, `status` and the dashboard get the same findings, and
//! `doctor` also tests connections to other hosts.

use std::sync::Arc;

use axum::{Json, extract::State};
use netdb::Stopped;
use netnode_api::doctor::{Cause, Diagnosis, Finding};
use netnode_kernel::Freshness;

use super::{Control, admin, docker, endpoints, problem::ApiError};
use crate::{
    diagnose::doctor::{self, passive::ReportedFinding, refused::refused_by, warning},
    runtime::fallbacks,
};

pub(super) async fn doctor(
    State(control): State<Arc<Control>>,
) -> Result<Json<Diagnosis>, ApiError> {
    let Control { db, networks, endpoints, wireguard, services, .. } = &*control;
    let further = async {
        let (container_findings, of_services) = tokio::join!(
            control.container_findings(Freshness::Now),
            doctor::services::examine(services)
        );
        [container_findings, of_services].concat()
    };
    Ok(Json(doctor::examine(db, (networks, endpoints, wireguard), further).await?))
}

pub(super) async fn list(
    State(control): State<Arc<Control>>,
) -> Result<Json<Vec<Finding>>, ApiError> {
    let (of_host, of_services) =
        tokio::join!(control.own_findings(), doctor::services::examine(&control.services));
    let of_host = of_host?.into_iter().map(|it| it.finding);
    Ok(Json(doctor::sort_findings(of_host.chain(of_services).collect())))
}

impl Control {
    /// Runs this host's local checks. Services are not checked, because they are cluster-wide.
    pub(super) async fn own_findings(&self) -> Result<Vec<ReportedFinding>, Stopped> {
        let refused_by =
            refused_by(&self.db, &self.db.info().await?, &self.db.members().await?).await?;
        let parts = (&self.networks, &self.endpoints, &self.wireguard);
        let of_host =
            doctor::passive::examine(&self.db, parts, refused_by.as_deref(), Freshness::Recent);
        let (of_host, container_findings) =
            tokio::join!(of_host, self.container_findings(Freshness::Recent));
        Ok(of_host?.into_iter().chain(container_findings.into_iter().map(Into::into)).collect())
    }

    /// Returns the findings about containers, devices, DNS and settings, which [`doctor::passive`] has no access to.
    async fn container_findings(&self, freshness: Freshness) -> Vec<Finding> {
        let (of_devices, of_endpoints, of_docker, of_ports, of_resolvers, of_settings) = tokio::join!(
            doctor::devices::examine(&self.devices, freshness),
            doctor::endpoints::examine(|| endpoints::undiagnosed(self)),
            docker::findings(self),
            async {
                doctor::listeners::examine(
                    &self.endpoints,
                    &self.services,
                    &self.diagnose.docker_publishers().await,
                )
                .await
            },
            doctor::resolvers::examine(&self.dns),
            admin::setting_warnings(self),
        );
        let of_settings = of_settings.unwrap_or_default().into_iter();
        let mut all =
            [of_devices, of_endpoints, of_docker, of_ports, self.plugin_warnings.findings()]
                .concat();
        all.extend(
            of_resolvers.into_iter().chain(of_settings.map(|what| warning(Cause::Setting, what))),
        );
        all.extend(fallbacks::of_host().into_iter().map(|(cause, what)| warning(cause, what)));
        all
    }
}

//! Records API requests in the event journal.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    http::Method,
    middleware::Next,
    response::Response,
};
use netnode_api::{
    error::{Code, Problem},
    hosts::{Action, Kind},
    paths,
};

use super::Control;
use crate::observe::journal::{Subject, is_docker_request};

/// Middleware that records rejected changes to networks, services and endpoints.
pub(super) async fn record_rejection(
    State(control): State<Arc<Control>>,
    request: Request,
    next: Next,
) -> Response {
    let is_change = request.method() != Method::GET;
    let path = request.uri().path().to_owned();
    // Don't record a "not found" error in two cases where it is routine: a container runtime deletes an endpoint by key
    // after its sandbox is gone, or the Docker plugin attempts a change to find out whether an endpoint exists.
    let by_key = path.strip_prefix(paths::ENDPOINTS).is_some_and(|rest| rest.contains("%3A"));
    let may_be_gone = is_docker_request() || (by_key && request.method() == Method::DELETE);
    let response = next.run(request).await;
    let kind = [
        (paths::ENDPOINTS, Kind::Endpoint),
        (paths::SERVICES, Kind::Service),
        (paths::NETWORKS, Kind::Network),
    ];
    let kind = kind.into_iter().find(|(start, _)| is_change && path.starts_with(start));
    if let (Some((_, kind)), Some(Problem { message, code, .. })) =
        (kind, response.extensions().get())
        && !(may_be_gone && *code == Code::NotFound)
    {
        let what = format!("refused: {message}");
        control.record_event((kind, "-", None), Action::Refused, &what).await;
    }
    response
}

impl Control {
    /// Records and logs a change made by an API request.
    pub(super) async fn record_event(&self, subject: Subject<'_>, action: Action, what: &str) {
        self.journal.record(&self.db, subject, action, what).await;
    }

    /// Records something that happened to a network and has no [`Action`] of its own.
    pub(super) async fn record_network_event(&self, network: &str, what: &str) {
        self.record_event((Kind::Network, network, None), Action::Other, what).await;
    }
}

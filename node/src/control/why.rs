//! The API handler for `netdbctl why`, and the task that serves the same checks to other hosts.

use std::sync::Arc;

use axum::{Json, extract::State};
use futures_util::FutureExt;
use netnode_api::why::{Explanation, WhyRequest};

use super::{
    Control,
    problem::{ApiError, JsonBody},
};
use crate::diagnose::why::{self, WhyError};

pub(super) async fn explain(
    State(control): State<Arc<Control>>,
    JsonBody(request): JsonBody<WhyRequest>,
) -> Result<Json<Explanation>, ApiError> {
    match why::explain(&control.components, &request, control.all_endpoints()).await {
        Ok(explanation) => Ok(Json(explanation)),
        Err(WhyError::Request(problem)) => Err(problem.into()),
        Err(WhyError::Stopped(stopped)) => Err(stopped.into()),
    }
}

/// Serves requests from other hosts until the node stops.
pub(super) async fn serve(control: Arc<Control>) {
    let answer = |from, query| {
        let control = Arc::clone(&control);
        async move {
            why::run_remote_check(&control.components, from, query, control.all_endpoints()).await
        }
        .boxed()
    };
    why::serve(control.db.clone(), answer).await;
}

//! Serves the `OpenAPI` description. A test generates the file, so that the daemon contains no code for JSON schemas.

#[cfg(test)]
pub(super) mod generator;

use axum::{
    http::header,
    response::{IntoResponse, Response},
};

/// The description as JSON.
pub(crate) const OPENAPI: &str = include_str!("../../../docs/openapi.json");

pub(super) async fn serve() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

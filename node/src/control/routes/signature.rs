//! Derives the request and response types of a route from its handler, so that the API description can't differ
//! from the code.

use axum::{
    Json,
    extract::{Path, Query, State},
    http::StatusCode,
    response::Response,
};
use schemars::JsonSchema;

use super::{Body, SchemaFn};
use crate::control::problem::JsonBody;

/// Extracts the type of a handler function's last argument and its return type. `Leading` is a tuple of the earlier
/// arguments, which are the shared state and the URL path parameters.
pub(super) trait Signature<Leading, Last, Returned> {}

impl<F: Fn() -> R, R> Signature<(), (), R> for F {}
impl<F: Fn(State<S>) -> R, S, R> Signature<(), State<S>, R> for F {}
impl<F: Fn(A, B) -> R, A, B, R> Signature<(A,), B, R> for F {}
impl<F: Fn(A, B, C) -> R, A, B, C, R> Signature<(A, B), C, R> for F {}

/// The last argument of a handler, which may be the query or the request body.
pub(super) trait Input {
    const QUERY: Option<SchemaFn> = None;
    const BODY: Option<Body> = None;
}

impl Input for () {}
impl<T> Input for State<T> {}
impl<T> Input for Path<T> {}
/// A streamed request body has no schema here, because its route declares the format.
impl Input for axum::body::Body {}

impl<T: JsonSchema> Input for Query<T> {
    // Inline the schema instead of referring to it, so that each field becomes a query parameter.
    const QUERY: Option<SchemaFn> = Some(T::json_schema);
}

impl<T: JsonSchema, E> Input for Result<Query<T>, E> {
    const QUERY: Option<SchemaFn> = Query::<T>::QUERY;
}

impl<T: JsonSchema> Input for JsonBody<T> {
    const BODY: Option<Body> = Some(Body::of::<T>("application/json"));
}

/// The result of a handler.
pub(super) trait Output {
    const BODY: Option<Body> = None;
}

impl Output for StatusCode {}
/// A text or streaming response has no schema here, because its route declares the format.
impl Output for Response {}

impl<T: JsonSchema> Output for Json<T> {
    const BODY: Option<Body> = Some(Body::of::<T>("application/json"));
}

impl<T: Output> Output for (StatusCode, T) {
    const BODY: Option<Body> = T::BODY;
}

impl<T: Output, E> Output for Result<T, E> {
    const BODY: Option<Body> = T::BODY;
}

//! Lets the compiler compare the signature of a handler with the declaration of its operation.

use axum::{
    Json,
    body::Body,
    extract::{Path, Query, State},
    http::StatusCode,
    response::Response,
};
use netnode_api::operations as op;

use crate::control::problem::{JsonBody, Params};

/// Extracts the argument types and the return type of a handler function.
pub(super) trait Signature<Arguments, Returned> {
    /// The arguments after the shared state.
    type Request;
}

impl<F: Fn() -> R, R> Signature<(), R> for F {
    type Request = ();
}

impl<F: Fn(State<S>) -> R, S, R> Signature<(S,), R> for F {
    type Request = ();
}

impl<F: Fn(State<S>, A) -> R, S, A, R> Signature<(S, A), R> for F {
    type Request = A;
}

impl<F: Fn(State<S>, A, B) -> R, S, A, B, R> Signature<(S, A, B), R> for F {
    type Request = (A, B);
}

/// Handler arguments that read the query `Q` and a request body of the format `B`.
pub(super) trait Input<Q, B> {}

impl Input<(), ()> for () {}
impl<P> Input<(), ()> for Path<P> {}
impl<Q> Input<Q, ()> for Params<Q> {}
impl<T> Input<(), op::Json<T>> for JsonBody<T> {}
impl<Q, E, T> Input<Q, op::Lines<T>> for (Result<Query<Q>, E>, Body) {}
impl<Q, B, P, Last: Input<Q, B>> Input<Q, B> for (Path<P>, Last) {}

/// A handler result that produces a response body of the format `R`.
pub(super) trait Output<R> {}

impl Output<()> for StatusCode {}
impl<T> Output<op::Json<T>> for Json<T> {}
impl<R, T: Output<R>> Output<R> for (StatusCode, T) {}
impl<R, T: Output<R>, E> Output<R> for Result<T, E> {}

// The compiler can't check the content of a text or a stream.
impl Output<op::JsonText> for Response {}
impl Output<op::MetricsText> for Response {}
impl<T> Output<op::Lines<T>> for Response {}
impl<T> Output<op::Events<T>> for Response {}

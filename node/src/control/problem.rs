//! Converts internal errors to API responses with an error code and a hint.

use axum::{
    Json,
    body::Bytes,
    extract::{
        FromRequest, FromRequestParts, Query, Request,
        rejection::{BytesRejection, QueryRejection},
    },
    http::{StatusCode, request::Parts},
    response::{IntoResponse, Response},
};
use netdb::{
    AttachError, AttachRefused, ChangeError, NameError, RotateError, RowError, StopError, Stopped,
    StorageError, UpgradeError, WatchError,
};
use netnode_api::{
    error::{Code, ErrorBody, Problem},
    text_input::BOM,
};
use serde::de::DeserializeOwned;

/// The error type of API handlers, which renders a [`Problem`] as an HTTP response.
#[derive(Debug)]
pub(crate) struct ApiError(pub(crate) Problem);

impl ApiError {
    /// Appends the warnings of a change that has taken effect despite this error, one per line.
    pub(super) fn with_warnings(mut self, warnings: &[String]) -> Self {
        self.0.message.extend(warnings.iter().flat_map(|it| ["\nwarning: ", it]));
        self
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.status());
        let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let problem = self.0.clone();
        let mut response = (status, Json(ErrorBody { error: self.0 })).into_response();
        response.extensions_mut().insert(problem);
        response
    }
}

impl From<Problem> for ApiError {
    fn from(problem: Problem) -> Self {
        Self(problem)
    }
}

/// Extracts the query parameters, so that failures have the API's error format.
pub(crate) struct Params<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for Params<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        Ok(Self(Query::from_request_parts(parts, state).await?.0))
    }
}

/// Extracts a JSON request body with [`body`], so that failures have the API's error format.
pub(crate) struct JsonBody<T>(pub(crate) T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        body(Bytes::from_request(request, state).await).map(Self)
    }
}

/// Parses a JSON request body. An empty body is treated as `{}`.
pub(crate) fn body<T: DeserializeOwned>(
    body: Result<Bytes, BytesRejection>,
) -> Result<T, ApiError> {
    let bytes = body.map_err(|rejection| {
        let (code, reason) = match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => {
                (Code::TooLarge, format!("the limit is {} bytes", super::MAX_BODY))
            }
            _ => (Code::Invalid, rejection.body_text()),
        };
        Problem::new(code, format!("failed to read the request body: {reason}"))
    })?;
    let text = if bytes.is_empty() { b"{}" } else { bytes.as_ref() };
    let text = text.strip_prefix(BOM.as_bytes()).unwrap_or(text);
    let problem = |error| Problem::new(Code::Invalid, format!("invalid request body: {error}"));
    Ok(serde_json::from_slice(text).map_err(problem)?)
}

impl From<QueryRejection> for ApiError {
    fn from(rejection: QueryRejection) -> Self {
        Problem::new(Code::Invalid, rejection.body_text()).into()
    }
}

impl From<NameError> for ApiError {
    fn from(error: NameError) -> Self {
        Problem::new(Code::Invalid, format!("invalid name: {error}")).into()
    }
}

impl From<Stopped> for ApiError {
    fn from(_: Stopped) -> Self {
        Problem::new(Code::Stopping, "netnode is stopping").into()
    }
}

pub(super) fn starting_problem(error: impl std::fmt::Display) -> Problem {
    Problem::new(Code::Starting, error).with_hint("try again in a moment")
}

pub(super) fn storage_problem(message: impl std::fmt::Display) -> Problem {
    Problem::new(Code::Storage, message).with_hint(
        "netnode keeps its state in memory and retries saving it; run `netdbctl status` to check",
    )
}

/// The error for a network that this node is not attached to.
pub(crate) fn not_attached(network: &str) -> Problem {
    Problem::new(Code::NotAttached, format!("this host is not attached to scope {network}"))
        .with_hint(format!("run `netdbctl scope attach {network}` first"))
}

pub(crate) fn write_problem(error: &RowError) -> Problem {
    let with = |code| Problem::new(code, error);
    match error {
        // A rejected write is not retried, so the usual hint would mislead.
        RowError::Storage(_) => with(Code::Storage),
        RowError::NotDurable { .. } => storage_problem(error),
        RowError::Stopped(_) => Problem::new(Code::Stopping, "netnode is stopping"),
        RowError::Starting => starting_problem(error),
        RowError::NotAttached(network) => not_attached(network.as_str()),
        RowError::Exists => with(Code::Exists),
        RowError::NotFound => with(Code::NotFound).with_hint(
            "check the lifetime; an owner table and a cluster table with the same name \
             are separate tables",
        ),
        RowError::Reserved(_) => with(Code::Reserved),
        RowError::ValueTooLarge(_) => with(Code::TooLarge),
        RowError::TooManyEntries { .. } | RowError::TooManyBytes { .. } => with(Code::Full),
        _ => with(Code::Invalid),
    }
}

impl From<AttachError> for ApiError {
    fn from(error: AttachError) -> Self {
        match error {
            AttachError::Name(error) => error.into(),
            AttachError::Refused(refused) => attach_problem(&refused).into(),
            AttachError::NotDurable(_) => storage_problem(error).into(),
            AttachError::NoPeer(_) | AttachError::NotSynced(_) => starting_problem(error).into(),
            AttachError::Stopped(stopped) => stopped.into(),
        }
    }
}

fn attach_problem(refused: &AttachRefused) -> Problem {
    let with = |code| Problem::new(code, refused);
    match refused {
        AttachRefused::Starting => starting_problem(refused),
        AttachRefused::Attached(_) => with(Code::Exists),
        AttachRefused::NotAttached(network) => not_attached(network.as_str()),
        AttachRefused::Reserved(_) => with(Code::Reserved),
        AttachRefused::TooMany(_) => with(Code::Full),
    }
}

impl<E: std::error::Error + Into<Self>> From<ChangeError<E>> for ApiError {
    fn from(error: ChangeError<E>) -> Self {
        match error {
            ChangeError::Refused(refused) => refused.into(),
            ChangeError::NotDurable(error) => not_durable_error(&error),
            ChangeError::Stopped(stopped) => stopped.into(),
        }
    }
}

impl From<RotateError> for ApiError {
    fn from(refused: RotateError) -> Self {
        match refused {
            RotateError::Starting => starting_problem(refused).into(),
            _ => Problem::new(Code::Conflict, refused).into(),
        }
    }
}

impl From<UpgradeError> for ApiError {
    fn from(refused: UpgradeError) -> Self {
        match refused {
            UpgradeError::Starting => starting_problem(refused).into(),
            UpgradeError::Behind(_) => {
                let hint = "run `netdbctl status` to see which hosts need an upgrade";
                Problem::new(Code::Conflict, refused).with_hint(hint).into()
            }
            UpgradeError::Finished(_) => Problem::new(Code::Conflict, refused).into(),
        }
    }
}

impl From<netdb::Never> for ApiError {
    fn from(never: netdb::Never) -> Self {
        match never {}
    }
}

fn not_durable_error(error: &StorageError) -> ApiError {
    storage_problem(format!("the change was applied but could not be saved to disk yet: {error}"))
        .into()
}

impl From<StopError> for ApiError {
    fn from(error: StopError) -> Self {
        Problem::new(Code::Storage, error).into()
    }
}

impl From<WatchError> for ApiError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::TooMany(_) => Problem::new(Code::Full, error).into(),
            WatchError::Stopped(stopped) => stopped.into(),
        }
    }
}

impl From<RowError> for ApiError {
    fn from(error: RowError) -> Self {
        write_problem(&error).into()
    }
}

/// Rejects a request that is wrong in itself, whatever the state of the cluster.
pub(super) fn invalid(message: impl std::fmt::Display) -> ApiError {
    Problem::new(Code::Invalid, message).into()
}

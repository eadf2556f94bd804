//! The type of an operation's declaration, and the markers for the formats of its bodies.

use std::{borrow::Cow, marker::PhantomData};

use crate::paths;

/// One operation of the API. `Query` is a struct of query parameters, and `Body` and `Reply` are formats such as
/// [`Json`]. Each is `()` if the operation has no such part.
pub struct Operation<Query, Body, Reply> {
    pub method: Method,
    /// The path with its placeholders.
    pub path: &'static str,
    /// The `operationId` in the `OpenAPI` description.
    pub name: &'static str,
    pub summary: &'static str,
    /// The path and query string that the client sends.
    pub(crate) target: Cow<'static, str>,
    types: PhantomData<fn(Query, Body) -> Reply>,
}

/// The HTTP methods that the API uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Method {
    Get,
    Put,
    Post,
    Delete,
}

/// One JSON document.
pub struct Json<T>(PhantomData<T>);
/// One JSON document per line.
pub struct Lines<T>(PhantomData<T>);
/// One JSON document per server-sent event.
pub struct Events<T>(PhantomData<T>);
/// One JSON document without a schema.
pub struct JsonText;
/// The Prometheus text format.
pub struct MetricsText;

pub(super) const fn declare<Q, B, R>(
    method: Method,
    path: &'static str,
    name: &'static str,
) -> Operation<Q, B, R> {
    Operation { method, path, name, summary: "", target: Cow::Borrowed(path), types: PhantomData }
}

impl<Q, B, R> Operation<Q, B, R> {
    pub(super) const fn summary(mut self, summary: &'static str) -> Self {
        self.summary = summary;
        self
    }

    /// Fills in the next placeholder of the path.
    pub(crate) fn at(self, value: &str) -> Self {
        Self { target: paths::fill(&self.target, value).into(), ..self }
    }

    /// Appends the query string.
    pub(crate) fn query(self, parameters: &[(&str, &str)]) -> Self {
        Self { target: paths::with_query(&self.target, parameters).into(), ..self }
    }
}

impl From<Method> for hyper::Method {
    fn from(method: Method) -> Self {
        match method {
            Method::Get => Self::GET,
            Method::Put => Self::PUT,
            Method::Post => Self::POST,
            Method::Delete => Self::DELETE,
        }
    }
}

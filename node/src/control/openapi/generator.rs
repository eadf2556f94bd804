//! Generates the `OpenAPI` 3.1 description from the route table and the types in `netnode-api`.

use netnode_api::{error::ErrorBody, operations as op};
use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Map, Value, json};

use crate::{
    control::routes::{Route, routes},
    observe::metrics,
};

const API_DESCRIPTION: &str = "netnode serves this API on a Unix socket, /run/netnode.sock by default. Long lists are returned \
 as one JSON object per line, and watches as server-sent events. Every error response contains an \
 ErrorBody. Later releases may add fields, so clients must ignore unknown fields. In the \
 descriptions, \"this host\" is the host that handles the request.";

/// The description of an operation in the generated document.
pub(in crate::control) struct Description {
    method: &'static str,
    name: &'static str,
    summary: &'static str,
    query: SchemaFn,
    body: Option<Body>,
    response: Option<Body>,
}

/// An operation whose types all have schemas.
pub(in crate::control) trait Described {
    fn description(&self) -> Description;
}

impl<Q: JsonSchema, B: Format, R: Format> Described for op::Operation<Q, B, R> {
    fn description(&self) -> Description {
        let Self { method, name, summary, .. } = *self;
        let method = match method {
            op::Method::Get => "get",
            op::Method::Put => "put",
            op::Method::Post => "post",
            op::Method::Delete => "delete",
        };
        // Inline the query's schema instead of referring to it, so that each field becomes a query parameter.
        let query = Q::json_schema;
        Description { method, name, summary, query, body: B::BODY, response: R::BODY }
    }
}

/// Generates the JSON schema of a type.
type SchemaFn = fn(&mut SchemaGenerator) -> Schema;

/// The format of a request or response body.
#[derive(Clone, Copy)]
struct Body {
    media_type: &'static str,
    /// The schema of each JSON document in the body. Text has no schema.
    schema: Option<SchemaFn>,
}

impl Body {
    const fn of<T: JsonSchema>(media_type: &'static str) -> Self {
        Self { media_type, schema: Some(SchemaGenerator::subschema_for::<T>) }
    }
}

/// Describes a body format that an operation declares.
trait Format {
    const BODY: Option<Body> = None;
}

impl Format for () {}

impl<T: JsonSchema> Format for op::Json<T> {
    const BODY: Option<Body> = Some(Body::of::<T>("application/json"));
}

impl<T: JsonSchema> Format for op::Lines<T> {
    const BODY: Option<Body> = Some(Body::of::<T>("application/x-ndjson"));
}

impl<T: JsonSchema> Format for op::Events<T> {
    const BODY: Option<Body> = Some(Body::of::<T>("text/event-stream"));
}

impl Format for op::JsonText {
    const BODY: Option<Body> = Some(Body { media_type: "application/json", schema: None });
}

impl Format for op::MetricsText {
    const BODY: Option<Body> = Some(Body { media_type: metrics::CONTENT_TYPE, schema: None });
}

fn build_document() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|settings| {
        settings.definitions_path = "/components/schemas".into();
        settings.meta_schema = None;
    });
    let mut generator = settings.into_generator();
    let mut paths = Map::new();
    for route in routes() {
        let operation = operation(&route, &mut generator);
        let path = paths.entry(route.path).or_insert_with(|| json!({}));
        if let Value::Object(methods) = path {
            methods.insert(route.description.method.to_owned(), operation);
        }
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "netnode control API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": API_DESCRIPTION,
            "license": { "name": "MIT OR Apache-2.0" },
        },
        "servers": [{ "url": "http://netnode", "description": "Connect to the Unix socket. The host name is ignored." }],
        "paths": paths,
        "components": { "schemas": generator.take_definitions(true) },
    })
}

fn operation(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let mut parameters: Vec<Value> = path_parameters(route.path);
    let route = &route.description;
    parameters.extend(query_parameters(route.query, generator));
    let refused = generator.subschema_for::<ErrorBody>();
    let description = "The request succeeded.";
    let (status, success) = match route.response {
        None => ("204", json!({ "description": description })),
        Some(body) => {
            ("200", json!({ "description": description, "content": content(body, generator) }))
        }
    };
    let failure = json!({
        "description": "The request failed. The body contains an error code and a message.",
        "content": { "application/json": { "schema": refused } },
    });
    let mut operation = Map::new();
    operation.insert("operationId".to_owned(), route.name.into());
    operation.insert("summary".to_owned(), route.summary.into());
    if !parameters.is_empty() {
        operation.insert("parameters".to_owned(), parameters.into());
    }
    if let Some(body) = route.body {
        operation.insert("requestBody".to_owned(), json!({ "content": content(body, generator) }));
    }
    operation.insert("responses".to_owned(), json!({ status: success, "default": failure }));
    operation.into()
}

fn content(Body { media_type, schema }: Body, generator: &mut SchemaGenerator) -> Value {
    let format = schema.map_or_else(|| json!({}), |schema| json!({ "schema": schema(generator) }));
    json!({ media_type: format })
}

/// Describes each `{name}` segment of a route as a path parameter.
fn path_parameters(path: &str) -> Vec<Value> {
    let names = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let parameter = |name: &str| {
        let schema = json!({ "type": "string" });
        json!({ "name": name, "in": "path", "required": true, "schema": schema })
    };
    names.map(parameter).collect()
}

/// Describes each field of a query type as a query parameter. The type `()` has no fields.
fn query_parameters(query: SchemaFn, generator: &mut SchemaGenerator) -> Vec<Value> {
    let schema = query(generator).to_value();
    let required = schema.get("required").and_then(Value::as_array);
    let fields = schema.get("properties").and_then(Value::as_object).into_iter().flatten();
    let parameter = |(name, schema): (&String, &Value)| {
        let required = required.is_some_and(|all| all.iter().any(|it| it == name));
        json!({ "name": name, "in": "query", "required": required, "schema": schema })
    };
    fields.map(parameter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn docs_openapi_json_is_up_to_date() {
        let text = format!("{:#}\n", build_document());
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json");
        if std::env::var_os("NETDB_UPDATE_DOCS").is_some() {
            std::fs::write(path, &text).unwrap();
        }
        let is_current = std::fs::read_to_string(path).unwrap() == text;
        assert!(
            is_current,
            "docs/openapi.json is out of date; run this test with NETDB_UPDATE_DOCS=1"
        );
    }

    #[test]
    fn every_response_has_the_description_that_openapi_requires() {
        let document = build_document();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for operation in methods.as_object().unwrap().values() {
                let mut responses = operation["responses"].as_object().unwrap().values();
                assert!(responses.all(|response| response["description"].is_string()), "{path}");
            }
        }
    }

    #[test]
    fn openapi_paths_match_the_paths_that_the_api_client_uses() {
        let known = include_str!("../../../api/src/paths.rs");
        let known =
            known.lines().filter_map(|line| line.split_once("&str = \"")?.1.strip_suffix("\";"));
        let known: std::collections::BTreeSet<&str> = known.collect();
        let all = routes();
        let described: std::collections::BTreeSet<&str> =
            all.iter().map(|route| route.path).collect();
        assert!(known.len() > 10);
        assert_eq!(known, described);
    }

    #[test]
    fn every_declared_operation_has_a_handler_and_a_summary() {
        let declarations = include_str!("../../../api/src/operations/mod.rs");
        let all = routes();
        assert_eq!(all.len(), declarations.matches("pub const ").count());
        for route in all {
            assert!(!route.description.summary.is_empty(), "{}", route.path);
        }
    }

    #[test]
    fn openapi_operation_names_are_unique() {
        let all = routes();
        let names: std::collections::BTreeSet<&str> =
            all.iter().map(|route| route.description.name).collect();
        assert_eq!(names.len(), all.len());
    }
}

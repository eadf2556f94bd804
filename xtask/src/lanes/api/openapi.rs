//! Reads the routes, parameters, fields and values of the control API from its `OpenAPI` description. Descriptions
//! must not count, and neither must a new optional parameter or field.

use std::collections::BTreeSet;

use serde_json::Value;

use super::surface::Surface;

/// Adds all routes and schemas.
pub(super) fn add_to(surface: &mut Surface, document: &Value) {
    let (mut in_requests, mut in_responses) = (BTreeSet::new(), BTreeSet::new());
    for (path, methods) in entries(document.get("paths")) {
        for (method, operation) in entries(Some(methods)) {
            add_route(surface, &format!("{} {path}", method.to_uppercase()), operation);
            collect_schemas(document, operation.get("requestBody"), &mut in_requests);
            collect_schemas(document, operation.get("responses"), &mut in_responses);
        }
    }
    for (name, schema) in entries(document.pointer("/components/schemas")) {
        let position =
            SchemaPosition { parent: "", name, is_response: in_responses.contains(name.as_str()) };
        add_schema(surface, position, "", schema);
        if in_requests.contains(name.as_str()) {
            surface.require(name, required(schema).map(|field| format!("{name}.{field}")));
        }
    }
}

/// The item that a schema describes.
#[derive(Clone, Copy)]
struct SchemaPosition<'a> {
    parent: &'a str,
    name: &'a str,
    is_response: bool,
}

fn add_route(surface: &mut Surface, route: &str, operation: &Value) {
    surface.add("", route, None);
    surface.require(route, None);
    for parameter in elements(operation.get("parameters")) {
        let name = format!("{route}?{}", text(parameter.get("name")));
        let position = SchemaPosition { parent: route, name: &name, is_response: false };
        add_schema(surface, position, "", parameter.get("schema").unwrap_or(&Value::Null));
        surface.require(route, (parameter.get("required") == Some(&true.into())).then_some(name));
    }
    let responses = entries(operation.get("responses")).map(|(status, it)| (status.as_str(), it));
    for (role, body) in responses.chain(operation.get("requestBody").map(|it| ("request", it))) {
        for (media_type, content) in entries(body.get("content")) {
            let role = format!("{role} {media_type} ");
            surface.add("", route, [role.clone()]);
            let position = SchemaPosition { parent: "", name: route, is_response: false };
            add_schema(surface, position, &role, content.get("schema").unwrap_or(&Value::Null));
        }
    }
}

/// Adds the type, fields and values of a schema. `role` says which part of the item the schema describes.
fn add_schema(surface: &mut Surface, position: SchemaPosition<'_>, role: &str, schema: &Value) {
    let SchemaPosition { parent, name, is_response } = position;
    let types = ["type", "$ref"].into_iter().filter_map(|key| schema.get(key));
    surface.add(parent, name, types.map(|it| format!("{role}{it}")));
    for value in schema.get("const").into_iter().chain(elements(schema.get("enum"))) {
        surface.add(name, &format!("{name}.{}", text(Some(value))), None);
    }
    for (field, schema) in entries(schema.get("properties")) {
        let position =
            SchemaPosition { parent: name, name: &format!("{name}.{field}"), is_response };
        add_schema(surface, position, "", schema);
    }
    for field in required(schema).filter(|_| is_response) {
        surface.add(name, &format!("{name}.{field}"), ["always present".to_owned()]);
    }
    for key in ["items", "additionalProperties"] {
        if let Some(part) = schema.get(key) {
            add_schema(surface, position, &format!("{role}{key} "), part);
        }
    }
    for key in ["oneOf", "anyOf", "prefixItems"] {
        for part in elements(schema.get(key)) {
            add_schema(surface, position, &format!("{role}{key} "), part);
        }
    }
}

/// Collects the names of the schemas that `value` refers to, directly or not.
fn collect_schemas<'a>(
    document: &'a Value,
    value: Option<&'a Value>,
    names: &mut BTreeSet<&'a str>,
) {
    let reference = text(value.and_then(|it| it.get("$ref")));
    if let Some(name) = reference.strip_prefix("#/components/schemas/")
        && names.insert(name)
    {
        collect_schemas(document, document.pointer(reference.trim_start_matches('#')), names);
    }
    for part in entries(value).map(|(_, part)| part).chain(elements(value)) {
        collect_schemas(document, Some(part), names);
    }
}

fn required(schema: &Value) -> impl Iterator<Item = &str> {
    elements(schema.get("required")).filter_map(Value::as_str)
}

fn entries(value: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    value.and_then(Value::as_object).into_iter().flatten()
}

fn elements(value: Option<&Value>) -> impl Iterator<Item = &Value> {
    value.and_then(Value::as_array).into_iter().flatten()
}

fn text(value: Option<&Value>) -> &str {
    value.and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::{super::surface::assert_breaks, *};

    const RELEASED: &str = r##"{
        "paths": {"/v1/rows": {"post": {
            "summary": "Write",
            "parameters": [{"name": "table", "required": false, "schema": {"type": "string"}}],
            "requestBody": {"content": {"application/json": {"schema": {"$ref": "#/components/schemas/Write"}}}},
            "responses": {"200": {"content": {"application/x-ndjson": {"schema":
                {"type": "array", "items": {"$ref": "#/components/schemas/Row"}}}}}}}}},
        "components": {"schemas": {
            "Write": {"properties": {"key": {"$ref": "#/components/schemas/Key"}}, "required": ["key"]},
            "Key": {"properties": {"data": {"type": "string"}}, "required": []},
            "Row": {"properties": {"size": {"type": "integer"}, "age": {}}, "required": ["size"]},
            "State": {"oneOf": [{"const": "alive"}, {"const": "failed"}]}}}}"##;

    #[test]
    fn breaking_changes_of_the_control_api_are_found() {
        let cases: &[(&str, &str, &[&str])] = &[
            ("/v1/rows", "/v2/rows", &["POST /v1/rows"]),
            ("post", "put", &["POST /v1/rows"]),
            ("application/x-ndjson", "text/plain", &["POST /v1/rows"]),
            ("schemas/Row", "schemas/State", &["POST /v1/rows", "Row.size"]),
            ("table", "name", &["POST /v1/rows?table"]),
            ("false", "true", &["POST /v1/rows?table"]),
            (r#", "age": {}"#, "", &["Row.age"]),
            ("integer", "string", &["Row.size"]),
            (r#"["size"]"#, "[]", &["Row.size"]),
            ("[]", r#"["data"]"#, &["Key.data"]),
            ("failed", "down", &["State.failed"]),
            (r#""State":"#, r#""Health":"#, &["State"]),
            (r#""summary": "Write""#, r#""summary": "Write a row""#, &[]),
            (r#""parameters": ["#, r#""parameters": [{"name": "new", "required": false}, "#, &[]),
            (r#"["key"]"#, "[]", &[]),
            (r#"{}}, "required": ["size"]"#, r#"{}, "new": {}}, "required": ["size", "new"]"#, &[]),
            (r#""oneOf": ["#, r#""oneOf": [{"const": "new"}, "#, &[]),
        ];
        let read =
            |surface: &mut _, text: &str| add_to(surface, &serde_json::from_str(text).unwrap());
        assert_breaks(RELEASED, read, cases);
    }
}

//! The OpenAPI 3.1 document of each listener, assembled from what utoipa derives for its routes.

use serde_json::{Map, Value, json};
use utoipa::{PartialSchema, ToSchema};

use super::route::{Permission, Route};
use crate::context::Side;
use crate::render::problem::PROBLEM_JSON;

const SCHEMAS: &str = "#/components/schemas/";

/// An error (RFC 9457). Some types have additional members.
#[derive(ToSchema)]
#[allow(dead_code, reason = "only its schema is used")]
struct Problem {
    /// `urn:torc:problem:` followed by the kind of error.
    r#type: String,
    title: String,
    status: u16,
    /// What failed and what to do.
    detail: String,
    /// For a failed write: `not-written`, or `unknown` if it may still take effect.
    outcome: Option<String>,
    required: Option<u64>,
    received: Option<u64>,
    limit: Option<Limit>,
    /// The position of the operation that made a transaction fail, from 0.
    index: Option<u64>,
}

/// The exceeded limit.
#[derive(serde::Serialize, ToSchema)]
#[serde(untagged)]
#[allow(dead_code, reason = "only its schema is used")]
enum Limit {
    Number(u64),
    Duration(String),
}

pub(crate) fn build(routes: &[Route], side: Side) -> Value {
    let mut paths = json!({});
    let mut schemas = Map::from_iter([
        ("Problem".to_owned(), json!(Problem::schema())),
        ("Limit".to_owned(), json!(Limit::schema())),
    ]);
    for route in routes.iter().filter(|route| route.is_on(side)) {
        paths[&route.template][route.method.as_str().to_lowercase()] = operation(route);
        schemas.extend(route.schemas.as_object().cloned().unwrap_or_default());
    }
    let schemas: Map<_, _> = schemas
        .iter()
        .map(|(name, schema)| (name.clone(), flatten(schema, &schemas)))
        .collect();
    let listener = match side {
        Side::Data => "data",
        Side::Admin => "admin",
    };
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": format!("torc: {listener}"),
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The data and admin listeners each serve their own document. Any node serves any key. \
                            Every `GET` route also serves `HEAD`.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    });
    omit_unset_fields(&mut document);
    document
}

/// Marks each optional field that may be `null`. Otherwise a Go client from oapi-codegen sends `null` for a field that
/// was not set, which in an update removes the setting. So would any client that honours `"default": null`.
fn omit_unset_fields(value: &mut Value) {
    let required = value["required"].as_array().cloned().unwrap_or_default();
    let fields = value.get_mut("properties").and_then(Value::as_object_mut);
    for (name, field) in fields.into_iter().flatten() {
        if is_nullable(field) && !required.iter().any(|it| it == name) {
            field["x-omitempty"] = true.into();
            if let Some(members) = field.as_object_mut() {
                members.retain(|name, value| name != "default" || !value.is_null());
            }
        }
    }
    match value {
        Value::Object(members) => members.values_mut().for_each(omit_unset_fields),
        Value::Array(items) => items.iter_mut().for_each(omit_unset_fields),
        _ => {}
    }
}

fn is_nullable(schema: &Value) -> bool {
    let list = |name: &str| schema[name].as_array().into_iter().flatten();
    schema["type"] == "null"
        || list("type").any(|it| it == "null")
        || list("oneOf").chain(list("anyOf")).any(is_nullable)
}

/// Returns whether a client could take a success for the `default` response. oapi-codegen does so with any undeclared
/// body that has `json` in its media type, and tries the legacy API's `application/json` error before a success.
fn default_hides_success(route: &Route) -> bool {
    let responses = route.operation["responses"]
        .as_object()
        .into_iter()
        .flatten();
    let mut bodies = responses.filter_map(|(_, response)| response["content"].as_object());
    route.is_legacy()
        || bodies.any(|types| {
            !types.contains_key("application/json")
                && types.keys().any(|it| it == "*/*" || it.contains("json"))
        })
}

/// Adds what all operations share: an id, the path parameters and the error bodies.
fn operation(route: &Route) -> Value {
    let mut operation = route.operation.clone();
    let id = format!("{} {}", route.method, route.template);
    operation["operationId"] = id.replace(|c: char| !c.is_ascii_alphanumeric(), "_").into();

    let names = route.template.split(['{', '}']).skip(1).step_by(2);
    let declared = route.operation["parameters"]
        .as_array()
        .into_iter()
        .flatten();
    let others = declared
        .filter(|parameter| parameter["in"] != "path")
        .cloned();
    operation["parameters"] = names.map(path_parameter).chain(others).collect();

    let body = |name: &str| json!({"schema": {"$ref": format!("{SCHEMAS}{name}")}});
    let mut error = json!({PROBLEM_JSON: body("Problem")});
    if route.is_legacy() {
        error["application/json"] = body("Detail");
    }
    if route.permission != Permission::Public {
        // The empty alternative: a cluster may have authentication off.
        operation["security"] = json!([{"token": []}, {}]);
        operation["responses"]["401"] = json!({"description": "No valid token"});
        operation["responses"]["403"] = json!({"description": "The token lacks `permission`"});
    }
    let responses = &mut operation["responses"];
    // Generated clients name a field after `default`, so it stays wherever it works.
    let others: &[&str] = if default_hides_success(route) {
        &["4XX", "5XX"]
    } else {
        &["default"]
    };
    for &status in others {
        responses[status] = json!({"description": "Any other error"});
    }
    for (status, response) in responses.as_object_mut().into_iter().flatten() {
        if !status.starts_with(['2', '3']) && response.get("content").is_none() {
            response["content"] = error.clone();
        }
    }
    operation
}

fn path_parameter(name: &str) -> Value {
    let schema = match name {
        "bucket" => {
            json!({"type": "string", "pattern": "^[a-z0-9_-]{1,64}$", "examples": ["default"]})
        }
        "key" => json!({"type": "string", "minLength": 1, "maxLength": 1024}),
        _ => json!({"type": "string", "minLength": 1}),
    };
    json!({"name": name, "in": "path", "required": true, "schema": schema})
}

/// Turns the `allOf` that `#[serde(flatten)]` produces into one object, so that generated clients get one class.
fn flatten(schema: &Value, schemas: &Map<String, Value>) -> Value {
    if let Some(variants) = schema["oneOf"].as_array() {
        // Generators would name the one variant's inner objects twice.
        if let [only] = &variants[..] {
            return flatten(only, schemas);
        }
        let mut union = schema.clone();
        union["oneOf"] = variants.iter().map(|it| flatten(it, schemas)).collect();
        return union;
    }
    let Some(parts) = schema["allOf"].as_array() else {
        return schema.clone();
    };
    let (mut properties, mut required) = (Map::new(), Vec::new());
    for part in parts {
        let name = part["$ref"]
            .as_str()
            .and_then(|to| to.strip_prefix(SCHEMAS));
        let part = flatten(
            name.and_then(|name| schemas.get(name)).unwrap_or(part),
            schemas,
        );
        let Some(fields) = part["properties"].as_object() else {
            return schema.clone();
        };
        properties.extend(fields.clone());
        required.extend(part["required"].as_array().cloned().unwrap_or_default());
    }
    let description = schema["description"].as_str().unwrap_or_default();
    json!({"type": "object", "description": description, "properties": properties, "required": required})
}

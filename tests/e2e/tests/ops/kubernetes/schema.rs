//! Validates a document against the API's schema. It is stricter than the API itself: an unknown field is an error, as
//! with `kubectl apply --validate=strict`.
//!
//! The types of k8s-openapi are generated from the API's specification. They default missing required fields, so those
//! are checked against the JSON schemas of the same types. Neither the types nor the schemas list a field's allowed
//! values, so this file lists them for the fields that the manifests use.

use std::collections::BTreeMap;

use k8s_openapi::Resource;
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Fields with a fixed set of values, taken from the API's field descriptions.
const ENUM_FIELDS: &[(&str, &[&str])] = &[
    ("accessModes", &["ReadWriteOnce", "ReadWriteOncePod"]),
    ("fsGroupChangePolicy", &["OnRootMismatch", "Always"]),
    ("medium", &["", "Memory"]),
    ("podManagementPolicy", &["OrderedReady", "Parallel"]),
    ("policyTypes", &["Ingress", "Egress"]),
    ("protocol", &["TCP", "UDP", "SCTP"]),
    (
        "unhealthyPodEvictionPolicy",
        &["IfHealthyBudget", "AlwaysAllow"],
    ),
    ("whenDeleted", &["Retain", "Delete"]),
    ("whenScaled", &["Retain", "Delete"]),
    ("whenUnsatisfiable", &["DoNotSchedule", "ScheduleAnyway"]),
];

/// Returns the document's schema violations, or nothing if it is valid.
pub(crate) fn violations<T: DeserializeOwned + JsonSchema + Resource>(
    document: &Value,
) -> Vec<String> {
    let mut violations = Vec::new();
    let type_fields = [("apiVersion", T::API_VERSION), ("kind", T::KIND)];
    for (field, expected) in type_fields {
        if document[field] != expected {
            violations.push(format!("{field} is not {expected}"));
        }
    }
    let unknown = |path: serde_ignored::Path<'_>| violations.push(format!("{path}: no such field"));
    if let Err(error) = serde_ignored::deserialize::<_, _, T>(document, unknown) {
        violations.push(error.to_string());
    }
    let schema = SchemaSettings::draft2020_12()
        .into_generator()
        .into_root_schema_for::<T>()
        .to_value();
    check_required(&schema, &schema, document, T::KIND, &mut violations);
    check_enums(document, T::KIND, &mut violations);
    violations
}

/// Reports the required fields that are missing.
fn check_required(
    root: &Value,
    schema: &Value,
    value: &Value,
    path: &str,
    violations: &mut Vec<String>,
) {
    let schema = match schema["$ref"].as_str() {
        Some(reference) => {
            let pointer = reference.trim_start_matches('#');
            let found = root.pointer(&unescape(pointer));
            found.unwrap_or_else(|| panic!("{reference} is not in the schema"))
        }
        None => schema,
    };
    for required in schema["required"].as_array().into_iter().flatten() {
        let name = required.as_str().expect("a name");
        if value.get(name).is_none_or(Value::is_null) {
            violations.push(format!("{path}: `{name}` is missing"));
        }
    }
    match value {
        Value::Object(fields) => {
            for (name, inner) in fields {
                let field_schema = match schema["properties"].get(name) {
                    Some(property) => property,
                    None => &schema["additionalProperties"],
                };
                check_required(
                    root,
                    field_schema,
                    inner,
                    &format!("{path}.{name}"),
                    violations,
                );
            }
        }
        Value::Array(items) => {
            for (index, inner) in items.iter().enumerate() {
                let path = format!("{path}.{index}");
                check_required(root, &schema["items"], inner, &path, violations);
            }
        }
        _ => {}
    }
}

/// Converts a URI fragment to a JSON pointer.
fn unescape(pointer: &str) -> String {
    pointer.replace("%2F", "/").replace("%7E", "~")
}

fn check_enums(value: &Value, path: &str, violations: &mut Vec<String>) {
    let known: BTreeMap<_, _> = ENUM_FIELDS.iter().copied().collect();
    match value {
        Value::Object(fields) => {
            for (name, inner) in fields {
                let path = format!("{path}.{name}");
                let given: Vec<&Value> = match inner {
                    Value::Array(items) => items.iter().collect(),
                    single => vec![single],
                };
                for word in given {
                    if let (Some(allowed), Some(word)) = (known.get(name.as_str()), word.as_str())
                        && !allowed.contains(&word)
                    {
                        violations.push(format!("{path}: `{word}` is none of {allowed:?}"));
                    }
                }
                check_enums(inner, &path, violations);
            }
        }
        Value::Array(items) => {
            for (index, inner) in items.iter().enumerate() {
                check_enums(inner, &format!("{path}.{index}"), violations);
            }
        }
        _ => {}
    }
}

//! The OpenAPI documents, as oapi-codegen reads them with its default options. The tests replay what the Go client
//! that it generates would do.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{Request, Response};

fn documents(node: &Node) -> [Value; 2] {
    let request = Request::get("/openapi.json");
    [node.ask(&request), node.ask_admin(&request)].map(|it| it.expect("a document").json())
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn operations(document: &Value) -> impl Iterator<Item = &Value> {
    members(&document["paths"]).flat_map(|(_, item)| members(item).map(|(_, it)| it))
}

fn resolve<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    let target = schema["$ref"].as_str();
    target.map_or(schema, |it| document.pointer(&it[1..]).expect("a schema"))
}

fn variants(schema: &Value) -> impl Iterator<Item = &Value> {
    ["oneOf", "anyOf", "allOf"]
        .into_iter()
        .flat_map(|it| items(&schema[it]))
}

fn is_nullable(document: &Value, schema: &Value) -> bool {
    let schema = resolve(document, schema);
    schema["type"] == "null"
        || items(&schema["type"]).any(|it| it == "null")
        || variants(schema).any(|it| is_nullable(document, it))
}

/// Returns the fields for which the client sends `null` if the program does not set them.
fn unset_fields(document: &Value, schema: &Value) -> Map<String, Value> {
    members(&resolve(document, schema)["properties"])
        .filter(|(_, field)| {
            field.get("default") == Some(&Value::Null)
                || (is_nullable(document, field) && field["x-omitempty"] != true)
        })
        .map(|(name, _)| (name.clone(), Value::Null))
        .collect()
}

#[test]
fn no_request_has_a_field_that_is_sent_as_null_when_unset() {
    let cluster = Cluster::start(1, Options::default());
    for document in &documents(&cluster.nodes[0]) {
        let bodies = operations(document).flat_map(|it| members(&it["requestBody"]["content"]));
        let mut left: Vec<_> = bodies.map(|(_, body)| &body["schema"]).collect();
        let mut seen = BTreeSet::new();
        while let Some(schema) = left.pop() {
            let schema = resolve(document, schema);
            if seen.insert(schema.to_string()) {
                assert_eq!(unset_fields(document, schema), Map::new(), "{schema}");
                left.extend(members(&schema["properties"]).map(|(_, field)| field));
                left.extend(variants(schema));
                left.extend([&schema["items"], &schema["additionalProperties"]]);
            }
        }
        assert!(seen.iter().any(|it| it.contains("x-omitempty")));
    }
}

fn administer(node: &Node, request: Request) -> Response {
    let request = request.header("content-type", "application/json");
    node.ask_admin(&request).expect("a response")
}

#[test]
fn an_update_keeps_the_settings_that_it_does_not_name() {
    let cluster = Cluster::start(1, Options::default());
    let node = &cluster.nodes[0];
    let [_, document] = documents(node);
    let send = |method: &str, template: &str, name: &str, fields: Value| {
        let operation = &document["paths"][template][method.to_lowercase()];
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        let mut body = unset_fields(&document, schema);
        body.extend(fields.as_object().cloned().expect("an object"));
        let target = format!("{}{name}", template.split('{').next().unwrap_or(template));
        let response = administer(
            node,
            Request::new(method, &target).body(json!(body).to_string()),
        );
        assert!(response.status < 300, "{}", response.text());
        response.json()
    };

    let bucket = |fields| send("PUT", "/buckets/{bucket}", "b", fields);
    let created = bucket(json!({"ttl": "1h", "quota": "1GiB", "changes": "1MiB"}));
    let updated = bucket(json!({"w": "all"}));
    let removed = bucket(json!({"ttl": null, "quota": null, "changes": null}));
    for name in ["ttl", "quota", "changes"] {
        assert_eq!(updated[name], created[name], "{name}");
        assert_ne!(removed[name], created[name], "{name}: {created}");
    }

    let scope =
        json!({"name": "app", "role": "read", "bucket": "b", "prefix": "p/", "expires": "1h"});
    let mut created = send("POST", "/tokens", "", scope);
    let mut secrets = BTreeSet::from([created["token"].take().to_string()]);
    let rotate = |name| {
        administer(
            node,
            Request::new("POST", &format!("/tokens/{name}/rotate")),
        )
    };
    let with_change = Request::new("POST", "/tokens/app/rotate").body(r#"{"expires":"1d"}"#);
    assert_eq!(administer(node, with_change).status, 400);
    let command = node.assert_command("token rotate app --yes --output json", 0, "torc: using");
    let printed = command.split("torc: using").next().unwrap_or_default();
    for mut rotated in [
        serde_json::from_str(printed).expect("JSON"),
        send("PUT", "/tokens/{name}", "app", json!({"rotate": true})),
        rotate("app").json(),
    ] {
        let secret = rotated["token"].take();
        assert!(secret.is_string() && secrets.insert(secret.to_string()));
        assert_eq!(rotated, created);
    }
    assert_eq!(rotate("absent").status, 404);
    assert_eq!(rotate("app").header("cache-control"), Some("no-store"));
}

/// Returns the declared responses that the client may decode a body as. It has a case for each JSON media type of each
/// response. The case matches any type that contains `json`, unless the response has several. Their order depends on
/// the generator's version.
fn matching_cases<'a>(operation: &'a Value, status: &str, media: &str) -> Vec<&'a String> {
    let is_json = |it: &&String| *it == "application/json" || it.ends_with("+json");
    let matching = members(&operation["responses"]).filter(|(name, response)| {
        let types = members(&response["content"]).map(|(media, _)| media);
        let has_type = match &types.filter(is_json).collect::<Vec<_>>()[..] {
            [_] => media.contains("json"),
            several => several.iter().any(|it| *it == media),
        };
        // With one type, a case for the exact status always comes before `default`.
        let comes_later = media.contains("json")
            && members(&response["content"]).count() == 1
            && operation["responses"][status]["content"]["application/json"].is_object();
        let range = format!("{}XX", &status[..1]);
        has_type && (*name == status || **name == range || (*name == "default" && !comes_later))
    });
    matching.map(|(name, _)| name).collect()
}

#[test]
fn no_success_is_decoded_as_an_error_and_every_error_is_decoded() {
    const STORED: [&str; 3] = [
        "application/json",
        "application/problem+json",
        "application/x-ndjson",
    ];
    let cluster = Cluster::start(1, Options::default());
    for operation in documents(&cluster.nodes[0]).iter().flat_map(operations) {
        let id = &operation["operationId"];
        let responses = members(&operation["responses"]);
        for (status, response) in responses.filter(|(it, _)| it.starts_with(['2', '3'])) {
            let declared = members(&response["content"]).map(|(media, _)| media.as_str());
            let sent = declared.flat_map(|it| {
                if it == "*/*" {
                    STORED.to_vec()
                } else {
                    vec![it]
                }
            });
            for media in sent {
                let cases = matching_cases(operation, status, media);
                assert!(
                    cases.iter().all(|it| *it == status),
                    "{id}: {status} {media} as {cases:?}"
                );
            }
        }
        for status in ["429", "507"] {
            let cases = matching_cases(operation, status, "application/problem+json");
            assert!(!cases.is_empty(), "{id}: {status}");
        }
    }
}

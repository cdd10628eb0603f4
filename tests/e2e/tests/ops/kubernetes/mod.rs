//! `CLOUD/kubernetes` and the Helm chart. Every document is checked against the API's schemas, and every name, port,
//! path, flag and setting against torc. The scripts run with real nodes and a mock of kubectl; `long` uses Kubernetes.

mod agree;
mod chart;
mod long;
mod manifests;
mod pods;
mod regions;
mod revisions;
mod rollout;
mod schema;
mod scripts;

use std::fs;

use serde_json::{Value, json};

use manifests::{documents, find, folder, parse, resources, violations};

#[test]
fn every_document_is_valid() {
    let documents = documents();
    assert!(documents.len() >= 8, "{} documents", documents.len());
    for (file, document) in documents {
        assert_eq!(violations(&document), [""; 0], "{file}");
    }
}

#[test]
fn schema_violations_are_detected() {
    let good = find("StatefulSet", "torc");
    let container = "/spec/template/spec/containers/0";
    let set = |pointer: &str, name: &str, value: Value| {
        let mut bad = good.clone();
        bad.pointer_mut(pointer).expect(pointer)[name] = value;
        violations(&bad)
    };
    let cases = [
        (set("/spec", "replica", json!(3)), "no such field"),
        (set("/spec", "replicas", json!("three")), "invalid type"),
        (
            set(
                &format!("{container}/readinessProbe"),
                "periodSecond",
                json!(5),
            ),
            "no such field",
        ),
        (
            set(
                &format!("{container}/ports/0"),
                "containerPort",
                Value::Null,
            ),
            "`containerPort` is missing",
        ),
        (
            set("/spec", "selector", Value::Null),
            "`selector` is missing",
        ),
        (
            set("/spec", "podManagementPolicy", json!("parallel")),
            "`parallel` is none of",
        ),
        (set("", "apiVersion", json!("apps/v1beta1")), "apiVersion"),
    ];
    for (violations, expected) in cases {
        assert!(
            violations
                .iter()
                .any(|violation| violation.contains(expected)),
            "{expected}: {violations:?}"
        );
    }
}

/// kustomize's own document is not part of the API.
#[test]
fn every_manifest_is_applied_and_the_images_are_named() {
    let kustomization = parse("kustomization.yaml").remove(0);
    let fields: Vec<&String> = kustomization
        .as_object()
        .expect("an object")
        .keys()
        .collect();
    assert_eq!(fields, ["apiVersion", "images", "kind", "resources"]);
    assert_eq!(
        kustomization["apiVersion"],
        "kustomize.config.k8s.io/v1beta1"
    );
    let mut listed = resources();
    listed.push("kustomization.yaml".to_owned());
    listed.sort();
    let mut present: Vec<String> = fs::read_dir(folder())
        .expect("the directory")
        .map(|entry| {
            entry
                .expect("an entry")
                .file_name()
                .to_string_lossy()
                .into_owned()
        })
        .filter(|name| name.strip_suffix(".yaml").is_some())
        .collect();
    present.sort();
    assert_eq!(listed, present);
    let image = &kustomization["images"][0];
    let pod = &find("StatefulSet", "torc")["spec"]["template"]["spec"];
    for container in [&pod["containers"][0], &pod["initContainers"][0]] {
        assert_eq!(container["image"], image["name"]);
    }
    assert_eq!(
        image["newTag"],
        env!("CARGO_PKG_VERSION"),
        "the version of torc"
    );
}

//! The documents of `CLOUD/kubernetes`.

use std::fs;
use std::path::{Path, PathBuf};

use k8s_openapi::api::admissionregistration::v1::{
    ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding,
};
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Service, ServiceAccount};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use serde_json::Value;

use super::schema;

pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../CLOUD/kubernetes")
}

pub(crate) fn parse(file: &str) -> Vec<Value> {
    let text = fs::read_to_string(folder().join(file)).expect(file);
    serde_saphyr::from_multiple(&text).unwrap_or_else(|error| panic!("{file}: {error}"))
}

/// Returns the files that `kubectl apply -k` reads, in order.
pub(crate) fn resources() -> Vec<String> {
    let kustomization = parse("kustomization.yaml").remove(0);
    let listed = kustomization["resources"].as_array().expect("resources");
    let name = |file: &Value| file.as_str().expect("a file").to_owned();
    listed.iter().map(name).collect()
}

/// Returns every applied document with the name of its file.
pub(crate) fn documents() -> Vec<(String, Value)> {
    let each = resources().into_iter().flat_map(|file| {
        let documents = parse(&file).into_iter();
        documents.map(move |document| (file.clone(), document))
    });
    each.collect()
}

/// Returns the document with this kind and name.
pub(crate) fn find(kind: &str, name: &str) -> Value {
    let found = documents()
        .into_iter()
        .find(|(_, document)| document["kind"] == kind && document["metadata"]["name"] == name);
    found
        .unwrap_or_else(|| panic!("no {kind} {name} in the manifests"))
        .1
}

/// Returns the reasons why the API would reject a document.
pub(crate) fn violations(document: &Value) -> Vec<String> {
    match document["kind"].as_str() {
        Some("ConfigMap") => schema::violations::<ConfigMap>(document),
        Some("CronJob") => schema::violations::<CronJob>(document),
        Some("Deployment") => schema::violations::<Deployment>(document),
        Some("Job") => schema::violations::<Job>(document),
        Some("Namespace") => schema::violations::<Namespace>(document),
        Some("NetworkPolicy") => schema::violations::<NetworkPolicy>(document),
        Some("PodDisruptionBudget") => schema::violations::<PodDisruptionBudget>(document),
        Some("Role") => schema::violations::<Role>(document),
        Some("RoleBinding") => schema::violations::<RoleBinding>(document),
        Some("Service") => schema::violations::<Service>(document),
        Some("ServiceAccount") => schema::violations::<ServiceAccount>(document),
        Some("StatefulSet") => schema::violations::<StatefulSet>(document),
        Some("ValidatingAdmissionPolicy") => {
            schema::violations::<ValidatingAdmissionPolicy>(document)
        }
        Some("ValidatingAdmissionPolicyBinding") => {
            schema::violations::<ValidatingAdmissionPolicyBinding>(document)
        }
        _ => vec![format!("no schema check for the kind {}", document["kind"])],
    }
}

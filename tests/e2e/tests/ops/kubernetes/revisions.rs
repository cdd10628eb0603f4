//! How `scale.sh` protects a Helm release from rollbacks, against a mock of kubectl.

use std::fs;

use super::super::shell::{sh, write_executable};

/// A mock of kubectl for a release of three pods. It appends each change to `changes`. These files set its state:
/// `no-VERB-RESOURCE` (a missing right), `guard` (the admission policy exists), `other-driver`, and `plain` (no Helm).
const KUBECTL: &str = r#"#!/bin/sh
shift 2
may() { [ ! -e "no-$1-${2%%/*}" ]; }
need() { may "$@" || { echo Forbidden >&2; exit 1; }; }
case "$*" in
  "auth can-i"*) if may "$3" "$4"; then echo yes; else echo no; exit 1; fi ;;
  *release-name*) [ -e plain ] || echo torc ;;
  *spec.replicas*) echo 3 ;;
  "get secret --selector"*) need list secrets; [ -e other-driver ] || echo secret/v1 ;;
  "get secret/v1"*) need get secrets; printf '7 %s' "$(gzip <revision | base64 -w0 | base64 -w0)" ;;
  "patch secret/v1"*) need patch secrets; cut -d '"' -f 12 | base64 -d | base64 -d | gzip -d >revision; echo record >>changes ;;
  "get validatingadmissionpolicy"*" torc-replica-guard-kv") need get policies; [ -e guard ] ;;
  "patch statefulset torc --dry-run=server"*)
    need patch statefulsets
    [ ! -e guard ] || { echo "ValidatingAdmissionPolicy 'torc-replica-guard-kv' denied request" >&2; exit 1; } ;;
  annotate*) need patch statefulsets; echo "$5" >>changes ;;
  create*) cat >/dev/null; echo claim >>changes ;;
  scale*) echo scale >>changes ;;
  *POD_ZONE) echo zone-a ;;
  "get statefulset"* | "get persistentvolumeclaim"* | wait* | exec*) ;;
  *) echo "kubectl was asked for $*" >&2; exit 1 ;;
esac
"#;

const REVISION: &str = r#"{"manifest":"spec:\n  replicas: 3\n  serviceName: torc-peers\n"}"#;
const OVERRIDE: &str = "--accept-rollback-risk";

struct Outcome {
    succeeded: bool,
    messages: String,
    /// Separated by spaces.
    changes: String,
    revision: String,
}

/// Scales from three pods to four.
fn scale(state: &str, revision: &str, option: &str) -> Outcome {
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name| directory.path().join(name);
    write_executable(&at("kubectl"), KUBECTL);
    fs::write(at("revision"), revision).expect("write");
    // In another namespace, the script leaves the checkout's manifest alone.
    let script = format!(
        "touch changes {state}; PATH=$PWD:$PATH NAMESPACE=kv \"$ROOT/CLOUD/kubernetes/scale.sh\" 4 {option}"
    );
    let output = sh(directory.path(), &script).output().expect("run sh");
    let read = |name| fs::read_to_string(at(name)).expect("read");
    Outcome {
        succeeded: output.status.success(),
        messages: String::from_utf8_lossy(&output.stderr).into_owned(),
        changes: read("changes").trim().replace('\n', " "),
        revision: read("revision"),
    }
}

#[test]
fn rights_to_one_namespace_suffice_to_update_the_revisions() {
    let annotated = "torc-recorded-replicas=3 claim record torc-recorded-replicas=4 scale";
    for (state, changes, has_note) in [
        ("no-get-policies", annotated, false),
        (
            "no-get-policies no-patch-statefulsets",
            "claim record scale",
            true,
        ),
    ] {
        let outcome = scale(state, REVISION, "");
        assert!(outcome.succeeded, "{state}: {}", outcome.messages);
        assert_eq!(outcome.changes, changes);
        assert_eq!(outcome.revision, REVISION.replace('3', "4"));
        assert_eq!(
            outcome.messages.contains("replicaGuard.enabled=false"),
            has_note
        );
    }
}

#[test]
fn an_unprotected_release_is_scaled_only_on_request() {
    for (state, revision) in [
        ("no-list-secrets", REVISION),
        ("no-get-secrets", REVISION),
        ("no-patch-secrets", REVISION),
        ("other-driver", REVISION),
        ("", r#"{"manifest":""}"#),
        (
            "other-driver guard no-get-policies no-patch-statefulsets",
            REVISION,
        ),
    ] {
        let refused = scale(state, revision, "");
        assert!(!refused.succeeded, "{state}");
        assert!(
            refused.messages.contains(OVERRIDE),
            "{state}: {}",
            refused.messages
        );
        assert_eq!(refused.changes, "", "{state}");

        let accepted = scale(state, revision, OVERRIDE);
        assert!(accepted.succeeded, "{state}: {}", accepted.messages);
        assert!(
            accepted.messages.contains("could remove members"),
            "{state}"
        );
        assert_eq!(accepted.changes, "claim scale", "{state}");
    }
}

#[test]
fn the_policy_and_plain_manifests_need_no_secrets() {
    for state in [
        "guard no-get-policies",
        "guard no-patch-statefulsets",
        "plain",
    ] {
        let outcome = scale(&format!("no-list-secrets {state}"), REVISION, "");
        assert!(outcome.succeeded, "{state}: {}", outcome.messages);
        assert_eq!(outcome.messages, "", "{state}");
        assert_eq!(outcome.changes, "claim scale", "{state}");
    }
}

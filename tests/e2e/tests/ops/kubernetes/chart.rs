//! The Helm chart, and the plain manifests that are generated from it.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Options};

use super::super::compose::stack::succeed;
use super::super::shell::{fail, root, sh};
use super::manifests::violations;

/// Runs a script that also finds the Helm of `scripts/helm.sh`.
fn with_helm(directory: &Path, script: &str) -> Command {
    sh(
        directory,
        &format!(". \"$ROOT/scripts/env.sh\"; PATH=$PATH:$TORC_CACHE_DIR/helm/bin; {script}"),
    )
}

pub(super) fn has_helm() -> bool {
    let output = with_helm(&root(), "command -v helm").output();
    let found = output.expect("run sh").status.success();
    if !found {
        torc_e2e::skip("helm is not installed (scripts/helm.sh)");
    }
    found
}

fn template(values: &str) -> Command {
    with_helm(
        &root(),
        &format!(
            "helm template kv CLOUD/helm/torc --kube-version 1.33.0 --namespace other --set '{values}'"
        ),
    )
}

/// Renders the chart and validates its documents.
pub(super) fn documents(values: &str) -> Vec<Value> {
    let text = succeed(&mut template(values));
    assert!(!text.contains(".torc.svc"), "a fixed namespace: {text}");
    let documents: Vec<Value> = serde_saphyr::from_multiple(&text).expect("YAML");
    for document in &documents {
        if document["apiVersion"] == "admissionregistration.k8s.io/v1" {
            assert_eq!(document["metadata"]["name"], "torc-replica-guard-other");
        } else {
            assert_eq!(document["metadata"]["namespace"], "other");
        }
        // A custom resource has no schema in the core API.
        if document["kind"] != "ServiceMonitor" {
            assert_eq!(violations(document), [""; 0], "{document}");
        }
    }
    documents
}

/// Returns a lookup of the last document of a kind, apart from those of the Jobs.
pub(super) fn render(values: &str) -> impl Fn(&str) -> Value + use<> {
    let mut documents = documents(values);
    documents.retain(|it| it["metadata"]["name"] != "torc-rollout");
    documents.retain(|it| it["metadata"]["name"] != "torc-rollback-check");
    move |kind| {
        documents
            .iter()
            .rfind(|document| document["kind"] == kind)
            .expect(kind)
            .clone()
    }
}

#[test]
fn the_plain_manifests_are_what_render_sh_generates() {
    if has_helm() {
        let copy = tempfile::tempdir().expect("a directory");
        let script = r#"cp -R "$ROOT/CLOUD" .; CLOUD/kubernetes/render.sh; diff -ru "$ROOT/CLOUD/kubernetes" CLOUD/kubernetes"#;
        assert_eq!(succeed(&mut with_helm(copy.path(), script)), "");
    }
}

#[test]
fn schema_refuses_unknown_and_mistyped_values() {
    if !has_helm() {
        return;
    }
    for (values, name) in [
        ("image.tag=1", "image"),
        ("replicaCount=5", "replicaCount"),
        ("storage.class=ssd", "class"),
        ("security.enabled=no", "enabled"),
        ("durability=never", "durability"),
        ("zones={1,2,3}", "zones"),
        ("region=1", "region"),
        ("resp.buckets={Sessions}", "buckets"),
        ("backup.keep=0", "keep"),
        ("service.type=Headless", "type"),
        ("nodePrefix=US/", "nodePrefix"),
        ("join={no-port}", "join"),
    ] {
        let error = fail(&mut template(values));
        assert!(
            error.contains("schema") && error.contains(name),
            "{values}: {error}"
        );
    }
    let find = render("image=kv:1,global.team=a,enabled=true");
    let node = &find("StatefulSet")["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(node["image"], "kv:1");
}

#[test]
fn values_reach_the_manifests() {
    if !has_helm() {
        return;
    }
    let find = render(
        "replicas=6,zones={a,b,c},storage.className=ssd,nodeSelector.pool=kv,serviceMonitor.enabled=true",
    );
    let set = &find("StatefulSet")["spec"];
    assert_eq!(set["replicas"], 6);
    assert_eq!(
        set["volumeClaimTemplates"][0]["spec"]["storageClassName"],
        "ssd"
    );
    let pod = &set["template"]["spec"];
    assert_eq!(pod["nodeSelector"]["pool"], "kv");
    let required =
        &pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    assert_eq!(
        required["nodeSelectorTerms"][0]["matchExpressions"][0]["values"],
        json!(["a", "b", "c"])
    );
    let (monitor, peers) = (&find("ServiceMonitor")["spec"], find("Service"));
    assert_eq!(
        monitor["selector"]["matchLabels"],
        peers["metadata"]["labels"]
    );
    assert_eq!(
        monitor["endpoints"][0]["port"],
        peers["spec"]["ports"][1]["name"]
    );
    assert!(fail(&mut template("replicas=2")).contains("at least 3"));
}

#[test]
fn a_region_is_named_and_admits_the_others() {
    if !has_helm() {
        return;
    }
    let find =
        render("region=eu,networkPolicy.peerCidrs={10.2.0.0/16},networkPolicy.peerNamespaces={us}");
    let config = find("ConfigMap")["data"]["torc.toml"].clone();
    let is_named = |text: &str| text.contains("\nregion = \"eu\"\n");
    assert!(config.as_str().is_some_and(is_named), "{config}");
    let policy = &find("NetworkPolicy")["spec"];
    for peers in [&policy["ingress"][0]["from"], &policy["egress"][0]["to"]] {
        assert_eq!(peers[1], json!({"ipBlock": {"cidr": "10.2.0.0/16"}}));
        let namespace = &peers[2]["namespaceSelector"]["matchLabels"];
        assert_eq!(namespace["kubernetes.io/metadata.name"], "us");
    }
}

#[test]
fn annotations_affinity_and_service_type_reach_the_manifests() {
    if !has_helm() {
        return;
    }
    let all = documents(
        "podAnnotations.team=kv,podAnnotations.checksum/config=mine,zones={a},\
         affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey=rack,\
         service.type=LoadBalancer,service.annotations.scheme=internal,networkPolicy.clientCidrs={10.0.0.0/8}",
    );
    let find = |kind| all.iter().find(|it| it["kind"] == kind).expect(kind);
    let pod = &find("StatefulSet")["spec"]["template"];
    let annotations = &pod["metadata"]["annotations"];
    assert_eq!(annotations["team"], "kv");
    assert_eq!(annotations["prometheus.io/scrape"], "true");
    assert_ne!(annotations["checksum/config"], "mine");
    let affinity = &pod["spec"]["affinity"];
    assert!(affinity["nodeAffinity"].is_object());
    assert_eq!(
        affinity["podAntiAffinity"],
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "rack"}]})
    );
    let service = find("Service");
    assert_eq!(service["spec"]["type"], "LoadBalancer");
    assert_eq!(service["metadata"]["annotations"]["scheme"], "internal");
    let clients = &find("NetworkPolicy")["spec"]["ingress"][1]["from"];
    assert_eq!(clients[1]["ipBlock"]["cidr"], "10.0.0.0/8");
}

#[test]
fn values_that_cannot_work_are_refused() {
    if !has_helm() {
        return;
    }
    for (values, reason) in [
        ("storage.size=100GB", "not a size"),
        ("service.type=NodePort", "clientCidrs"),
        ("zones={a},affinity.nodeAffinity.x=y", "either zones or"),
        ("join={a:7081}", "needs a nodePrefix"),
        (
            "nodePrefix=b-,join={a:7081},resp.enabled=true",
            "needs resp.buckets",
        ),
        (
            "nodePrefix=b-,join={torc-0.torc-peers.other.svc.cluster.local:7081}",
            "an address of this release",
        ),
    ] {
        let error = fail(&mut template(values));
        assert!(error.contains(reason), "{values}: {error}");
    }
}

/// `helm upgrade --reuse-values` renders the chart without the defaults that the installed one lacked.
#[test]
fn values_of_older_releases_are_enough() {
    if !has_helm() {
        return;
    }
    let missing = [
        "affinity",
        "backup.follow",
        "join",
        "nodePrefix",
        "podAnnotations",
        "replicaGuard",
        "resp",
        "rollout",
        "service",
    ];
    let missing = missing.map(|name| format!("{name}=null")).join(",");
    let backup = "backup.enabled=true,backup.destination=s3://b";
    assert_eq!(documents(&format!("{backup},{missing}")), documents(backup));
}

#[test]
fn only_the_optional_replica_guard_needs_cluster_wide_rights() {
    if !has_helm() {
        return;
    }
    for (values, count) in [("replicas=3", 0), ("replicaGuard.enabled=true", 2)] {
        let mut cluster_wide = documents(values);
        cluster_wide.retain(|it| it["metadata"]["namespace"].is_null());
        assert_eq!(cluster_wide.len(), count, "{values}");
    }
}

#[test]
fn resp_reaches_the_settings_the_service_and_the_policy() {
    if !has_helm() {
        return;
    }
    let values = "resp.enabled=true,resp.buckets={a,b}";
    let find = render(values);
    let config = find("ConfigMap")["data"]["torc.toml"].clone();
    let lines = "\nresp = \"0.0.0.0:6379\"\nresp_buckets = [\"a\",\"b\"]\n";
    assert!(
        config.as_str().is_some_and(|it| it.contains(lines)),
        "{config}"
    );
    let port = &find("StatefulSet")["spec"]["template"]["spec"]["containers"][0]["ports"][3];
    assert_eq!(
        (&port["name"], &port["containerPort"]),
        (&json!("resp"), &json!(6379))
    );
    assert_eq!(
        find("NetworkPolicy")["spec"]["ingress"][1]["ports"][1]["port"],
        "resp"
    );
    assert!(succeed(&mut template(values)).contains("port: 6379\n      targetPort: resp"));
}

#[test]
fn resp_buckets_default_to_those_recorded_at_bring_up() {
    if !has_helm() {
        return;
    }
    let variable = |values| {
        let set = render(values)("StatefulSet");
        let all = set["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
        let mut all = all.expect("variables").iter();
        all.find(|it| it["name"] == "TORC_RESP_BUCKETS").cloned()
    };
    assert_eq!(variable("resp.buckets={a}"), None);
    let given = variable("resp.enabled=true,resp.buckets={a,b}").expect("a variable");
    assert_eq!(given["value"], "a,b");
    let recorded = variable("resp.enabled=true").expect("a variable");
    assert_eq!(
        recorded["valueFrom"]["configMapKeyRef"],
        json!({"name": "torc-bootstrap", "key": "resp-buckets", "optional": true})
    );
}

#[test]
fn probes_and_service_follow_the_security_setting() {
    if !has_helm() {
        return;
    }
    for (enabled, scheme) in [(true, "HTTPS"), (false, "HTTP")] {
        let values = format!("security.enabled={enabled}");
        let label = format!("appProtocol: {}\n", scheme.to_lowercase());
        assert!(succeed(&mut template(&values)).contains(&label), "{label}");
        let set = render(&values)("StatefulSet");
        let node = &set["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(node["env"].to_string().contains("TORC_TLS_CERT"), enabled);
        for probe in ["startupProbe", "livenessProbe"] {
            assert_eq!(node[probe]["httpGet"]["scheme"], scheme);
        }
    }
    assert!(fail(&mut template("security.dnsNames={a b}")).contains("not a DNS name"));
}

#[test]
fn the_backup_job_may_reach_the_nodes_and_writes_a_valid_backup() {
    if !has_helm() {
        return;
    }
    assert!(
        fail(&mut template(
            "backup.enabled=true,backup.destination=/backup"
        ))
        .contains("claimName")
    );
    let find = render(
        "backup.enabled=true,backup.destination=/backup/kv,backup.claimName=c,backup.envSecret=s",
    );
    let pod = &find("CronJob")["spec"]["jobTemplate"]["spec"]["template"];
    let allowed = &find("NetworkPolicy")["spec"]["ingress"][3]["from"][0];
    assert_eq!(
        allowed["podSelector"]["matchLabels"],
        pod["metadata"]["labels"]
    );

    let cluster = Cluster::start(1, Options::default());
    let job = pod["spec"]["containers"][0]["command"][2]
        .as_str()
        .expect("a script");
    let script = format!(
        "torc() {{ \"$BINARY\" \"$@\"; }}; torc put k v --node $NODES\n{job}torc backup verify $DESTINATION"
    );
    succeed(
        sh(cluster.folder(), &script)
            .env("BINARY", torc_e2e::binary::torc())
            .env("DESTINATION", "backup")
            .env("NODES", cluster.nodes[0].http.to_string())
            .env("ADMINS", cluster.nodes[0].admin.to_string()),
    );
}

#[test]
fn continuous_backup_may_reach_the_nodes_and_writes_points() {
    if !has_helm() {
        return;
    }
    let find =
        render("backup.enabled=true,backup.destination=s3://b/kv,backup.follow.enabled=true");
    let deployment = &find("Deployment")["spec"];
    let pod = &deployment["template"];
    let allowed = &find("NetworkPolicy")["spec"]["ingress"][3]["from"][0];
    for selector in [&allowed["podSelector"], &deployment["selector"]] {
        assert_eq!(selector["matchLabels"], pod["metadata"]["labels"]);
    }

    let cluster = Cluster::start(1, Options::default());
    let command = pod["spec"]["containers"][0]["command"][2].as_str();
    let command = command
        .expect("a script")
        .replace("exec torc", r#"exec "$BINARY""#);
    let script = format!(
        r#"({command}) >points & trap "kill $!" EXIT
        until grep -q ^point points; do kill -0 $!; sleep 0.1; done
        "$BINARY" backup verify $DESTINATION"#
    );
    succeed(
        sh(cluster.folder(), &script)
            .env("BINARY", torc_e2e::binary::torc())
            .env("DESTINATION", "backup")
            .env("NODES", cluster.nodes[0].http.to_string())
            .env("ADMINS", cluster.nodes[0].admin.to_string()),
    );
}

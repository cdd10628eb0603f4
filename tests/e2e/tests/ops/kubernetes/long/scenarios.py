"""An operator's commands, run against a real Kubernetes control plane and real torc nodes. Start it with run.sh."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import control_plane
import kubelet
from control_plane import TOOLS, WORK, api, until

ROOT = Path.cwd()
MANUAL = (ROOT / "CLOUD/kubernetes/README.md").read_text()
RELEASED = {"0.3.0": "39d7f99", "0.4.0": "2082403d"}
UPGRADE = "helm -n torc upgrade torc CLOUD/helm/torc"
ROLLBACK = "helm -n torc rollback torc"
TORC = "kubectl -n torc exec torc-0 -c torc --"
STARTED = time.monotonic()


def run(script, error=None):
    """Returns the output of a script, which must succeed, or fail with output that matches `error`."""
    print(f"{time.monotonic() - STARTED:4.0f}s $ {script}")
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    result = subprocess.run(["sh", "-ec", script], cwd=WORK, timeout=300, **output)
    if error:
        assert result.returncode != 0 and re.search(error, result.stdout), result.stdout
    else:
        assert result.returncode == 0, result.stdout
    return result.stdout


def documented(text):
    """Returns the manual's first block or inline command that contains the text."""
    found = re.findall(r"```\w+\n(.*?)```|`([^`]+)`", MANUAL, re.DOTALL)
    return next(block or span for block, span in found if text in block + span)


def members(kind):
    return api("GET", f"/api/v1/namespaces/torc/{kind}?labelSelector=app.kubernetes.io/name=torc")["items"]


def pods():
    return {pod["metadata"]["uid"] for pod in members("pods") if "deletionTimestamp" not in pod["metadata"]}


def sizes():
    return [claim["status"]["capacity"]["storage"] for claim in members("persistentvolumeclaims")]


def tags():
    return [pod["spec"]["containers"][0]["image"].split(":")[1] for pod in members("pods")]


def statefulset():
    return api("GET", "/apis/apps/v1/namespaces/torc/statefulsets/torc")


def release():
    """Returns the newest revision and its status."""
    newest = json.loads(subprocess.check_output(["helm", "-n", "torc", "history", "torc", "-o", "json"]))[-1]
    return newest["revision"], newest["status"]


def write_keys():
    run(f"{TORC} sh -ec 'for key in $(seq 20); do torc put $key value-$key; done'")


def check_cluster(count):
    assert statefulset()["spec"]["replicas"] == count
    until("all pods are ready", lambda: statefulset()["status"].get("readyReplicas") == count)
    run(f"{TORC} torc status --until healthy --timeout 2m")
    run(f"{TORC} sh -ec 'for key in $(seq 20); do test $(torc get $key) = value-$key; done'")


def refused_by_job(revision):
    """Checks that a rollback is refused without any effect, and returns the commands that it advises."""
    before = release(), pods()
    run(f"{ROLLBACK} {revision}", error="torc-rollback-check")
    log = run("kubectl -n torc logs job/torc-rollback-check")
    assert (release(), pods()) == before, log
    commands = re.findall("^  (helm .*)", log, re.MULTILINE)
    assert commands, log
    return "\n".join(commands).replace("REVISION", str(revision))


def refused_by_policy(arguments):
    before = statefulset()["spec"], pods()
    run(f"{ROLLBACK} {arguments}", error="only with CLOUD/kubernetes/scale.sh")
    assert (statefulset()["spec"], pods()) == before
    assert release()[1] == "failed"


def rollback_keeps_pods(arguments):
    before = statefulset()["spec"]["replicas"], pods()
    run(f"{ROLLBACK} {arguments}")
    assert (statefulset()["spec"]["replicas"], pods()) == before
    assert release()[1] == "deployed"


def upgrade_installs_policy(arguments=""):
    return "kind: ValidatingAdmissionPolicy" in run(f"{UPGRADE} --dry-run=server {arguments}")


def grow_disks():
    before = pods()
    refusal = run(f"{UPGRADE} --set storage.size=0.125Ti", error="grow.sh")
    run(re.search("`(.*?)`", refusal)[1])
    assert sizes() == ["128Gi"] * 3
    run(f"{UPGRADE} --set storage.size=0.125Ti --dry-run=server")
    run(documented("grow.sh 200Gi"))
    run(f"{UPGRADE} --set storage.size=100Gi", error="cannot shrink to 100Gi: set storage.size=200Gi")
    run(f"{UPGRADE} --reuse-values --set storage.className=other", error="className must stay")
    assert release() == (2, "deployed")
    assert (sizes(), pods()) == (["200Gi"] * 3, before)


def lifecycle():
    run(documented("helm install"))
    run("kubectl label namespace torc pod-security.kubernetes.io/enforce=restricted")
    run(documented("torc token create"))
    run("kubectl -n torc get secret torc-ca --as system:serviceaccount:torc:torc-rollout", error="Forbidden")
    write_keys()
    grow_disks()

    # A bad image stops the rollout at one pod. The rollback goes to a revision with smaller disks.
    run(f"{UPGRADE} --reuse-values --set image=missing:bad --timeout 5s", error="post-upgrade")
    until("a pod has the bad image", lambda: "bad" in tags())
    run(f"{ROLLBACK} 1")
    assert "bad" not in tags()

    run("CLOUD/kubernetes/scale.sh 4")
    assert sizes() == ["200Gi"] * 4
    run(f"{UPGRADE} --set storage.size=200Gi,service.annotations.team=kv")
    run(refused_by_job(1))
    assert "team" not in api("GET", "/api/v1/namespaces/torc/services/torc")["metadata"]["annotations"]
    rollback_keeps_pods("1 --no-hooks")
    run(f"{UPGRADE} --set storage.size=200Gi")
    check_cluster(4)

    run("helm -n torc uninstall torc --keep-history")
    until("the pods are gone", lambda: not members("pods"))
    run(refused_by_job(1))
    check_cluster(4)
    run(documented("helm uninstall"))


def unpack_releases():
    for version, commit in RELEASED.items():
        run(f"git -C {ROOT} archive --prefix {version}/ {commit} CLOUD | tar -x")


def released_charts(force=""):
    os.environ["HELM_MAX_HISTORY"] = "20"
    unpack_releases()
    run("helm -n torc install torc 0.3.0/CLOUD/helm/torc --create-namespace")
    run("torc pki init --out pki; CLOUD/kubernetes/bring-up.sh pki --helm")
    write_keys()
    assert not upgrade_installs_policy()
    # The 0.3.0 chart leaves the pods as they are, and --no-hooks saves a rollout.
    run("helm -n torc upgrade torc 0.4.0/CLOUD/helm/torc --no-hooks")
    run("0.4.0/CLOUD/kubernetes/scale.sh 5")
    run("helm -n torc upgrade torc 0.3.0/CLOUD/helm/torc")
    run("helm -n torc upgrade torc 0.4.0/CLOUD/helm/torc --no-hooks")
    # Revisions 1 and 2 have three pods, and 3 and 4 have five.

    run(f"{ROLLBACK} 2", error="torc-rollback-check")
    assert release() == (5, "pending-rollback")
    run(documented("status=pending-rollback"))
    assert upgrade_installs_policy() and not upgrade_installs_policy(documented("--set replicaGuard"))
    run(f"{UPGRADE} --reuse-values")
    assert tags() == ["0.4.0"] * 5
    assert not upgrade_installs_policy()

    refused_by_job(2)
    refused_by_policy(f"1 {force}")
    run(f"{UPGRADE} --set image=registry.example/torc:0.4.0")
    run(f"{ROLLBACK} 4")
    run(f"{ROLLBACK} 3")
    run(f"{ROLLBACK} 5")
    run(f"{ROLLBACK} 3")
    # The policy outlasts the chart that installed it.
    refused_by_policy(f"1 {force}")
    run(f"{UPGRADE} --reuse-values")
    assert tags() == ["0.3.0"] * 5
    assert release()[1] == "deployed"
    check_cluster(5)


def namespace_admin():
    run("kubectl create namespace torc; kubectl -n torc create rolebinding admin --clusterrole admin --user operator")
    os.environ["KUBECONFIG"] = str(shutil.copy(WORK / ".kube/config", WORK / "operator.yaml"))
    run("kubectl config set users.$(kubectl config view -o jsonpath={.users[0].name}).act-as operator")
    unpack_releases()
    run("helm -n torc install torc 0.3.0/CLOUD/helm/torc")
    run("torc pki init --out pki; CLOUD/kubernetes/bring-up.sh pki --helm")
    write_keys()
    run("helm -n torc upgrade torc 0.4.0/CLOUD/helm/torc --no-hooks")
    run("0.4.0/CLOUD/kubernetes/scale.sh 4")
    assert upgrade_installs_policy()
    assert "warning" not in run("CLOUD/kubernetes/scale.sh 4")
    run(f"{UPGRADE} --reuse-values")

    # Helm gives up on a rollback to a revision whose pods cannot start.
    run(f"{UPGRADE} --reuse-values --set image=missing:bad --no-hooks")
    run(f"{ROLLBACK} 4 --timeout 30s", error="timed out")
    until("a pod has the bad image", lambda: "bad" in tags())
    assert release() == (5, "pending-rollback")
    run(documented("helm rollback torc REVISION").replace("REVISION", "4"))
    run(f"{UPGRADE} --set image=registry.example/torc:0.4.0")

    run(refused_by_job(2))
    rollback_keeps_pods("1")
    check_cluster(4)
    run("CLOUD/kubernetes/scale.sh 3")
    rollback_keeps_pods("3 --no-hooks")
    check_cluster(3)


def plain_manifests():
    run("torc pki init --out pki; CLOUD/kubernetes/bring-up.sh pki")
    write_keys()
    run("CLOUD/kubernetes/grow.sh 1Ti")
    run("CLOUD/kubernetes/grow.sh 500Gi", error="cannot shrink")
    api("PATCH", "/apis/storage.k8s.io/v1/storageclasses/ssd", {"allowVolumeExpansion": False})
    run("CLOUD/kubernetes/scale.sh 4")
    run("CLOUD/kubernetes/grow.sh 2Ti", error="allowVolumeExpansion")
    run("kubectl apply --kustomize CLOUD/kubernetes")
    check_cluster(4)
    assert sizes() == ["1Ti"] * 4
    run("CLOUD/kubernetes/scale.sh 3")
    assert sizes() == ["1Ti"] * 3

    before = pods()
    run("CLOUD/kubernetes/render.sh --set resp.enabled=true")
    run("kubectl apply --kustomize CLOUD/kubernetes; CLOUD/kubernetes/rollout.sh")
    assert not before & pods()
    assert "\nredis " in run(f"{TORC} torc bucket list")
    check_cluster(3)

    # The optional objects are valid, and their pods meet the namespace's security standard.
    for values in ["backup.follow.enabled=true", "service.type=NodePort,networkPolicy.clientCidrs={10.0.0.0/8}"]:
        values += ",backup.enabled=true,backup.destination=/backup,backup.claimName=backup"
        run(f"helm -n torc template torc CLOUD/helm/torc --kube-version 1.34.0 --set '{values}' >optional.yaml")
        run("kubectl apply --dry-run=server --warnings-as-errors --filename optional.yaml")


# Each scenario, and its version of Helm. Helm 4 only reaches the policy when it overrides a field conflict.
SCENARIOS = {
    "lifecycle": (lifecycle, "helm4"),
    "released-helm3": (released_charts, "helm3"),
    "released-helm4": (lambda: released_charts("--force-conflicts"), "helm4"),
    "namespace-admin": (namespace_admin, "helm3"),
    "plain": (plain_manifests, "helm4"),
}


def fail(error):
    subprocess.run("tail -n 8 *.log pods/*/log; kubectl -n torc get pods,jobs,pvc", shell=True, cwd=WORK)
    traceback.print_exception(error)
    os._exit(1)


def main():
    sys.excepthook = lambda _kind, error, _traceback: fail(error)
    threading.excepthook = lambda failure: fail(failure.exc_value)
    scenario, helm = SCENARIOS[sys.argv[1]]
    os.umask(0o022)
    os.environ["PATH"] = f"{WORK}:{TOOLS}/kubernetes/bin:{TOOLS}/{helm}/bin:{os.environ['PATH']}"
    (WORK / "torc").symlink_to(os.environ["TORC"])
    # The scripts modify the manifests.
    shutil.copytree(ROOT / "CLOUD", WORK / "CLOUD", symlinks=True)
    control_plane.start()
    kubelet.start()
    scenario()
    print(f"{time.monotonic() - STARTED:4.0f}s passed")


if __name__ == "__main__":
    main()

"""A real etcd, API server, controller manager and scheduler, inside the namespaces that run.sh creates."""

import http.client
import json
import os
import secrets
import ssl
import subprocess
import threading
import time
from pathlib import Path

TOOLS = Path(os.environ["TOOLS"])
WORK = Path.home()
ADDRESS = "10.77.0.1"
CERT, KEY = WORK / "server.pem", WORK / "server.key"
TOKEN = secrets.token_hex(16)
CONTROLLERS = (
    "statefulset,job,disruption,garbagecollector,serviceaccount,root-ca-cert-publisher,"
    "persistentvolume-binder,pvc-protection,clusterrole-aggregation"
)
local = threading.local()


class ApiError(Exception):
    def __init__(self, status, body):
        super().__init__(status, body)
        self.status = status


def api(method, path, body=None):
    if not hasattr(local, "connection"):
        local.connection = http.client.HTTPSConnection(ADDRESS, 6443, context=ssl.create_default_context(cafile=CERT))
    # The server closes idle connections.
    elif time.monotonic() - local.used > 30:
        local.connection.close()
    local.used = time.monotonic()
    content = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content}
    local.connection.request(method, path, body and json.dumps(body).encode(), headers)
    response = local.connection.getresponse()
    if response.status >= 300:
        raise ApiError(response.status, response.read())
    return json.load(response)


def shell(script):
    result = subprocess.run(["sh", "-ec", script], capture_output=True, text=True)
    assert result.returncode == 0, result


def until(description, condition, seconds=120):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.5)


def spawn(command):
    words = command.split()
    with open(WORK / f"{words[0]}.log", "w") as log:
        subprocess.Popen(words, stdout=log, stderr=log)


def succeeds(command):
    return subprocess.run(command.split(), capture_output=True).returncode == 0


def start():
    assert os.getpid() == 1, "start this through run.sh"
    shell(f"""
        mount -t tmpfs tmpfs /run
        ip link set lo up
        ip link add pods address 02:00:00:00:00:01 type bridge
        ip address add {ADDRESS}/16 dev pods
        ip link set pods up
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:{ADDRESS} \
            -out {CERT} -keyout {KEY}
        echo {TOKEN},admin,admin,system:masters >{WORK}/tokens.csv
        kubectl config set-cluster test --server https://{ADDRESS}:6443 --certificate-authority {CERT}
        kubectl config set-credentials admin --token {TOKEN}
        kubectl config set-context test --cluster test --user admin
        kubectl config use-context test
    """)
    spawn("etcd --data-dir /run/etcd")
    # Without translation, `kubectl exec` reaches the kubelet as a WebSocket. Pods get zone labels as they do from 1.35.
    spawn(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS}
        --tls-cert-file {CERT} --tls-private-key-file {KEY} --token-auth-file {WORK}/tokens.csv
        --authorization-mode RBAC --service-cluster-ip-range 10.78.0.0/24 --service-account-issuer https://{ADDRESS}
        --service-account-key-file {KEY} --service-account-signing-key-file {KEY}
        --disable-admission-plugins TaintNodesByCondition
        --feature-gates TranslateStreamCloseWebsocketRequests=false,PodTopologyLabelsAdmission=true""")
    until("the API server is ready", lambda: succeeds("kubectl get --raw /readyz"))
    common = f"--kubeconfig {WORK}/.kube/config --leader-elect=false --secure-port 0"
    spawn(f"kube-controller-manager {common} --controllers {CONTROLLERS} --root-ca-file {CERT}")
    spawn(f"kube-scheduler {common}")
    until("the controllers run", lambda: succeeds("kubectl get serviceaccount default"))

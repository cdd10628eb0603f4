"""A substitute for the kubelets, DNS and CSI driver of six machines, which needs no images.

Each pod has a network namespace and a new address. Each container runs its real command as the pod's user, in a
read-only root with its volumes. The image's name selects the program in that root: torc, kubectl or BusyBox.
"""

import base64
import contextlib
import hashlib
import http.server
import itertools
import json
import os
import re
import ssl
import struct
import subprocess
import threading
import time
from urllib.parse import parse_qs, urlsplit

from control_plane import ADDRESS, CERT, KEY, TOOLS, WORK, ApiError, api, shell

HOSTS = WORK / "hosts"
ZONE = "topology.kubernetes.io/zone"
# An image's repository, and its program's source and path.
IMAGES = {
    "registry.example/torc": (os.environ["TORC"], "/opt/torc"),
    "registry.k8s.io/kubectl": (TOOLS / "kubernetes/bin/kubectl", "/bin/kubectl"),
    "busybox": (TOOLS / "busybox/bin/busybox", "/bin/busybox"),
}
ENVIRONMENT = {
    "PATH": "/opt:/usr/bin:/usr/sbin:/bin",
    "KUBERNETES_SERVICE_HOST": ADDRESS,
    "KUBERNETES_SERVICE_PORT": "6443",
    # From docker/Dockerfile.
    "TORC_NODE_URL": "127.0.0.1:8081",
    "TORC_ADMIN_URL": "127.0.0.1:9081",
}
pods = {}
numbers = itertools.count(2)


def background(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


@contextlib.contextmanager
def ignoring(*statuses):
    try:
        yield
    except ApiError as error:
        if error.status not in statuses:
            raise


class Pod:
    def __init__(self, pod):
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name, self.namespace, self.uid = (self.metadata[key] for key in ("name", "namespace", "uid"))
        self.prefix = f"/api/v1/namespaces/{self.namespace}"
        number = next(numbers)
        self.network, self.address = f"pod{number}", f"10.77.{number // 256}.{number % 256}"
        self.directory = WORK / "pods" / f"{number}-{self.name}"
        self.directory.mkdir(parents=True)
        self.log = self.directory / "log"
        self.log.touch()
        self.deleted = threading.Event()
        self.volumes, self.launcher, self.reported = {}, None, None
        self.restarts, self.last_state = 0, {}

    def files(self, volume):
        if "configMap" in volume:
            return api("GET", f"{self.prefix}/configmaps/{volume['configMap']['name']}")["data"]
        if "secret" in volume:
            data = api("GET", f"{self.prefix}/secrets/{volume['secret']['secretName']}")["data"]
            return {name: base64.b64decode(value).decode() for name, value in data.items()}
        if "projected" in volume:
            path = f"{self.prefix}/serviceaccounts/{self.spec['serviceAccountName']}/token"
            token = api("POST", path, {"spec": {}})["status"]["token"]
            return {"token": token, "ca.crt": CERT.read_text(), "namespace": self.namespace}
        return {}

    def prepare_volumes(self):
        """Returns false while a Secret or ConfigMap is missing."""
        with ignoring(404):
            for volume in self.spec["volumes"]:
                path = self.directory / "volumes" / volume["name"]
                if source := volume.get("persistentVolumeClaim"):
                    claim = api("GET", f"{self.prefix}/persistentvolumeclaims/{source['claimName']}")
                    path = WORK / "volumes" / claim["spec"]["volumeName"]
                path.mkdir(parents=True, exist_ok=True)
                path.chmod(0o777)
                for name, text in self.files(volume).items():
                    (path / name).write_text(text)
                self.volumes[volume["name"]] = path
            return True
        return False

    def environment(self, container):
        values = dict(ENVIRONMENT)
        fields = {"metadata.name": self.name, f"metadata.labels['{ZONE}']": self.metadata["labels"].get(ZONE, "")}
        for variable in container.get("env", []):
            name, source = variable["name"], variable.get("valueFrom")
            if source is None:
                values[name] = re.sub(r"\$\((\w+)\)", lambda match: values[match[1]], variable.get("value", ""))
            elif "fieldRef" in source:
                values[name] = fields[source["fieldRef"]["fieldPath"]]
            else:
                reference = source["configMapKeyRef"]
                values[name] = self.files({"configMap": reference})[reference["key"]]
        return values

    def create(self, container):
        """Builds the container's root, in which `spawn` then runs commands."""
        root = self.directory / container["name"]
        source, program = IMAGES[container["image"].split(":")[0]]
        mounts = [(source, program, "ro"), (HOSTS, "/etc/hosts", "ro")]
        # As in the official images, only torc's has a shell and other tools.
        system = ["/lib", "/lib64", "/dev", "/proc"] + (["/usr", "/bin"] if program == "/opt/torc" else [])
        mounts += [(path, path, "ro") for path in system if os.path.exists(path)]
        for mount in container["volumeMounts"]:
            mounts.append((self.volumes[mount["name"]], mount["mountPath"], "ro" if mount.get("readOnly") else "rw"))
        for source, path, mode in mounts:
            target = root / path[1:]
            target.parent.mkdir(parents=True, exist_ok=True)
            (target.mkdir if os.path.isdir(source) else target.touch)()
            shell(f"mount --bind -o {mode} {source} {target}")
        if program == "/bin/busybox":
            (root / "bin/sh").symlink_to("busybox")
        user = self.spec["securityContext"]["runAsUser"]
        self.launcher = ["nsenter", f"--net=/run/netns/{self.network}", f"--root={root}", f"--wd={root}"]
        self.launcher += [f"--setuid={user}", f"--setgid={user}"]

    def spawn(self, command, **options):
        return subprocess.Popen(self.launcher + command, env=self.variables, **options)

    def passes(self, container, kind):
        probe = container.get(kind)
        if probe is None:
            return True
        if "exec" in probe:
            return self.spawn(probe["exec"]["command"], stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT).wait() == 0
        get = probe["httpGet"]
        port = next(it["containerPort"] for it in container["ports"] if it["name"] == get["port"])
        url = f"{get['scheme']}://{self.address}:{port}{get['path']}"
        return subprocess.run(["curl", "-fkm", str(probe["timeoutSeconds"]), url], capture_output=True).returncode == 0

    def report(self, phase, state, started=False, ready=False):
        container = {key: self.spec["containers"][0][key] for key in ("name", "image")}
        container.update(state=state, lastState=self.last_state, restartCount=self.restarts)
        status = {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": str(ready)}],
            "containerStatuses": [{**container, "started": started, "ready": ready}],
        }
        if status != self.reported:
            api("PATCH", f"{self.prefix}/pods/{self.name}/status", {"metadata": {"uid": self.uid}, "status": status})
            self.reported = status

    def run_container(self, container):
        """Returns the exit code, after the container has exited or the pod is deleted."""
        self.variables = self.environment(container)
        with self.log.open("a") as log:
            process = self.spawn(container["command"], stdout=log, stderr=log, start_new_session=True)
        started, next_probe = False, 0
        while process.poll() is None and not self.deleted.wait(0.1):
            if container in self.spec["containers"] and time.monotonic() >= next_probe:
                started = started or self.passes(container, "startupProbe")
                ready = started and self.passes(container, "readinessProbe")
                self.report("Running", {"running": {}}, started, ready)
                next_probe = time.monotonic() + (5 if ready else 0.5)
        process.terminate()
        return process.wait()

    def run_containers(self):
        """Returns the last exit code."""
        (main,) = self.spec["containers"]
        self.report("Pending", {"waiting": {}})
        while main["image"].split(":")[0] not in IMAGES or not self.prepare_volumes():
            if self.deleted.wait(0.5):
                return 1
        shell(f"""
            ip netns add {self.network}
            ip link add {self.network} type veth peer name eth0 netns {self.network}
            ip link set {self.network} master pods up
            ip -n {self.network} address add {self.address}/16 dev eth0
            ip -n {self.network} link set eth0 up
            ip -n {self.network} link set lo up
        """)
        for container in self.spec.get("initContainers", []):
            self.create(container)
            if code := self.run_container(container):
                assert self.deleted.is_set(), self.log.read_text()
                return code
        self.create(main)
        while True:
            code = self.run_container(main)
            if self.spec["restartPolicy"] != "Always" or self.deleted.is_set():
                return code
            self.restarts += 1
            self.last_state = {"terminated": {"exitCode": code, "reason": "Error" if code else "Completed"}}
            self.report("Running", {"waiting": {"reason": "CrashLoopBackOff"}})
            if self.deleted.wait(5):
                return code

    def run(self):
        code = self.run_containers()
        self.report("Failed" if code else "Succeeded", {"terminated": {"exitCode": code}})
        self.deleted.wait()
        # A controller may already have deleted or replaced a terminated pod.
        with ignoring(404, 409):
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
            api("DELETE", f"{self.prefix}/pods/{self.name}", options)


class Handler(http.server.BaseHTTPRequestHandler):
    """Serves `kubectl logs`, and `kubectl exec` with the WebSocket protocol v5.channel.k8s.io."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def do_GET(self):
        url = urlsplit(self.path)
        _, action, namespace, name, _ = url.path.split("/")
        self.close_connection = True
        if action == "exec":
            self.execute(pods[namespace, name], parse_qs(url.query))
        else:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(pods[namespace, name].log.read_bytes())

    def receive(self):
        """Returns the opcode and payload of a frame."""
        first, second = self.rfile.read(2)
        length = second & 127
        if length >= 126:
            length = int.from_bytes(self.rfile.read(2 if length == 126 else 8))
        mask = itertools.cycle(self.rfile.read(4))
        return first & 15, bytes(byte ^ next(mask) for byte in self.rfile.read(length))

    def send(self, channel, data):
        for start in range(0, len(data), 124):
            chunk = data[start : start + 124]
            self.wfile.write(bytes([0x82, len(chunk) + 1, channel]) + chunk)

    def execute(self, pod, query):
        digest = hashlib.sha1(f"{self.headers['Sec-WebSocket-Key']}258EAFA5-E914-47DA-95CA-C5AB0DC85B11".encode())
        self.send_response(101)
        self.send_header("Upgrade", "websocket")
        self.send_header("Connection", "Upgrade")
        self.send_header("Sec-WebSocket-Accept", base64.b64encode(digest.digest()).decode())
        self.send_header("Sec-WebSocket-Protocol", "v5.channel.k8s.io")
        self.end_headers()
        stdin = b""
        while "input" in query and (frame := self.receive()) != (2, b"\xff\x00"):
            stdin += frame[1][1:] if frame[0] == 2 else b""
        process = pod.spawn(query["command"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        # As runc does, so that the command can open /dev/stdin.
        os.fchown(process.stdin.fileno(), pod.spec["securityContext"]["runAsUser"], -1)
        output = None
        while output is None:
            try:
                output = process.communicate(stdin, timeout=5)
            except subprocess.TimeoutExpired:
                stdin = None
                self.wfile.write(b"\x8a\x00")  # A pong keeps kubectl waiting.
        status = {"status": "Success"}
        if process.returncode:
            causes = [{"reason": "ExitCode", "message": str(process.returncode)}]
            status = {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": causes}}
        for channel, data in enumerate([*output, json.dumps(status).encode()], start=1):
            self.send(channel, data)
        self.wfile.write(struct.pack("!BBH", 0x88, 2, 1000))
        # Closing with unread pings would reset the connection, and could discard the output.
        with contextlib.suppress(ConnectionError):
            self.rfile.read()


def sync_pods():
    for found in api("GET", "/api/v1/pods?fieldSelector=spec.nodeName!=")["items"]:
        metadata = found["metadata"]
        key = metadata["namespace"], metadata["name"]
        if key not in pods or pods[key].uid != metadata["uid"]:
            pods[key] = Pod(found)
            # Overwritten in place, so that a lookup never sees an empty file.
            with HOSTS.open("r+") as hosts:
                hosts.write("127.0.0.1 localhost\n")
                for pod in pods.values():
                    if service := pod.spec.get("subdomain"):
                        hosts.write(f"{pod.address:15} {pod.name}.{service}.{pod.namespace}.svc.cluster.local\n")
            background(pods[key].run)
        if "deletionTimestamp" in metadata:
            pods[key].deleted.set()


def sync_claims():
    for claim in api("GET", "/api/v1/persistentvolumeclaims")["items"]:
        metadata, spec = claim["metadata"], claim["spec"]
        size = {"capacity": spec["resources"]["requests"]}
        if claim["status"]["phase"] == "Pending":
            volume = {key: spec[key] for key in ("accessModes", "storageClassName")} | size
            volume["claimRef"] = {key: metadata[key] for key in ("name", "namespace", "uid")}
            volume["csi"] = {"driver": "csi.example", "volumeHandle": metadata["uid"]}
            with ignoring(409):
                api("POST", "/api/v1/persistentvolumes", {"metadata": {"name": metadata["uid"]}, "spec": volume})
        elif claim["status"]["capacity"] != size["capacity"]:
            path = f"/api/v1/namespaces/{metadata['namespace']}/persistentvolumeclaims/{metadata['name']}/status"
            api("PATCH", path, {"status": size})


def sync():
    while True:
        sync_claims()
        sync_pods()
        time.sleep(0.5)


def start():
    HOSTS.touch()
    for number in range(6):
        name = f"machine-{number}"
        labels = {"kubernetes.io/hostname": name, ZONE: f"zone-{number % 3}"}
        status = {
            "capacity": {"cpu": "8", "memory": "16Gi", "pods": "100"},
            "addresses": [{"type": "InternalIP", "address": ADDRESS}],
        }
        api("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
    metadata = {"name": "ssd", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    storage = {"metadata": metadata, "provisioner": "csi.example", "allowVolumeExpansion": True}
    api("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
    server = http.server.ThreadingHTTPServer((ADDRESS, 10250), Handler)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERT, KEY)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    background(server.serve_forever)
    background(sync)

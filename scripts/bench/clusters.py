"""Temporary torc, etcd, Valkey and Nginx servers on loopback."""

import contextlib
import json
import os
import random
import re
import resource
import secrets
import signal
import socket
import subprocess
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import counters

HOST = "127.0.0.1"
BUCKET = "bench"
READY_SECONDS_MAX = 180
# Below the ephemeral range, so that no outgoing connection takes a port before its node does.
PORTS = range(10_000, 20_000)
ETCD_QUOTA_BYTES = 8 << 30
PR_SET_PDEATHSIG = 1
NGINX_CONFIG = """
daemon off; master_process off; pid %(name)s.pid;
events {}
http {
    access_log off; keepalive_requests 1000000000;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server { listen %(address)s; return 200 "%(body)s"; }
}
"""


class BenchError(Exception):
    """A measurement failed."""


class Unsupported(Exception):
    """The server lacks the feature that a row measures."""


def free_ports(count: int) -> list[int]:
    """Returns distinct ports that are free for both TCP and UDP."""
    ports = []
    for port in random.sample(PORTS, len(PORTS)):
        with contextlib.suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            tcp.bind((HOST, port))
            udp.bind((HOST, port))
            ports.append(port)
        if len(ports) == count:
            return ports
    raise BenchError(f"cannot find {count} free ports")


def request(port: int, path: str, method: str = "GET", body: object = None) -> tuple[int, bytes]:
    with contextlib.closing(HTTPConnection(HOST, port, timeout=30)) as connection:
        connection.request(
            method, path, None if body is None else json.dumps(body), {"Content-Type": "application/json"}
        )
        response = connection.getresponse()
        return response.status, response.read()


def spawn(command: Sequence[str | Path], log: Path, home: Path, **variables: str) -> subprocess.Popen[bytes]:
    """Starts a process that ignores the user's torc and etcd settings, and is killed if this script dies."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("TORC_", "ETCD_", "XDG_"))}
    with log.open("ab") as output:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env={**inherited, **variables, "HOME": str(home)},
            preexec_fn=lambda: counters.LIBC.prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL)),
        )


def run(command: Sequence[str | Path], home: Path, seconds_max: float, **variables: str) -> resource.struct_rusage:
    """Runs a command that must succeed in time, and returns what it used. Discards its standard output."""
    log = home / "command.log"
    log.unlink(missing_ok=True)
    process = spawn(["sh", "-c", 'exec "$@" >/dev/null', "sh", *command], log, home, **variables)
    timer = threading.Timer(seconds_max, process.kill)
    try:
        timer.start()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    finally:
        timer.cancel()
        process.kill()
        process.wait()
    if process.returncode != 0:
        raise BenchError(f"`{' '.join(map(str, command))}` failed or timed out ({process.returncode}):\n{tail(log)}")
    return usage


def tail(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-5:])


@dataclass(frozen=True)
class Server:
    """What the nodes of a cluster run."""

    binary: str
    settings: dict[str, str] = field(default_factory=dict)
    environment: dict[str, str] = field(default_factory=dict)

    def on_machine(self, cores: int | None = None, delay_us: int | None = None) -> "Server":
        """Returns one whose torc nodes see this many cores, and delay their datagrams: see machine.c."""
        variables = {"MACHINE_CORES": cores, "MACHINE_DELAY_US": delay_us}
        return replace(self, environment=self.environment | {name: str(it) for name, it in variables.items() if it})


@dataclass
class Node:
    name: str
    port: int
    admin_port: int
    peer_port: int
    resp_port: int
    flags: Sequence[str] = ()
    # Whether a start with an empty directory replaces the member of this name.
    replaces_itself: bool = False
    process: subprocess.Popen[bytes] | None = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None


class Cluster(ABC):
    """Nodes that keep their data and logs in one directory. Call `kill` even if `create` fails."""

    # The target's name in `torc bench`.
    target: str
    scheme = ""
    has_range_scans = True

    def __init__(self, server: Server, directory: Path, size: int, bucket: dict[str, Any] | None = None) -> None:
        self.server, self.directory, self.bucket = server, directory, bucket or {}
        self.client_environment: dict[str, str] = {}
        ports = iter(free_ports(4 * size))
        self.nodes = [Node(f"node-{i + 1}", next(ports), next(ports), next(ports), next(ports)) for i in range(size)]

    def start(self) -> None:
        """Starts the nodes that are not running, and waits until all serve."""
        for node in self.nodes:
            if not node.process or node.process.poll() is not None:
                self.start_node(node)
        self.wait_until("all nodes to serve", self.is_ready)

    def stop(self) -> None:
        """Stops all nodes gracefully."""
        processes = [node.process for node in self.nodes if node.process]
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(READY_SECONDS_MAX)

    def create(self) -> None:
        """Starts the cluster for the first time."""
        self.start()

    @abstractmethod
    def start_node(self, node: Node) -> None:
        """Starts or restarts a node without waiting."""

    @abstractmethod
    def is_ready(self) -> bool:
        """Returns whether all nodes serve."""

    def victims(self) -> list[Node]:
        """Returns the nodes to kill, one at a time, to find the worst failover."""
        return self.nodes

    def metrics(self) -> Counter[str]:
        """Returns the sums over all nodes of torc's metrics, without labels. Incoming traffic is left out."""
        return Counter()

    def addresses(self) -> str:
        return ",".join(f"{self.scheme}{HOST}:{node.port}" for node in self.nodes)

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def pids(self) -> list[int]:
        """Returns the IDs of the nodes that were started, and fails if one has exited."""
        for node in self.nodes:
            if node.process and node.process.poll() is not None:
                raise BenchError(f"{node.name} exited with status {node.process.returncode}:\n{tail(self.log(node))}")
        return [node.process.pid for node in self.nodes if node.process]

    def log(self, node: Node) -> Path:
        return self.directory / f"{node.name}.log"

    def counters(self) -> counters.Counters:
        return counters.read_counters(self.pids(), self.directory)

    def wait_until(self, what: str, condition: Callable[[], bool], seconds_max: float = READY_SECONDS_MAX) -> None:
        started = time.monotonic()
        while (waited := time.monotonic() - started) < seconds_max:
            self.pids()
            with contextlib.suppress(OSError, HTTPException):
                if condition():
                    return
            # Times a short wait precisely, and costs the nodes little in a long one.
            time.sleep(min(1, 0.02 + waited / 50))
        raise BenchError(f"timed out after {seconds_max} s waiting for {what}")

    def settle(self, seconds_max: float, quiet_seconds: float = 0.5) -> bool:
        """Waits for flushes and compactions to finish. Returns False on timeout."""
        before = self.counters()
        for _ in range(max(1, round(seconds_max / quiet_seconds))):
            time.sleep(quiet_seconds)
            now = self.counters()
            if now.since(before).disk_write_bytes < quiet_seconds * (len(self.nodes) << 19):
                return True
            before = now
        return False


class Torc(Cluster):
    target = "torc"
    serves_resp = False
    resp_buckets = BUCKET

    def create(self) -> None:
        first = self.nodes[0]
        self.start_node(first)
        self.wait_until("the first node", lambda: request(first.port, "/health/ready")[0] == 200)
        if self.serves_resp:
            # The bootstrap has created it as linearizable, and a bucket's conflict mode is fixed.
            path = f"/buckets/{BUCKET}"
            self.wait_until("the bucket's deletion", lambda: request(first.admin_port, path, "DELETE")[0] in (204, 404))
        self.start()
        self.wait_until("the bucket to be created", self.create_bucket)
        self.wait_until("the bucket to reach all nodes", lambda: self.is_ready(BUCKET))
        self.has_range_scans = request(first.port, f"/kv/{BUCKET}?start=a&limit=1&values=true")[0] != 400
        if "ordered" in self.bucket and self.has_range_scans != self.bucket["ordered"]:
            raise BenchError("the server ignored the bucket setting `ordered`")

    def start_node(self, node: Node) -> None:
        first = self.nodes[0]
        command = [self.server.binary, "serve", "--name", node.name, "--data", str(self.directory / node.name)]
        for flag, port in [("--http", node.port), ("--admin", node.admin_port), ("--peer", node.peer_port)]:
            command += [flag, f"{HOST}:{port}"]
        if not (self.directory / node.name).exists():
            command += ["--bootstrap"] if node is first else ["--join", f"{HOST}:{first.peer_port}"]
            command += ["--replace", node.name] if node.replaces_itself else []
        if self.serves_resp:
            command += ["--resp", f"{HOST}:{node.resp_port}", "--resp-buckets", self.resp_buckets]
        for name, value in self.server.settings.items():
            command += ["--set", f"{name}={value}"]
        # The nodes share the cores, as in `torc demo`.
        threads = os.environ.get("TOKIO_WORKER_THREADS", str(max(1, len(os.sched_getaffinity(0)) // len(self.nodes))))
        environment = {"TOKIO_WORKER_THREADS": threads, **self.server.environment}
        if "MACHINE_CORES" in environment and "TOKIO_WORKER_THREADS" not in self.server.environment:
            environment["TOKIO_WORKER_THREADS"] = environment["MACHINE_CORES"]
        if any(name.startswith("MACHINE_") for name in environment):
            environment["LD_PRELOAD"] = f"{environment.get('LD_PRELOAD', '')} {self.library('machine')}".strip()
        node.process = spawn([*command, *node.flags], self.log(node), self.directory, **environment)

    def library(self, name: str) -> Path:
        """Compiles a C file of this directory, for preloading."""
        library, source = self.directory / f"{name}.so", Path(__file__).with_name(f"{name}.c")
        if not library.exists():
            subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True, timeout=60)
        return library

    def add_node(self) -> None:
        """Starts one more node without waiting."""
        port, admin_port, peer_port, resp_port = free_ports(4)
        self.nodes.append(Node(f"node-{len(self.nodes) + 1}", port, admin_port, peer_port, resp_port))
        self.start_node(self.nodes[-1])

    def is_ready(self, bucket: str = "default") -> bool:
        for node in self.nodes:
            if request(node.port, "/health/ready")[0] != 200:
                return False
            ring = json.loads(request(node.port, "/ring")[1])
            members = [member for member in ring["members"] if member["alive"] and member["state"] == "member"]
            names = [known["name"] for known in ring["buckets"]]
            if len(members) != len(self.nodes) or ring["changing"] or bucket not in names:
                return False
        return True

    def create_bucket(self) -> bool:
        status, body = request(self.nodes[0].admin_port, f"/buckets/{BUCKET}", "PUT", self.bucket)
        if self.bucket and status in (400, 422, 501):
            raise Unsupported(f"cannot create a bucket with {json.dumps(self.bucket)}: {json.loads(body)['detail']}")
        return status < 300

    def metrics(self) -> Counter[str]:
        sums: Counter[str] = Counter()
        for node in self.nodes:
            text = request(node.admin_port, "/metrics")[1].decode()
            for name, labels, value in re.findall(r"^(torc_\w+)(\{.*\})? (\d+)(?:\.\d+)?$", text, re.MULTILINE):
                sums[name] += 0 if 'direction="in"' in labels else int(value)
        return sums


class SecureTorc(Torc):
    """Requires TLS and a token. Only the load generator can use it."""

    scheme = "https://"

    def create(self) -> None:
        pki, token = self.directory / "pki", self.directory / "token"
        token.touch(0o600)
        token.write_text(secrets.token_urlsafe(32))
        self.client_environment = {"TORC_TOKEN_FILE": str(token), "TORC_CA": f"{pki}/ca.pem"}
        self.operate("pki", "init", f"--out={pki}")
        for node in self.nodes:
            self.operate("pki", "issue", node.name, f"--pki={pki}", f"--ip={HOST}")
            node.flags = [f"--pki={pki}", f"--admin-token-file={token}"]
            node.flags += [f"--tls-cert={pki}/{node.name}.pem", f"--tls-key={pki}/{node.name}.key"]
            self.start_node(node)
        admins = [f"--admin={self.scheme}{HOST}:{node.admin_port}" for node in self.nodes]
        for admin in admins:
            self.operate("status", "--until=healthy", admin)
        self.operate("bucket", "create", BUCKET, admins[0])

    def operate(self, *arguments: str) -> None:
        run([self.server.binary, *arguments], self.directory, READY_SECONDS_MAX, **self.client_environment)

    def metrics(self) -> Counter[str]:
        return Counter()


class Nginx(Cluster):
    """Responds to every request with 1 KiB from memory. Each node is one worker."""

    target = "torc"

    def start_node(self, node: Node) -> None:
        config = self.directory / f"{node.name}.conf"
        config.write_text(NGINX_CONFIG % {"name": node.name, "address": f"{HOST}:{node.port}", "body": "v" * 1024})
        command = [self.server.binary, "-e", "stderr", "-p", str(self.directory), "-c", str(config)]
        node.process = spawn(command, self.log(node), self.directory)

    def is_ready(self) -> bool:
        return all(request(node.port, "/")[0] == 200 for node in self.nodes)


class Etcd(Cluster):
    target = "etcd-grpc"

    def start_node(self, node: Node) -> None:
        client, peer = f"http://{HOST}:{node.port}", f"http://{HOST}:{node.peer_port}"
        flags = {
            "name": node.name,
            "data-dir": self.directory / node.name,
            "initial-cluster": ",".join(f"{other.name}=http://{HOST}:{other.peer_port}" for other in self.nodes),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "quota-backend-bytes": ETCD_QUOTA_BYTES,
            # Under load, etcd would spend time logging a warning for every slow request.
            "logger": "zap",
            "log-level": "error",
        }
        command = [self.server.binary, *(f"--{flag}={value}" for flag, value in flags.items())]
        node.process = spawn(command, self.log(node), self.directory)

    def is_ready(self) -> bool:
        return all(request(node.port, "/health")[0] == 200 for node in self.nodes)

    def victims(self) -> list[Node]:
        leaders = [node for node in self.nodes if b"\netcd_server_is_leader 1" in request(node.port, "/metrics")[1]]
        if len(leaders) != 1:
            raise BenchError(f"etcd has {len(leaders)} leaders")
        return leaders


class Valkey(Cluster):
    """A primary that fsyncs each write before it replies, and replicas that it does not wait for."""

    target = "redis"
    has_range_scans = False

    def start_node(self, node: Node) -> None:
        (directory := self.directory / node.name).mkdir(exist_ok=True)
        command = [self.server.binary, "--bind", HOST, "--port", str(node.port), "--dir", str(directory), "--save", ""]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
        if node is not self.nodes[0]:
            command += ["--replicaof", HOST, str(self.nodes[0].port)]
        node.process = spawn(command, self.log(node), self.directory)

    def is_ready(self) -> bool:
        with socket.create_connection((HOST, self.nodes[0].port), timeout=30) as connection:
            connection.sendall(b"INFO replication\r\n")
            return connection.recv(1 << 16).count(b"state=online") == len(self.nodes) - 1

    def addresses(self) -> str:
        return f"{HOST}:{self.nodes[0].port}"

"""Temporary torc and etcd clusters on loopback."""

import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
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
            env={**variables, **inherited, "HOME": str(home)},
            preexec_fn=lambda: counters.LIBC.prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL)),
        )


def tail(log: Path) -> str:
    return "\n".join(log.read_text(errors="replace").splitlines()[-5:])


@dataclass
class Node:
    name: str
    port: int
    admin_port: int
    peer_port: int
    process: subprocess.Popen[bytes] | None = None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None


class Cluster(ABC):
    """Nodes that keep their data and logs in one directory. Call `kill` even if `start` fails."""

    # The target's name in `torc bench`.
    target: str
    has_range_scans = True

    def __init__(self, binary: str, directory: Path, size: int) -> None:
        self.binary, self.directory = binary, directory
        ports = free_ports(3 * size)
        self.nodes = [Node(f"node-{i + 1}", ports[3 * i], ports[3 * i + 1], ports[3 * i + 2]) for i in range(size)]

    @abstractmethod
    def start(self) -> None:
        """Starts all nodes and waits until they serve."""

    @abstractmethod
    def start_node(self, node: Node) -> None:
        """Starts or restarts a node without waiting."""

    @abstractmethod
    def is_ready(self) -> bool:
        """Returns whether all nodes serve."""

    @abstractmethod
    def victims(self) -> list[Node]:
        """Returns the nodes to kill, one at a time, to find the worst failover."""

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
        deadline = time.monotonic() + seconds_max
        while time.monotonic() < deadline:
            self.pids()
            with contextlib.suppress(OSError, HTTPException):
                if condition():
                    return
            time.sleep(0.2)
        raise BenchError(f"timed out after {seconds_max} s waiting for {what}")

    def settle(self, seconds_max: float) -> bool:
        """Waits for flushes and compactions to finish. Returns False on timeout."""
        before = self.counters()
        for _ in range(max(1, round(seconds_max))):
            time.sleep(1)
            now = self.counters()
            if now.since(before).disk_write_bytes < len(self.nodes) << 19:
                return True
            before = now
        return False


class Torc(Cluster):
    target = "torc"

    def __init__(self, binary: str, directory: Path, size: int, settings: list[str], bucket: dict[str, Any]) -> None:
        super().__init__(binary, directory, size)
        self.settings, self.bucket = settings, bucket

    def start(self) -> None:
        first, *others = self.nodes
        self.start_node(first)
        self.wait_until("the first node", lambda: request(first.port, "/health/ready")[0] == 200)
        for node in others:
            self.start_node(node)
        self.wait_until(f"{len(self.nodes)} members", self.is_ready)
        self.wait_until("the bucket to be created", self.create_bucket)
        self.wait_until("the bucket to reach all nodes", lambda: self.is_ready(BUCKET))
        self.has_range_scans = request(first.port, f"/kv/{BUCKET}?start=a&limit=1&values=true")[0] != 400
        if "ordered" in self.bucket and self.has_range_scans != self.bucket["ordered"]:
            raise BenchError("the server ignored the bucket setting `ordered`")

    def start_node(self, node: Node) -> None:
        first = self.nodes[0]
        command: list[str | Path] = [self.binary, "serve", "--name", node.name, "--data", self.directory / node.name]
        for flag, port in [("--http", node.port), ("--admin", node.admin_port), ("--peer", node.peer_port)]:
            command += [flag, f"{HOST}:{port}"]
        if not (self.directory / node.name).exists():
            command += ["--bootstrap"] if node is first else ["--join", f"{HOST}:{first.peer_port}"]
        for setting in self.settings:
            command += ["--set", setting]
        # The nodes share the cores, as in `torc demo`.
        threads = max(1, len(os.sched_getaffinity(0)) // len(self.nodes))
        node.process = spawn(command, self.log(node), self.directory, TOKIO_WORKER_THREADS=str(threads))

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

    def victims(self) -> list[Node]:
        return self.nodes


class Etcd(Cluster):
    target = "etcd-grpc"

    def start(self) -> None:
        for node in self.nodes:
            self.start_node(node)
        self.wait_until("etcd to elect a leader", self.is_ready)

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
        command = [self.binary, *(f"--{flag}={value}" for flag, value in flags.items())]
        node.process = spawn(command, self.log(node), self.directory)

    def is_ready(self) -> bool:
        return all(request(node.port, "/health")[0] == 200 for node in self.nodes)

    def victims(self) -> list[Node]:
        leaders = [node for node in self.nodes if b"\netcd_server_is_leader 1" in request(node.port, "/metrics")[1]]
        if len(leaders) != 1:
            raise BenchError(f"etcd has {len(leaders)} leaders")
        return leaders

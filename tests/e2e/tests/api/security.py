"""Tokens and TLS as a user meets them. security.rs supplies the binary, the guide, ports and a broker."""

import contextlib
import json
import os
import re
import select
import signal
import socket
import socketserver
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import requests

GUIDE = os.environ["TORC_TEST_GUIDE"]
PORTS = os.environ["TORC_TEST_PORTS"].split(",")
SERVE = "torc serve --pki pki --http 127.0.0.1:8081 --admin 127.0.0.1:9081 --peer 127.0.0.1:7081"
TLS = "--tls-cert pki/node-1.pem --tls-key pki/node-1.key"
SECRET = "the-first-admin-secret"


def ported(text):
    """Replaces the ports 5081 to 9083 with free ones."""
    return re.sub(r"\b([5-9])08([1-3])\b", lambda m: PORTS[int(m[1]) * 3 + int(m[2]) - 16], text)


def until(condition, seconds=40):
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(requests.ConnectionError):
            if condition():
                return
        time.sleep(0.1)
    pytest.fail(f"not within {seconds} s")


class Site:
    """A directory and the processes that run in it."""

    def __init__(self, home):
        self.home = home
        self.scheme = "https"
        self.processes = []
        path = f"{Path(os.environ['TORC_BIN']).parent}:{os.environ['PATH']}"
        self.env = {"HOME": str(home), "PATH": path, "TORC_DEADLINE": "20s", "TORC_PARTITION_BITS": "5"}

    def start(self, script, **options):
        command = ["sh", "-ec", ported(script)]
        process = subprocess.Popen(
            command, cwd=self.home, env=self.env, start_new_session=True, **options
        )
        self.processes.append(process)
        return process

    def run(self, script, code=0):
        process = self.start(script, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        out, errors = process.communicate(timeout=90)
        self.processes.remove(process)
        assert process.returncode == code, f"{script}: {out}{errors}"
        return errors if code else out.strip()

    def serve(self, flags):
        node = self.start(f"exec {SERVE} {flags} 2>> node-1.log")
        until(lambda: self.http("GET", "8081/health/ready").ok)
        return node

    def stop(self):
        while self.processes:
            process = self.processes.pop()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def read(self, name):
        return (self.home / name).read_text().strip()

    def audit(self):
        """Returns the complete audit lines of node-1."""
        lines = (self.home / "node-1.log").read_bytes().split(b"\n")[:-1]
        return [line for line in map(json.loads, lines) if line["target"] == "audit"]

    def http(self, method, target, token=None, via=requests, headers=(), data=None):
        return via.request(
            method,
            f"{self.scheme}://127.0.0.1:{ported(target[:4])}{target[4:]}",
            headers=dict(headers) | ({"Authorization": f"Bearer {token}"} if token else {}),
            data=data,
            verify=str(self.home / "pki/ca.pem"),
            proxies={"no_proxy": "127.0.0.1"},
            timeout=60,
        )

    def status(self, target, token=None, **options):
        return self.http("GET", target, token, **options).status_code


@contextlib.contextmanager
def new_site(home):
    site = Site(home)
    # The nodes have their own process groups, so a terminated run must still clean up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield site
    finally:
        site.stop()
        for log in home.glob("*.log"):
            print(log.name, log.read_text()[-3000:], sep="\n")


@pytest.fixture
def site(tmp_path):
    with new_site(tmp_path) as site:
        site.env["TORC_ADMIN_URL"] = ported("127.0.0.1:9081")
        site.run(f"torc pki init; torc pki issue node-1 --ip 127.0.0.1; echo {SECRET} > token")
        yield site


@pytest.fixture(scope="class")
def cluster(tmp_path_factory):
    with new_site(tmp_path_factory.mktemp("guide")) as site:
        assert site.start(GUIDE.replace("&\n", "& echo $! >> pids\n")).wait(120) == 0
        addresses = "--node https://localhost:8081 --admin https://localhost:9081"
        site.run(f"torc context add local {addresses} --ca pki/ca.pem --token-file admin.token")
        site.run("torc context use local")
        yield site


class TestGuide:
    def test_clients_work_with_verification_on(self, cluster):
        token = json.loads(cluster.run("torc token create r --role read --output json"))["token"]
        key = "8083/kv/default/app/greeting"
        assert cluster.http("GET", key, token).text == "hello"
        assert cluster.status(key) == 401
        curl = f"curl -s --cacert pki/ca.pem --oauth2-bearer {token} -w ' %{{http_version}}'"
        assert cluster.run(f"{curl} https://localhost:{key}") == "hello 2"
        assert "use https://" in cluster.run(f"curl -s http://localhost:{key}")
        assert cluster.run("torc get app/greeting") == "hello"
        assert "`write` permission" in cluster.run(f"TORC_TOKEN={token} torc put k v", 1)
        assert "--ca" in cluster.run("HOME=$PWD/none torc get k --node https://localhost:8081", 3)
        assert (cluster.home / ".config/torc/contexts.toml").stat().st_mode & 0o777 == 0o600
        cluster.run("printf 'key,value\\na,b\\n' > rows.csv; torc import rows.csv")
        cluster.run("torc backup create backups")
        assert "403" in cluster.run(f"TORC_TOKEN={token} torc backup create denied", 1)
        for target in ["torc", "torc-client"]:
            load = "--records 5 --connections 1 --warm-up 100ms --duration 300ms"
            cluster.run(f"torc bench run --target {target} {load}")

    def test_revocation_reaches_connections_and_watches(self, cluster):
        token = cluster.run("torc token create leaked --role read")
        keys = [f"808{n}/kv/default/quiet" for n in (1, 2, 3)]
        known = {"If-None-Match": '"none"'}
        with requests.Session() as session, ThreadPoolExecutor() as pool:
            watches = [
                pool.submit(cluster.status, f"{key}?wait=30s", token, headers=known) for key in keys
            ]
            assert [cluster.status(key, token, via=session) for key in keys] == [404] * 3
            assert not any(watch.done() for watch in watches)
            cluster.run("torc token revoke leaked --yes")
            deadline = time.monotonic() + 2
            assert [watch.result(deadline - time.monotonic()) for watch in watches] == [401] * 3
            assert [cluster.status(key, token, via=session) for key in keys] == [401] * 3

    def test_rotation_under_load_fails_no_request(self, cluster):
        token, done = cluster.read("admin.token"), threading.Event()

        def load(via):
            statuses = set()
            while not done.wait(0.01):
                statuses.add(cluster.http("PUT", "8081/kv/default/k", token, via).status_code)
            return statuses

        def served():
            return ssl.get_server_certificate(("127.0.0.1", int(ported("9081")))).strip()

        with requests.Session() as session, ThreadPoolExecutor() as pool:
            loads = [pool.submit(load, via) for via in (requests, session)]
            try:
                old = served()
                cluster.run("cp pki/node-2.key pki/node-1.key")
                until(lambda: "keeping the previous TLS" in cluster.read("node-1.log"))
                assert served() == old
                cluster.run("rm pki/node-1.key; torc pki issue node-1; kill -HUP $(head -n1 pids)")
                until(lambda: served() == cluster.read("pki/node-1.pem") != old)
                assert cluster.run("torc get app/greeting") == "hello"
            finally:
                done.set()
            assert [load.result() for load in loads] == [{204}, {204}]

    def test_the_audit_log_has_names_and_no_secrets(self, cluster):
        admin = cluster.read("admin.token")
        token = cluster.run("torc token create watcher --role metrics")
        assert cluster.http("POST", "9081/repair", token).json()["permission"] == "admin"
        shown = cluster.run(f"torc token revoke {token} --yes", 1)
        # The node queues its log lines, and may respond before it has written them.
        until(lambda: cluster.audit()[-1]["action"] == "DELETE /tokens/")
        audit = cluster.audit()[-4:]
        assert [(line["token"], line["action"], line["outcome"]) for line in audit] == [
            ("admin", "POST /tokens", "ok"),
            ("watcher", "POST /repair", "denied"),
            ("admin", "GET /tokens", "ok"),
            ("admin", "DELETE /tokens/", "failed"),
        ]
        assert audit[0]["source"].startswith("127.0.0.1:")
        shown += cluster.run("cat *.log; torc token list; torc context list --output json")
        for path in ["metrics", "ring", "cluster", "auth"]:
            response = cluster.http("GET", f"9081/{path}", token)
            assert response.ok
            shown += response.text
        assert token not in shown
        assert admin not in shown
        cluster.run(f"grep -r {token} data-1", 1)

    def test_checks_need_no_quorum(self, cluster):
        cluster.run("kill -KILL $(tail -n2 pids)")
        until(lambda: cluster.status("8081/health/ready") == 503)
        key = "8081/kv/default/app/greeting?r=one"
        assert cluster.status(key, cluster.read("admin.token")) == 200
        assert cluster.status(key, "wrong") == 503, "the token may be a new one"


class TestSingleNode:
    def test_bad_files_are_named_at_start(self, site):
        site.run("echo > empty; echo short > short")
        for flags, code, message in [
            ("--admin-token-file empty", 1, "is empty"),
            ("--admin-token-file short", 1, "16 to 1024"),
            ("--admin-token-file absent", 1, "cannot read absent"),
            ("--tls-cert short --tls-key pki/node-1.key", 1, "short contains no usable certificate"),
            ("--tls-cert pki/node-1.pem --tls-key pki/ca.key", 1, "does not match key"),
            ("--tls-cert pki/node-1.pem", 2, "--tls-key"),
        ]:
            assert message in site.run(f"{SERVE} --bootstrap {flags}", code)

    def test_enable_later_and_replace_a_lost_token(self, site):
        site.scheme = "http"
        site.env |= {"TORC_TOKEN": SECRET, "TORC_TOKEN_FILE": "", "TORC_CA": ""}
        site.serve("--bootstrap --insecure")
        assert "admin token" in site.run("torc auth enable", 1)
        site.run("torc token create admin --role admin --secret-file token")
        assert site.status("8081/ring") == 200
        site.run("torc auth enable")
        assert site.status("8081/ring") == 401
        brief = site.run("torc token create brief --role read --expires 1s")
        site.stop()

        site.run(f"echo new-{SECRET} > new")
        site.serve("--admin-token-file new")
        until(lambda: site.status("9081/tokens", f"new-{SECRET}") == 200)
        site.run("torc token revoke admin --yes --token-file new")
        site.stop()

        site.serve("--admin-token-file token")
        until(lambda: "ignoring the admin token file" in site.read("node-1.log"))
        assert site.status("8081/ring", SECRET) == 401
        until(lambda: "expired" in site.http("GET", "8081/ring", brief).text)


@pytest.fixture
def tls_broker(site):
    """Terminates TLS in front of RabbitMQ, as a managed service does."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(site.home / "pki/node-1.pem", site.home / "pki/node-1.key")
    broker = ("127.0.0.1", int(os.environ["TORC_TEST_BROKER"]))

    def relay(connection, _address, _server):
        with (
            contextlib.suppress(OSError),
            context.wrap_socket(connection, server_side=True) as outer,
            socket.create_connection(broker) as inner,
        ):
            while True:
                source = select.select([outer, inner], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                (inner if source is outer else outer).sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), relay) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()


class TestSideServices:
    def test_import_verifies_the_redis_server_and_logs_in(self, site):
        site.start(
            "redis-server --bind 127.0.0.1 --port 0 --tls-port 6081 --tls-auth-clients no"
            " --user app on '>secret' '~*' +@all"
            " --tls-cert-file pki/node-1.pem --tls-key-file pki/node-1.key > redis.log"
        )
        until(lambda: site.run("redis-cli --tls --cacert pki/ca.pem -p 6081 -n 2 SET greeting hello || true") == "OK")
        command = "torc import rediss://app:secret@127.0.0.1:6081/2 --dry-run"
        assert "certificate" in site.run(command, 1)
        site.env["SSL_CERT_FILE"] = "pki/ca.pem"
        assert "greeting" in site.run(command)
        assert "WRONGPASS" in site.run(command.replace("secret", "other"), 1)

    def test_queued_writes_and_cached_reads(self, site, tls_broker):
        site.env |= dict.fromkeys(["TORC_CA", "TORC_CACHE_CA", "TORC_QUEUE_CA"], "pki/ca.pem")
        site.env |= {"TORC_TOKEN": SECRET, "TORC_QUEUE_BROKERS": tls_broker}
        site.start(
            "redis-server --bind 127.0.0.1 --port 0 --tls-port 6081 --tls-auth-clients no"
            " --tls-cert-file pki/node-1.pem --tls-key-file pki/node-1.key > redis.log"
        )
        cache = "--set cache.redis=127.0.0.1:6081 --set cache.budget=1s"
        site.serve(f"--bootstrap --admin-token-file token {TLS} {cache}")
        until(lambda: site.http("GET", "8081/health", SECRET).json()["status"] == "ok", 120)
        own = site.run("torc token create own --role write --prefix app/")
        prefix = site.run("torc token create prefix --role write --prefix other/")
        bucket = site.run("torc token create bucket --role write --bucket other")

        def put(token):
            prefer = {"Prefer": "respond-async", "X-Torc-Deadline": "20s"}
            return site.http("PUT", "8081/kv/default/app/k", token, headers=prefer, data="v")

        write = "8081" + put(own).headers["Location"]
        worker = "exec torc worker --node 127.0.0.1:8081 --http 127.0.0.1:5081 --tries 1"
        for token in [prefix, bucket]:
            assert (put(token).status_code, site.status(write, token)) == (403, 403)
            site.run(": > worker.log")
            refused = site.start(f"export TORC_TOKEN={token}; {worker} 2> worker.log")
            until(lambda: "`write` permission outside" in site.read("worker.log"))
            refused.kill()
            refused.wait()
        assert site.http("GET", write, own).json()["state"] == "pending"
        site.start(f"{worker} 2> worker.log")
        until(lambda: site.http("GET", write, own).json()["state"] == "applied")

        cached = "8081/kv?key=app/k"
        until(lambda: site.http("GET", cached, own).json()["data"]["source"] == "cache")
        assert site.status(cached, prefix) == site.status(cached, bucket) == 403
        site.run("torc pki init --out other")
        assert "certificate" in site.run("TORC_QUEUE_CA=other/ca.pem torc worker --redrive", 1)

    def test_sentinels(self, site):
        tls = (
            "--bind 127.0.0.1 --port 0 --tls-auth-clients no --tls-replication yes"
            " --tls-ca-cert-file pki/ca.pem"
            " --tls-cert-file pki/node-1.pem --tls-key-file pki/node-1.key"
        )
        site.run("echo sentinel monitor torc 127.0.0.1 6082 1 > sentinel.conf")
        site.start(f"redis-server --tls-port 6082 {tls} > redis.log")
        site.start(f"redis-server sentinel.conf --sentinel --tls-port 6083 {tls} > sentinel.log")
        cache = "--set cache.sentinels=127.0.0.1:6083 --set cache.ca=pki/ca.pem"
        site.serve(f"--bootstrap {TLS} {cache}")
        until(lambda: "torc_cache_connected 1" in site.http("GET", "9081/metrics").text)

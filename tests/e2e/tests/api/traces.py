"""Traces of requests on four real nodes. OpenTelemetry's own package decodes the exported ones."""

import contextlib
import http.server
import json
import os
import signal
import threading

import pytest
import requests
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from security import PORTS, SECRET, new_site, until

NAMES = ["a", "b", "c", "d"]
PARENT = "b7ad6b7169203331"


class Collector(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        status = self.server.status if self.path == "/v1/traces" else 404
        if status == 200:
            self.server.bodies.append(body)
        self.send_response(status)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *_):
        pass


def attributes(span):
    return {it.key: getattr(it.value, it.value.WhichOneof("value")) for it in span.attributes}


def steps(trace, action):
    return [step for step in trace["steps"] if step["action"] == action]


def results(trace, *actions):
    return {step["node"]: step["result"] for step in trace["steps"] if step["action"] in actions}


class Cluster:
    def __init__(self, site, collector):
        self.site, self.collector, self.processes = site, collector, {}
        site.env |= {"TORC_TOKEN": SECRET, "TORC_ADMIN_URL": self.address("a", 1), "TORC_ANTIENTROPY_RATE": "1B"}
        site.run(f"echo {SECRET} > token")
        for name in NAMES:
            self.start(name)
        until(lambda: len((ring := self.http("a", "GET", "/ring").json())["members"]) == 4 and not ring["changing"])
        for name in NAMES:
            self.wait_for_peers(name)

    def address(self, name, listener=0):
        return f"127.0.0.1:{PORTS[3 * NAMES.index(name) + listener]}"

    def start(self, name):
        formation = "--bootstrap" if name == "a" else f"--join {self.address('a', 2)}"
        if name in self.processes:
            formation = ""
        self.processes[name] = self.site.start(
            f"exec torc serve --name {name} --data {name} --http {self.address(name)} --admin {self.address(name, 1)}"
            f" --peer {self.address(name, 2)} {formation} --admin-token-file token --durability OS"
            f" --set otlp.endpoint=http://127.0.0.1:{self.collector.server_port} --set otlp.sample=0 2>> {name}.log"
        )
        until(lambda: self.http(name, "GET", "/health/ready").ok)

    def stop(self, name):
        self.processes[name].kill()
        self.processes[name].wait(30)

    @contextlib.contextmanager
    def paused(self, name):
        process = self.processes[name]
        process.send_signal(signal.SIGSTOP)
        try:
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            yield
        finally:
            process.send_signal(signal.SIGCONT)

    def wait_for_peers(self, name, down=()):
        def alive():
            return {it["name"] for it in self.http(name, "GET", "/ring").json()["members"] if it["alive"]}

        until(lambda: alive() == set(NAMES) - set(down))

    def http(self, name, method, target, token=SECRET, **headers):
        return requests.request(
            method,
            f"http://{self.address(name)}{target}",
            data="private-value" if method == "PUT" else None,
            headers=headers | {"Authorization": f"Bearer {token}"},
            proxies={"no_proxy": "127.0.0.1"},
            timeout=60,
        )

    def trace(self, name, method, target, status, **options):
        response = self.http(name, method, f"/kv/{target}{'&' if '?' in target else '?'}trace=true", **options)
        assert response.status_code == status, response.text
        return json.loads(response.headers["X-Torc-Trace"])

    def placement(self, key):
        """Writes the key everywhere. Returns its replicas and the fourth node."""
        replicas = self.trace("a", "PUT", f"{key}?w=all", 204)["replicas"]
        return replicas, next(name for name in NAMES if name not in replicas)

    def spans(self, trace_id):
        return [
            span
            for body in list(self.collector.bodies)
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans
            for scope in resource.scope_spans
            for span in scope.spans
            if span.trace_id.hex() == trace_id and attributes(resource.resource)["service.name"] == "torc"
        ]


@pytest.fixture(scope="class")
def cluster(tmp_path_factory):
    with (
        http.server.ThreadingHTTPServer(("127.0.0.1", 0), Collector) as collector,
        new_site(tmp_path_factory.mktemp("traces")) as site,
    ):
        collector.status, collector.bodies = 200, []
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        yield Cluster(site, collector)
        collector.shutdown()


class TestTraces:
    def test_spans_continue_the_callers_trace(self, cluster):
        sampled, unsampled = "1" * 32, "2" * 32
        for trace_id, flags in (unsampled, "00"), (sampled, "01"):
            parent = f"00-{trace_id}-{PARENT}-{flags}"
            response = cluster.http("a", "PUT", "/kv/default/private-key?w=all", traceparent=parent)
            assert (response.status_code, response.headers.get("X-Torc-Trace")) == (204, None)
        until(lambda: {"quorum", "PUT /kv/{bucket}/{key}"} <= {span.name for span in cluster.spans(sampled)})
        [root] = [span for span in cluster.spans(sampled) if span.parent_span_id.hex() == PARENT]
        assert attributes(root).items() >= {"http.response.status_code": 204, "torc.bucket": "default"}.items()
        writes = [span for span in cluster.spans(sampled) if span.name == "write"]
        assert len({attributes(span)["torc.node"] for span in writes}) == 3
        assert {span.parent_span_id for span in writes} == {root.span_id}
        assert cluster.spans(unsampled) == []
        assert not any(b"private" in body or SECRET.encode() in body for body in cluster.collector.bodies)

    def test_the_export_resumes_after_a_failure(self, cluster):
        def logs(text):
            assert cluster.http("a", "PUT", "/kv/default/k", traceparent=f"00-{'3' * 32}-{PARENT}-01").ok
            return text in cluster.site.read("a.log")

        cluster.collector.status = 500
        until(lambda: logs("cannot export traces"))
        cluster.collector.status = 200
        until(lambda: logs("exporting traces again"))

    def test_a_token_traces_only_what_it_may_read(self, cluster):
        token = cluster.site.run("torc token create app --role read --bucket default --prefix app/")
        etag = cluster.http("a", "PUT", "/kv/default/app/k?w=all").headers["ETag"].strip('"')
        trace = cluster.trace("a", "GET", "default/app/k", 200, token=token)
        assert {step["version"] for step in trace["steps"] if "version" in step} == {etag.rsplit("-", 1)[0]}
        for method, target, secret, status in [
            ("GET", "other?trace=true", token, 403),
            ("PUT", "app/k?trace=true", token, 403),
            ("GET", "app/k?trace=true", "unknown", 401),
            ("GET", "app/k?trace=true&wait=1s", token, 400),
            ("GET", "app/k?trace=maybe", token, 400),
        ]:
            response = cluster.http("a", method, f"/kv/default/{target}", secret)
            assert (response.status_code, response.headers.get("X-Torc-Trace")) == (status, None)

    def test_a_benchmark_uses_the_names_that_its_token_allows(self, cluster):
        run = f"torc bench run --node {cluster.address('a')} --records 5 -c 1 --warm-up 0s --operations 5 --output json"
        reader = cluster.site.run("torc token create reader --role read")
        for name, prefix in [("plain", "user"), ("bench", "~torc-bench:")]:
            token = cluster.site.run(f"torc token create {name} --role write --bucket default --prefix '{prefix}'")
            result = json.loads(cluster.site.run(f"TORC_TOKEN={token} {run}"))
            assert (result["operations"], result["errors"], result["missing"]) == (5, 0, 0)
            denied = f"TORC_TOKEN={reader} {run.replace('operations 5', 'operations 50')} --no-load"
            assert "does not allow this workload" in cluster.site.run(denied, 1)
            clean = f"torc bench clean --node {cluster.address('a')}" + " --plain-keys --records 5" * (name == "plain")
            assert cluster.site.run(f"TORC_TOKEN={token} {clean}").startswith("deleted 5 ")

    def test_the_other_conflict_modes(self, cluster):
        cluster.site.run("torc bucket create s --conflict siblings; torc bucket create l --conflict linearizable")
        until(lambda: all(cluster.http(name, "GET", "/kv/l").ok for name in NAMES))
        replicas, other = cluster.placement("s/k")
        trace = cluster.trace(other, "DELETE", "s/k?w=all", 204)
        assert steps(trace, "read") and steps(trace, "probe")
        assert set(results(trace, "write")) == set(replicas)
        replicas, _ = cluster.placement("l/k")
        trace = cluster.trace(replicas[0], "PUT", "l/k", 204)
        assert steps(trace, "forward")[0]["node"] == replicas[0]
        assert set(results(trace, "accept")) == set(replicas)
        read = cluster.trace(replicas[0], "GET", "l/k", 200)
        versions = {step["version"] for step in read["steps"] if "version" in step}
        assert versions == {steps(trace, "forward")[0]["version"]}

    def test_a_client_that_gives_up_and_a_failed_line_show_in_span_and_bucket(self, cluster):
        (paused, *_), other = cluster.placement("default/slow")
        headers = {"Authorization": f"Bearer {SECRET}", "traceparent": f"00-{'4' * 32}-{PARENT}-01"}
        options = {"headers": headers, "proxies": {"no_proxy": "127.0.0.1"}}
        bucket, metrics = f"http://{cluster.address(other)}/kv/default", f"http://{cluster.address(other, 1)}/metrics"
        counted = {f'torc_bucket_errors_total{{bucket="default",kind="{kind}"}} 1' for kind in ("abandoned", "server")}
        with cluster.paused(paused):
            # The client must give up well before the node does.
            with pytest.raises(requests.ReadTimeout):
                requests.put(f"{bucket}/slow?w=all&deadline=30s", timeout=(60, 2), **options)
            headers["Content-Type"] = "application/x-ndjson"
            lines = '{"op":"put","key":"slow","value":"v","w":"all"}\n' * 2
            batch = requests.post(f"{bucket}/_batch?deadline=500ms", lines, **options)
            assert batch.status_code == 200, batch.text
            until(lambda: counted <= set(requests.get(metrics, **options).text.splitlines()))
        until(lambda: any("client left" in span.status.message for span in cluster.spans("4" * 32)))
        until(lambda: any("a line failed with 50" in span.status.message for span in cluster.spans("4" * 32)))
        for name in NAMES:
            cluster.wait_for_peers(name)

    def test_a_dead_replica_gets_a_hint_and_a_stale_one_a_repair(self, cluster):
        (first, second, stale), other = cluster.placement("default/k")
        cluster.stop(stale)
        cluster.wait_for_peers(other, down=[stale])
        command = f"torc put k new --trace --node {cluster.address(other)}"
        [trace] = json.loads(cluster.site.run(f"{command} --output json"))["traces"]
        assert results(trace, "skip") == {stale: "down"}
        assert steps(trace, "quorum")[0]["result"] == "2 of 3 replicas"
        assert [(it["node"], it["for"], it["result"]) for it in steps(trace, "hint")] == [(other, stale, "stored")]
        text = cluster.site.run(f"{command} --sloppy -w all 2>&1")
        assert f"hint for {stale}" in text and "2 of 3 replicas and 1 fallback" in text
        failed = json.loads(cluster.site.run(f"! {command} -w all --output json"))
        assert steps(failed["traces"][0], "quorum")[0]["failed"]

        # Without the holder of its hints and without anti-entropy, only a read can repair the replica.
        cluster.stop(other)
        cluster.start(stale)
        cluster.wait_for_peers(first, down=[other])
        command = f"torc get k -r all --trace --output json --node {cluster.address(first)}"
        [trace] = json.loads(cluster.site.run(command))["traces"]
        assert results(trace, "read", "digest") == {first: "found", second: "found", stale: "stale"}
        assert results(trace, "repair") == {stale: "stored"}
        assert steps(cluster.trace(first, "GET", "default/k?r=all", 200), "repair") == []

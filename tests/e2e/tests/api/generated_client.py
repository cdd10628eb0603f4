"""Generates a client from each listener's OpenAPI document, and calls every route through it."""

import importlib
import io
import json
import re
import subprocess
import sys
import typing

import requests
from security import SECRET, SERVE, ported, site, until  # noqa: F401


class Api:
    """The generated client of one listener. It remembers which operations were not called."""

    def __init__(self, home, package, port):
        url = ported(f"http://127.0.0.1:{port}")
        document = requests.get(f"{url}/openapi.json", proxies={"no_proxy": "127.0.0.1"}, timeout=60).json()
        (home / "openapi.json").write_text(json.dumps(document))
        (home / "generator.json").write_text('{"post_hooks": []}')
        flags = f"--path openapi.json --config generator.json --meta none --output-path {package}"
        command = [sys.executable, "-m", "openapi_python_client", "generate", *flags.split()]
        report = subprocess.run(command, cwd=home, capture_output=True, text=True, check=True, timeout=120).stderr
        assert not re.search("Unable to|Cannot parse|will not be generated", report), report
        importlib.invalidate_caches()
        self.package = package
        self.client = importlib.import_module(package).AuthenticatedClient(url, SECRET, httpx_args={"trust_env": False})
        self.operations = {
            f"{method.upper()} {path}": operation
            for path, methods in document["paths"].items()
            for method, operation in methods.items()
        }
        self.uncalled = set(self.operations)

    def __call__(self, route, *path, refusal=None, **arguments):
        """Calls a route, which must succeed or have the status `refusal`. Returns the parsed response."""
        operation = self.operations[route]
        name = re.sub("_+", "_", operation["operationId"]).strip("_").lower()
        module = importlib.import_module(f"{self.package}.api.{operation['tags'][0]}.{name}")
        if "body" in arguments:
            hint, body = typing.get_type_hints(module.sync_detailed)["body"], arguments["body"]
            kind = (typing.get_args(hint) or [hint])[0]
            arguments["body"] = kind(payload=io.BytesIO(body)) if isinstance(body, bytes) else kind.from_dict(body)
        response = module.sync_detailed(*path, client=self.client, **arguments)
        status, parsed = response.status_code, response.parsed
        assert status == refusal if refusal else status < 300, (route, response.content)
        assert str(status.value) in operation["responses"] or refusal, (route, status)
        if "json" in response.headers.get("content-type", ""):
            assert (type(parsed).__name__ == "Problem") == bool(refusal), route
            assert parsed.to_dict() == json.loads(response.content), route
        self.uncalled.discard(route)
        return parsed


def call_shared_routes(api):
    key = "/kv/{bucket}/{key}"
    cursor = api("POST /kv/{bucket}/_changes", "b", body={}).cursor
    api(f"PUT {key}", "b", "a/b c", body=b"\xff", w="quorum", trace=True)
    assert api(f"GET {key}", "b", "a/b c").payload.read() == b"\xff"
    assert api(f"POST {key}", "b", "count", incr=2) == "2"
    api(f"DELETE {key}", "b", "count")
    assert api(f"GET {key}", "b", "count", refusal=404).status == 404
    page = api("POST /kv/{bucket}/_changes", "b", body={"cursor": cursor})
    assert {change.op.value for change in page.changes} == {"put", "delete"}
    assert api("POST /kv/{bucket}/_get", "b", body=b"a%2Fb%20c\n").payload.read().endswith(b"\n\xff")
    line = api("POST /kv/{bucket}/_batch", "default", body=b'{"op":"put","key":"k","value":"v"}').payload.read()
    wanted = json.dumps({"key": "k", "etag": json.loads(line)["etag"]}).encode()
    assert api("POST /kv/{bucket}/_fetch", "default", body=wanted).payload.read().endswith(b"v")
    ops = [{"op": "put", "key": "a", "value": "1"}, {"op": "get", "key": "a"}]
    assert api("POST /kv/{bucket}/_txn", "b", body={"ops": ops}).results[1].value == "1"
    part = {"key": "list", "upload": api.package, "offset": 0, "commit": True}
    api("POST /kv/{bucket}/_upload", "b", body=part | {"collection": {"type": "list", "items": [["x"]]}})
    assert len(api("GET /kv/{bucket}", "b", prefix="a", values=True).keys) == 2
    assert api("DELETE /kv/{bucket}", "b", prefix="a").deleted == 2
    snapshot = api("POST /temporary-snapshots", bucket="b").id
    api("PUT /temporary-snapshots/{id}", snapshot)
    api("DELETE /temporary-snapshots/{id}", snapshot)
    api("GET /assets/{file}", "console.css")
    api("GET /docs/{file}", "swagger-ui.css")
    # The cluster has no queue.
    api("GET /writes/{id}", "unknown", refusal=404)


def call_data_routes(api):
    api("PUT /kv", body={"data": {"key": "old", "value": "v"}})
    api("GET /kv", key="old")
    api("DELETE /kv", key="old")
    api("POST /writes", body=b"", refusal=404)


def call_admin_routes(api):
    api("GET /buckets/{bucket}", "b")
    api("GET /ring/owners", key="k")
    api("GET /ring/verify", key="k")
    api("POST /backup", body={"buckets": ["b"]})
    api("POST /restores", body={"buckets": ["b"]})
    first = api("POST /snapshots", body={"track": "1m"}).id
    second = api("POST /snapshots", body={"track": "1m", "since": first}).id
    api("GET /snapshots/{id}/changes", second, bucket="b")
    api("PUT /snapshots/{id}", first, body={"ttl": "1m"})
    api("DELETE /snapshots/{id}", first)
    api("POST /tokens", body={"name": "app", "role": "read"})
    api("PUT /tokens/{name}", "app", body={"role": "write"})
    assert api("POST /tokens/{name}/rotate", "app").role == "write"
    api("DELETE /tokens/{name}", "app")
    api("POST /upgrade/finalize", body={})
    api("POST /rates", body={"set": {"hints.rate": "1MiB"}, "reset": ["transfer_rate"]})
    for path in "compact", "repair", "auth/rotate-secret", "auth/revoke-old-secrets", "auth/disable", "auth/enable":
        api(f"POST /{path}")
    api("POST /ring/abort", body={}, refusal=409)
    api("POST /repair/accept-loss", refusal=409)
    api("DELETE /buckets/{bucket}", "b")
    changes = {"changes": [{"change": "replicas", "bucket": "default", "replicas": {"default": 1}}]}
    api("POST /ring/plan", body=changes)
    api("POST /ring/commit", body=changes)
    until(lambda: not api("GET /ring").changing)


def test_every_route(site, monkeypatch):  # noqa: F811
    site.scheme = "http"
    site.serve("--bootstrap --admin-token-file token")
    site.run("torc pki issue node-2 --ip 127.0.0.1")
    second = site.start(f"exec {SERVE.replace('081', '082')} --name node-2 --data 2 --join 127.0.0.1:7081 2> 2.log")
    monkeypatch.syspath_prepend(site.home)
    data, admin = Api(site.home, "data_api", 8081), Api(site.home, "admin_api", 9081)
    until(lambda: len((ring := admin("GET /ring")).members) == 2 and not ring.changing)
    until(lambda: site.http("GET", "8082/health/ready").ok)
    admin("PUT /buckets/{bucket}", "b", body={"conflict": "linearizable", "changes": "1MiB"})
    for api, call_own_routes in (data, call_data_routes), (admin, call_admin_routes):
        call_shared_routes(api)
        call_own_routes(api)
        for route in sorted(api.uncalled):
            if route.startswith("GET"):
                api(route)
    second.kill()
    until(lambda: not all(member.alive for member in admin("GET /ring").members))
    plan = admin("POST /ring/recover/plan", body={"keep": ["node-1"]})
    admin("POST /ring/recover", body={"keep": ["node-1"], "config_version": plan.config_version})
    assert data.uncalled | admin.uncalled == set()

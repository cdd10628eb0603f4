"""The promises of docs/guides/security.md and CLOUD/security.md that the scenarios in security.py do not reach."""

import http.client
import http.server
import json
import re
import secrets
import socket
import ssl
import threading
from urllib.parse import quote

import pytest
import requests
import security
from security import SECRET, TLS, ported, until

site = security.site
JSON = {"Content-Type": "application/json"}


def secure(site, flags=""):
    site.env |= {"TORC_TOKEN": SECRET, "TORC_CA": "pki/ca.pem", "TORC_NODE_URL": ported("127.0.0.1:8081")}
    return site.serve(f"--bootstrap --data data --admin-token-file token {TLS} {flags}")


def files_with(site, needle):
    return [path.name for path in (site.home / "data").rglob("*") if path.is_file() and needle in path.read_bytes()]


class TestPromises:
    def test_each_route_needs_its_role(self, site):
        secure(site)
        tokens = {role: site.run(f"torc token create {role} --role {role}") for role in ["read", "write", "metrics"]}
        allowed = {role: set() for role in [None, *tokens]}
        with requests.Session() as session:
            for port in ["8081", "9081"]:
                for path, methods in site.http("GET", f"{port}/openapi.json").json()["paths"].items():
                    target = port + re.sub(r"\{\w+\}", "x", path.replace("{bucket}", "default"))
                    target += "?key=x" if path == "/kv" else ""
                    for method in methods:
                        for role, routes in allowed.items():
                            status = site.http(method.upper(), target, tokens.get(role), session).status_code
                            if status != (403 if role else 401):
                                routes.add((method, path))
        public = {path for _, path in allowed[None]}
        assert {path for path in public if not path.startswith(("/docs", "/assets/"))} == {
            "/",
            "/health/live",
            "/health/ready",
            "/openapi.json",
        }
        any_token = allowed["read"] & allowed["metrics"]
        assert {path for _, path in any_token} - public == {"/ring", "/health", "/auth", "/limits"}
        assert {method for method, _ in allowed["metrics"]} == {"get"}
        assert not any(path.startswith(("/kv", "/tokens")) for _, path in allowed["metrics"])
        assert {("get", "/metrics"), ("get", "/status"), ("get", "/buckets")} < allowed["metrics"]
        assert {("get", "/metrics/history"), ("get", "/top")} < allowed["metrics"] - allowed["write"]
        posts = {("post", "/kv/{bucket}/" + name) for name in ["_batch", "_fetch", "_get", "_txn", "_changes"]}
        temporary = {("post", "/temporary-snapshots")} | {(it, "/temporary-snapshots/{id}") for it in ["put", "delete"]}
        assert {route for route in allowed["read"] if route[0] != "get"} == posts | temporary
        assert all(path.startswith(("/kv", "/writes")) for _, path in allowed["write"] - any_token - temporary)
        assert "admin token" in site.run("torc token revoke admin --yes", 1)

    def test_scopes_and_revocation_during_an_upload(self, site):
        secure(site)
        token = site.run("torc token create app --role write --bucket default --prefix app/")
        for method in ["GET", "DELETE"]:
            for query, status in [("", 403), ("?prefix=ap", 403), ("?prefix=app/x", 200)]:
                assert site.http(method, f"8081/kv/default{query}", token).status_code == status
        lines = "".join(f'{{"op":"put","key":"{key}","value":"v"}}\n' for key in ["app/k", "k"])
        batch = site.http(
            "POST", "8081/kv/default/_batch", token, headers={"Content-Type": "application/x-ndjson"}, data=lines
        )
        assert [json.loads(line)["status"] for line in batch.text.splitlines()] == [204, 403]

        context = ssl.create_default_context(cafile=site.home / "pki/ca.pem")
        upload = http.client.HTTPSConnection(ported("127.0.0.1:8081"), context=context, timeout=60)
        upload.request("PUT", "/kv/default/app/late", b"a", {"Authorization": f"Bearer {token}", "Content-Length": "2"})
        site.run("torc token revoke app --yes")
        upload.send(b"b")
        assert upload.getresponse().status == 401
        assert site.status("8081/kv/default/app/late", SECRET) == 404

    def test_a_refused_upload_gets_its_status_over_both_http_versions(self, site):
        secure(site)
        site.run("head -c 20000000 /dev/zero > large")
        curl = "curl -s -o /dev/null -w '%{http_code}' --cacert pki/ca.pem -H Expect: -T large"
        curl += " https://127.0.0.1:8081/kv/default/k"
        for version in ["--http1.1", "--http2"]:
            for token, status in [("wrong", "401"), (SECRET, "413")]:
                assert site.run(f"{curl} {version} --oauth2-bearer {token}") == status

    @pytest.mark.filterwarnings("ignore::DeprecationWarning")
    def test_tls_versions_and_key_files(self, site):
        secure(site)

        def handshake(version):
            context = ssl.create_default_context(cafile=site.home / "pki/ca.pem")
            context.set_ciphers("ALL:@SECLEVEL=0")
            context.minimum_version = context.maximum_version = version
            with socket.create_connection(("127.0.0.1", int(ported("9081")))) as plain:
                return context.wrap_socket(plain, server_hostname="127.0.0.1").getpeercert()

        with pytest.raises(ssl.SSLError):
            handshake(ssl.TLSVersion.TLSv1_1)
        assert handshake(ssl.TLSVersion.TLSv1_2) == (certificate := handshake(ssl.TLSVersion.TLSv1_3))
        (ca,) = ssl.create_default_context(cafile=site.home / "pki/ca.pem").get_ca_certs()
        for it, years in [(certificate, 2), (ca, 10)]:
            seconds = ssl.cert_time_to_seconds(it["notAfter"]) - ssl.cert_time_to_seconds(it["notBefore"])
            assert round(seconds / 86_400 / 365, 1) == years
        assert site.run("stat -c %a pki/ca.key pki/node-1.key data").split() == ["600", "600", "700"]
        key = site.read("pki/node-1.key")
        site.run("torc pki issue node-1")
        assert site.read("pki/node-1.key") == key

    def test_a_context_keeps_its_token_from_other_addresses(self, site):
        seen = []

        class Recorder(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                seen.append(self.headers["Authorization"])
                self.send_error(403)

        with http.server.HTTPServer(("127.0.0.1", int(ported("5081"))), Recorder) as server:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            site.run("torc context add own --node 127.0.0.1:5081 --token-file token")
            site.run("torc context add other --node 127.0.0.1:5082 --token-file token")
            for name in ["own", "other"]:
                site.run(f"TORC_CONTEXT={name} torc get k --node 127.0.0.1:5081", 1)
            server.shutdown()
        assert seen == [f"Bearer {SECRET}", None]

    def test_web_pages_and_rate_limits(self, site):
        site.env["TORC_LOG"] = "error"
        secure(site, "--set 'cors.origins=*' --set limits.token_rate=5")
        page = {"Origin": "https://app.example"}
        stored = site.http("PUT", "8081/kv/default/p", SECRET, headers=page | {"Content-Type": "text/html"}, data="<p>")
        assert (stored.status_code, stored.headers["Access-Control-Allow-Origin"]) == (204, page["Origin"])
        assert "sandbox" in site.http("GET", "8081/kv/default/p", SECRET).headers["Content-Security-Policy"]
        assert site.http("POST", "9081/repair", SECRET, headers=page).json()["type"].endswith(":origin")

        other = site.run("torc token create other --role read")
        with requests.Session() as session:

            def get(token):
                return site.http("GET", "8081/kv/default/p", token, session)

            def is_limited():
                return any(get(SECRET).headers.get("Retry-After") == "1" for _ in range(50))

            def is_suppressed():
                return all(get(None).status_code == 401 for _ in range(50)) and any(
                    line["suppressed"] for line in site.audit()
                )

            until(is_limited)
            assert get(other).ok
            until(is_suppressed)
        assert {(line["outcome"], line["status"]) for line in site.audit() if line["token"] == "admin"} == {
            ("denied", 403),
            ("ok", 201),
            ("denied", 429),
        }

    def test_a_misplaced_secret_is_neither_logged_nor_repeated(self, site):
        site.env["TORC_LOG"] = "torc_node=debug"
        secure(site)
        supplied = {"hex": secrets.token_hex(32), "base64": f"Zm9v/{secrets.token_hex(12)}+Q=", "long": "k9" * 60}
        for name, secret in supplied.items():
            site.run(f"echo {secret} > secret; torc token create {name} --role read --secret-file secret")
        generated = site.run("torc token create a-token-with-a-long-name --role read")
        unknown = secrets.token_hex(20)
        shown = site.run(f"echo {unknown} > secret; torc token create {unknown} --role read --secret-file secret", 1)
        shown += site.run(f"torc token revoke {unknown} --yes", 1)
        with requests.Session() as session:
            for secret in [*supplied.values(), generated]:
                shown += site.run(f"torc token revoke {secret} --yes", 1)
                shown += site.run(f"torc token create {secret} --role read", 1)
                for spelling in {secret, quote(secret, safe="")}:
                    for request in [
                        "DELETE 8081/tokens/@",
                        "GET 9081/tokens/@",
                        "GET 9081/@",
                        "DELETE 9081/buckets/@",
                        "PUT 8081/kv/@",
                        "GET 8081/kv/default/@",
                        "GET 8081/kv/default/k?r=@",
                        "GET 8081/ring?@",
                        "POST 9081/compact?bucket=@",
                    ]:
                        for token in [SECRET, None]:
                            shown += site.http(*request.replace("@", spelling).split(), token, session).text
                for path, body in [
                    ("tokens", {"name": "n", "role": secret}),
                    ("tokens", {secret: 1}),
                    ("ring/commit", {"changes": [{"change": "leave", "node": secret}]}),
                ]:
                    shown += site.http("POST", f"9081/{path}", SECRET, session, JSON, json.dumps(body)).text
        site.run("torc token revoke a-token-with-a-long-name --yes")
        until(lambda: site.audit()[-1]["action"] == "DELETE /tokens/a-token-with-a-long-name")
        shown += site.run("cat node-1.log; torc token list")
        for secret in [*supplied.values(), generated, unknown, SECRET]:
            assert [line for line in shown.splitlines() if secret[5:21] in line] == []

    def test_compaction_erases_values_from_every_file(self, site):
        secure(site)
        modes = ["lww", "siblings", "linearizable"]
        for name, mode in [*zip(modes, modes, strict=True), ("dropped", "lww")]:
            site.run(f"torc bucket create {name} --conflict {mode}")
        values = {}
        for bucket in [*modes, "dropped", "default"]:
            for size in [100, 40_000]:
                values[bucket, size] = secrets.token_bytes(size)
                assert site.http("PUT", f"8081/kv/{bucket}/{size}", SECRET, data=values[bucket, size]).ok
        site.run("torc compact")
        assert all(files_with(site, value[50:70]) for value in values.values())
        site.run("torc bucket delete dropped --yes")
        until(lambda: site.status("8081/kv/dropped/100", SECRET) == 404)
        for (bucket, size), value in values.items():
            if bucket == "default":
                assert site.http("PUT", f"8081/kv/default/{size}", SECRET, data="overwritten").ok
            elif bucket != "dropped":
                # Once more, so that it is in a WAL too.
                site.http("PUT", f"8081/kv/{bucket}/{size}", SECRET, data=value)
                site.run(f"torc delete {size} --bucket {bucket}")
        site.run("torc compact")
        assert {key: found for key, value in values.items() if (found := files_with(site, value[50:70]))} == {}

#!/usr/bin/env python3
"""Tests the arithmetic of scale.py, and its watch row against a fake node."""

import os
import tempfile
import threading
import time
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import counters
import rows
import tables
from clusters import HOST, BenchError


class Counters(unittest.TestCase):
    def test_thread_cpu_is_grouped_by_name_and_includes_new_and_exited_threads(self):
        before = counters.Counters(0, 6, threads={1: ("worker", 1), 2: ("worker", 2), 3: ("short", 3)})
        after = counters.Counters(1, 16, threads={1: ("worker", 2), 2: ("worker", 5), 4: ("commit", 2)})
        self.assertEqual(
            rows.thread_costs(after.since(before), 10),
            {
                "worker": {"all": 40, "busiest": 30},
                "commit": {"all": 20, "busiest": 20},
                "(exited)": {"all": 40, "busiest": None},
            },
        )

    def test_amplification_is_per_replica(self):
        used = counters.Counters(1, disk_write_bytes=6000)
        self.assertEqual(rows.amplification(used, 1000), {"amplification": 2, "amplification_device": None})

    def test_reads_of_a_process_are_counted_and_only_data_files_are_touched(self):
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            for file in ("1.sst", "2.blob", "3.log"):
                (directory / file).write_bytes(bytes(3 << 19))
            before = counters.read_counters([os.getpid()], directory)
            counters.preload(counters.data_files(directory))
            used = counters.read_counters([os.getpid()], directory).since(before)
        self.assertAlmostEqual(used.logical_read_bytes, 3 << 20, delta=1 << 16)
        self.assertGreater(used.cpu_seconds, 0)


class Aims(unittest.TestCase):
    def test_only_measured_aims_are_judged(self):
        results = {
            "get": {"torc": {"cpu_us": 40}},
            "get-large": {"torc": {"cpu_us": 80}},
            "cas": {"torc": {"per_second": 200, "errors": 1}, "etcd": {"per_second": 100}},
            "put": {"torc": {"cpu_us": 100}},
            "put-unordered": {"torc": {"skipped": "no index"}},
        }
        verdicts = [(aim["value"], aim["met"], len(aim["caveats"])) for aim in tables.judge(results)]
        self.assertEqual(verdicts, [(2, False, 0), (2, True, 1)])


class FakeNode(BaseHTTPRequestHandler):
    """Serves the last written value as the page, and answers watchers after a delay."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_PUT(self):
        with self.server.changed:
            self.server.value = self.rfile.read(int(self.headers["Content-Length"])).decode()
            self.server.changed.notify_all()
        self.respond(204, "")

    def do_GET(self):
        known = self.headers["If-None-Match"]
        if known and not self.server.wakes_watchers:
            return self.respond(304, "")
        if known:
            with self.server.changed:
                self.server.changed.wait_for(lambda: self.server.value != known, 5)
            time.sleep(0.2)
        self.respond(200, self.server.value)

    def respond(self, status, body):
        self.send_response(status)
        self.send_header("ETag", self.server.value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


class Watch(unittest.TestCase):
    def watch(self, wakes_watchers):
        with ThreadingHTTPServer((HOST, 0), FakeNode) as server:
            server.changed, server.wakes_watchers = threading.Condition(), wakes_watchers
            threading.Thread(target=server.serve_forever).start()
            cluster = SimpleNamespace(
                has_range_scans=True,
                nodes=[SimpleNamespace(port=server.server_port)] * 3,
                pids=lambda: [os.getpid()],
                counters=lambda: None,
            )
            try:
                return rows.watch(rows.Bench(cluster, "", rows.Scale(fixed_seconds=1), 0))
            finally:
                server.shutdown()

    def test_the_delay_is_measured_from_the_acknowledgement(self):
        result = self.watch(wakes_watchers=True)
        self.assertEqual(result["errors"], 0)
        self.assertGreater(result["p50_ms"], 100)

    def test_a_response_without_the_change_is_no_sample(self):
        with self.assertRaisesRegex(BenchError, "missed all"):
            self.watch(wakes_watchers=False)


if __name__ == "__main__":
    unittest.main()

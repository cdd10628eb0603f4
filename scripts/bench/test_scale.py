#!/usr/bin/env python3
"""Tests the arithmetic and the schedule of scale.py, and its watch row against a fake node."""

import argparse
import contextlib
import io
import os
import tempfile
import threading
import time
import unittest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from xml.etree import ElementTree

import batches
import chart
import counters
import rows
import scale
import stalls
import tables
from clusters import HOST, BenchError, Server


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

    def test_switches_ignore_exited_threads(self):
        before, after = counters.Counters(0, switches={1: 5, 2: 90}), counters.Counters(1, switches={1: 7, 3: 1})
        self.assertEqual(sum(after.since(before).switches.values()), 3)

    def test_stalls_of_a_quota_end_in_step_across_periods(self):
        self.assertEqual(stalls.in_step([7.0998, 7.2001, 7.5, 7.53]), 3)
        self.assertEqual(stalls.in_step([7.01, 7.13, 7.27]), 1)
        self.assertEqual(stalls.in_step([]), 0)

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
            "get-small": {"torc": {"cpu_us": 40}},
            "get-large": {"torc": {"cpu_us": 120}},
            "cas": {"torc": {"per_second": 400, "errors": 1}, "etcd": {"per_second": 100}},
            "put": {"torc": {"cpu_us": 100}},
            "put-unordered": {"torc": {"skipped": "no index"}},
        }
        verdicts = [(aim["value"], aim["met"], len(aim["caveats"])) for aim in tables.judge(results)]
        self.assertEqual(verdicts, [(3, False, 0), (4, True, 1)])


class Report(unittest.TestCase):
    def test_ratios_are_taken_within_turns(self):
        torc, etcd = (tables.combine([{"per_second": rate} for rate in rates]) for rates in [(10, 20, 90), (5, 2, 30)])
        self.assertEqual((torc["per_second"], tables.ratio(torc, etcd, "per_second")), (20, 3))
        self.assertEqual(tables.ratio(torc, etcd | {"turns": []}, "per_second"), 4)

    def test_a_median_hides_no_error_or_peak(self):
        quiet = {"errors": 0, "peak_rss_mib": 1}
        result = tables.combine([quiet, {"errors": 2, "peak_rss_mib": 9, "reasons": {"timeout": 2}}, quiet])
        self.assertEqual((result["errors"], result["peak_rss_mib"], result["reasons"]), (2, 9, {"timeout": 2}))

    def test_tail_latencies_show_their_range_and_failures(self):
        def result(tails, errors, baseline):
            turns = [{"p50_ms": 1, "p99_ms": 2, "p999_ms": tail, "errors": errors, "succeeded": 9} for tail in tails]
            return {"torc": tables.combine(turns) | {"baseline": baseline}}

        results = {"well": result([4.0, 8.0, 5.0], 0, None), "ill": result([8.0, 8.0, 20.0], 1, "well")}
        line = "| ill | torc | 1 | 2 | 8.00 (8.00 to 20.0) | 2.00 (1.00 to 4.00) | 3 of 30 |"
        self.assertIn(line, tables.tail_latencies(results))

    def test_numbers_have_two_or_three_digits(self):
        numbers = [tables.number(value) for value in (37012.0, 999.7, 35.14, 2.0, 0.414, 0.0, 1234)]
        self.assertEqual(numbers, ["37,000", "1,000", "35.1", "2.00", "0.41", "0", "1,234"])

    def test_the_chart_has_the_rows_that_both_ran(self):
        results = {"get": {"torc": {"per_second": 10}, "etcd": {"per_second": 5}}, "put": {"torc": {"per_second": 1}}}
        bars = ElementTree.fromstring(chart.svg(results)).findall("{*}rect")
        self.assertEqual([int(bar.get("width")) for bar in bars], [chart.BAR_WIDTH_MAX, chart.BAR_WIDTH_MAX / 2])


class Schedule(unittest.TestCase):
    def calls(self, selection, failing=None):
        """Runs two turns on torc and a variant. A capital letter marks a measurement with a warm-up."""
        calls = []

        def row(name, **options):
            def measure(bench):
                calls.append(f"{bench.subject}:{name.upper() if bench.first_turn else name}")
                if (bench.subject, name) == failing:
                    raise KeyError(name)
                return {}

            return rows.Row(name, "", measure, **options)

        compared = [row("a"), row("b", baseline="a"), row("d", baseline="a")]
        stage = rows.Stage("", [row("l", loads=True), *compared, row("m", loads=True), row("c")])
        with mock.patch("sys.argv", ["", "torc", "--turns=2", "--variant=new"]), mock.patch("scale.output_of"):
            run = scale.Run(scale.parse_arguments())
        run.arguments.selection, run.prepare = selection, lambda _, subject, __: mock.MagicMock(subject=subject[0])
        with contextlib.redirect_stderr(io.StringIO()):
            run.stage(stage)
        return " ".join(calls)

    def test_subjects_and_baselines_alternate(self):
        self.assertEqual(self.calls({"b"}), "t:L n:L t:A t:B n:A n:B n:b n:a t:b t:a")

    def test_rows_with_one_baseline_share_its_turns(self):
        self.assertEqual(self.calls({"b", "d"}), "t:L n:L t:A t:B t:D n:A n:B n:D n:d n:b n:a t:d t:b t:a")

    def test_a_failed_row_keeps_the_cluster(self):
        self.assertEqual(self.calls({"a", "c"}, ("t", "a")), "t:L n:L t:A n:A n:a t:M n:M t:C n:C n:c t:c")

    def test_a_failed_load_ends_only_its_subject(self):
        self.assertEqual(self.calls({"a"}, ("t", "l")), "t:L n:L n:A n:a")

    def test_variants(self):
        parsed = scale.variant("new:bin=/torc,set=memory=1GiB,env=MALLOC_CONF=a:1,b:2")
        self.assertEqual(parsed, ("new", Server("/torc", {"memory": "1GiB"}, {"MALLOC_CONF": "a:1,b:2"})))
        for text in ("etcd", "new:memory=1GiB", "new:set=memory"):
            self.assertRaises(argparse.ArgumentTypeError, scale.variant, text)

    def test_batches_use_the_keys_of_the_generator(self):
        self.assertEqual(batches.keys(range(9, 11)), [b"user6284781860667377211/9", b"user8517097267634966620/0"])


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

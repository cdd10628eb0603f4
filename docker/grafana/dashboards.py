#!/usr/bin/env python3
"""Writes the dashboards (dashboards/*.json) from the tables below; `--check` says whether they are current.

A panel is (title, unit, [(query, legend), ...]) with an optional description. `$node` is the dashboard's
choice of nodes, `$__rate_interval` is Grafana's. Every query is run against a live cluster by a test
(e2e, `metrics`), so one that finds nothing does not stay.
"""

import json
import sys
from pathlib import Path

RATE = "$__rate_interval"
# All of them is `.+`, and every process has `process_*`: workers and Prometheus too.
NODE = 'job="torc", instance=~"$node"'
BUCKET = '{bucket=~"$bucket"}'
# The query for the values of each variable.
CHOICES = {"node": "label_values(torc_nodes, instance)", "bucket": "label_values(torc_bucket_keys, bucket)"}


def rate(metric, by, select=""):
    return f"sum by ({by}) (rate({metric}{select}[{RATE}]))"


def quantile(q, metric, by="", select=""):
    by = f"{by}, le" if by else "le"
    return f"histogram_quantile({q}, sum by ({by}) (rate({metric}_bucket{select}[{RATE}])))"


CLUSTER = [
    ("Members", "short", [("max(torc_nodes)", "members"), ("job:torc_nodes_dead:max", "down"), ("job:torc_quorum_lost:max", "1 if some keys have no quorum")]),
    ("Alerts", "short", [('sum by (alertname) (ALERTS{alertstate="firing"})', "{{alertname}}")]),
    ("Requests by status", "reqps", [(rate("torc_http_requests_total", "status"), "{{status}}")]),
    ("Requests by route", "reqps", [(rate("torc_http_requests_total", "route, method"), "{{method}} {{route}}")]),
    ("Operations by outcome", "ops", [("job:torc_coordinator_ops:rate1m", "{{op}} {{outcome}}")]),
    ("Quorum failure ratio", "percentunit", [("job:torc_quorum_failures:ratio_rate5m", "{{job}}")]),
    ("p99 latency by operation", "s", [("job_op:torc_latency_seconds:p99_rate5m", "{{op}}")]),
    ("Pending hints by target", "short", [("job_target:torc_hints_waiting:sum", "{{target}}")]),
    ("Ring share", "percentunit", [("torc_ring_share", "{{instance}}")]),
    ("Config version", "short", [("torc_config_version", "{{instance}}")]),
    ("Partitions", "short", [("torc_partitions", "{{instance}} {{state}}")]),
    ("Free disk space", "bytes", [("torc_disk_free_bytes", "{{instance}}")]),
    ("Nodes by version", "short", [("count by (version, commit) (torc_build_info)", "{{version}} ({{commit}})")]),
    ("Cluster version", "short", [("max(torc_cluster_version)", "finalized")]),
]

BUCKETS = [
    ("Requests, top 20", "reqps", [(f'topk(20, {rate("torc_bucket_requests_total", "bucket", BUCKET)})', "{{bucket}}")], "HTTP requests and Redis commands."),
    ("Errors, top 20", "reqps", [(f'topk(20, {rate("torc_bucket_errors_total", "bucket, kind", BUCKET)})', "{{bucket}} {{kind}}")], "Server errors are 5xx and 429. Client errors are the other 4xx, except 404 and 412."),
    ("Estimated keys, top 20", "short", [(f"topk(20, avg by (bucket) (torc_bucket_keys{BUCKET}))", "{{bucket}}")]),
    ("Quota used, top 20", "percentunit", [(f"topk(20, max by (bucket) (torc_bucket_used_bytes{BUCKET} / torc_bucket_quota_bytes))", "{{bucket}}")]),
]

NODES = [
    ("Ready", "bool_yes_no", [(f"torc_ready{{{NODE}}}", "{{instance}}")]),
    ("CPU", "percentunit", [(f"instance:process_cpu_seconds:rate1m{{{NODE}}}", "{{instance}}")], "100% is one core."),
    ("Memory", "bytes", [(f"process_resident_memory_bytes{{{NODE}}}", "{{instance}}")]),
    ("Open files", "short", [(f"process_open_fds{{{NODE}}}", "{{instance}}"), (f"process_max_fds{{{NODE}}}", "{{instance}} limit")]),
    ("Connections", "short", [(f"torc_http_connections{{{NODE}}}", "{{instance}} {{listener}}")]),
    ("Load shedding by reason", "reqps", [(rate("torc_shed_total", "instance, reason", f"{{{NODE}}}"), "{{instance}} {{reason}}")]),
    ("Replica operations", "ops", [(rate("torc_replica_ops_total", "op, outcome", f"{{{NODE}}}"), "{{op}} {{outcome}}")]),
    ("Batches per group commit, p50", "short", [(quantile(0.5, "torc_commit_batch_size", "instance", f"{{{NODE}}}"), "{{instance}}")]),
    ("Group commits", "ops", [(rate("torc_replica_commit_seconds_count", "instance", f"{{{NODE}}}"), "{{instance}}")]),
    ("Hit ratio of the record and block caches", "percentunit", [(f"instance:torc_record_cache_hits:ratio_rate5m{{{NODE}}}", "{{instance}} records"), (f"instance:torc_block_cache_hits:ratio_rate5m{{{NODE}}}", "{{instance}} blocks")]),
    ("Memtables", "bytes", [(f"torc_rocksdb_memtable_bytes{{{NODE}}}", "{{instance}}")]),
    ("Compaction debt", "bytes", [(f"torc_rocksdb_compaction_debt_bytes{{{NODE}}}", "{{instance}}")]),
    ("Write stalls", "percentunit", [(f"rate(torc_rocksdb_stall_seconds_total{{{NODE}}}[{RATE}])", "{{instance}}"), (f"torc_rocksdb_stalled{{{NODE}}}", "{{instance}} now")]),
    ("Data on disk", "bytes", [(f"torc_rocksdb_disk_bytes{{{NODE}}}", "{{instance}}"), (f"torc_rocksdb_block_cache_bytes{{{NODE}}}", "{{instance}} block cache"), (f"torc_record_cache_bytes{{{NODE}}}", "{{instance}} record cache")]),
    ("Estimated records", "short", [(f"torc_rocksdb_records{{{NODE}}}", "{{instance}}")]),
    ("Store and clock health", "short", [(f"torc_rocksdb_corrupt{{{NODE}}}", "{{instance}} corrupt"), (f"torc_disk_full{{{NODE}}}", "{{instance}} disk full"), (f"torc_clock_trusted{{{NODE}}}", "{{instance}} clock trusted")]),
]

LATENCY = [
    ("p50 latency by operation", "s", [("job_op:torc_coordinator_seconds:p50_rate5m", "{{op}}")]),
    ("p99 latency by operation", "s", [("job_op:torc_latency_seconds:p99_rate5m", "{{op}}")]),
    ("Get p99 latency by node", "s", [(quantile(0.99, "torc_coordinator_seconds", "instance", '{op="get"}'), "{{instance}}")]),
    ("Put p99 latency by node", "s", [(quantile(0.99, "torc_coordinator_seconds", "instance", '{op="put"}'), "{{instance}}")]),
    ("Delete, list, scan and transaction p99 latency", "s", [(quantile(0.99, "torc_coordinator_seconds", "op", '{op=~"delete|list|scan|transact"}'), "{{op}}")]),
    ("HTTP latency, all routes", "s", [(quantile(q, "torc_http_request_seconds"), name) for q, name in ((0.5, "p50"), (0.99, "p99"), (0.999, "p99.9"))]),
    ("Group commit (write and fsync)", "s", [(quantile(0.5, "torc_replica_commit_seconds", "instance"), "{{instance}} p50"), ("job:torc_replica_commit_seconds:p99_rate5m", "p99")]),
    ("Peer response time, p99", "s", [(quantile(0.99, "torc_peer_reply_seconds", "peer"), "{{peer}}")], "From a coordinator's request to the peer's response, including the peer's disk time."),
    ("Network round-trip time", "s", [("torc_peer_rtt_seconds", "{{instance}} to {{peer}}")]),
    ("Hedged reads", "ops", [(rate("torc_hedged_reads_total", "instance"), "{{instance}}")], "Reads sent to an additional replica because another was slow."),
]

REPAIR = [
    ("Pending hints by target", "short", [("job_target:torc_hints_waiting:sum", "{{target}}")]),
    ("Pending hint bytes", "bytes", [("sum by (target) (torc_hint_bytes)", "{{target}}")]),
    ("Hints stored, delivered, dropped", "ops", [(rate("torc_hints_stored_total", "job"), "stored"), (rate("torc_hints_delivered_total", "job"), "delivered"), (rate("torc_hints_dropped_total", "reason"), "dropped: {{reason}}")]),
    ("Read repairs", "ops", [(rate("torc_read_repairs_total", "mode"), "{{mode}}")]),
    ("Drift between clocks", "s", [("torc_clock_drift_seconds", "{{instance}} to {{peer}}")]),
    ("Peer traffic", "Bps", [(rate("torc_peer_bytes_total", "instance, direction"), "{{instance}} {{direction}}")]),
    ("Peers refused", "ops", [(rate("torc_peer_refused_total", "reason"), "{{reason}}")]),
    ("Version collisions", "short", [("sum(torc_version_collisions_total)", "must stay 0")]),
    ("Anti-entropy: time since verification", "s", [("torc_antientropy_age_seconds", "{{instance}}"), ("job:torc_antientropy_age_seconds:max", "oldest")], "Time since the least recently verified replica pair was verified."),
    ("Anti-entropy: replica pairs that may differ", "short", [("torc_antientropy_doubts", "{{instance}}"), ("torc_antientropy_pairs", "{{instance}} all")]),
    ("Tombstones and expiring values", "short", [("torc_tombstones", "{{instance}} {{state}}")], "Those counted so far. Due ones are collected as soon as their replicas and fallback replicas are alive and in sync."),
    ("Tombstone collection lag", "s", [("torc_floor_age_seconds", "{{instance}}")], "How long the oldest tombstone has been due. A member that is down blocks collection where it is a replica or a fallback replica."),
    ("Tombstones collected, floors raised", "ops", [(rate("torc_tombstones_collected_total", "instance"), "{{instance}} collected"), (rate("torc_floor_raises_total", "instance"), "{{instance}} raised")]),
    ("Anti-entropy: keys repaired", "ops", [(rate("torc_antientropy_keys_repaired_total", "instance"), "{{instance}}")]),
]

SIDE = [
    ("Cache: reads by result", "reqps", [(rate("torc_cache_requests_total", "result"), "{{result}}")]),
    ("Cache: hit ratio", "percentunit", [("job:torc_cache_hits:ratio_rate5m", "{{job}}")], "Among cacheable reads."),
    ("Cache: keys", "short", [("max(torc_cache_keys)", "keys")]),
    ("Cache: memory", "bytes", [("max(torc_cache_bytes)", "Redis")]),
    ("Cache and queue connections", "short", [("torc_cache_connected", "{{instance}} cache"), ("torc_queue_connected", "{{instance}} queue"), ("torc_worker_connected", "{{instance}} worker")]),
    ("Queue: depth and workers", "short", [("job:torc_queue_depth:max", "pending"), ('max(torc_queue_dead{job="torc"})', "dead letters"), ("max(torc_queue_workers)", "workers")]),
    ("Workers: messages processed", "ops", [(rate("torc_worker_messages_total", "result"), "{{result}}")]),
    ("Workers: messages in flight", "short", [("torc_worker_in_work", "{{instance}}")]),
    ("Workers: retries and redeliveries", "ops", [(rate("torc_worker_retries_total", "reason"), "{{reason}}"), ("sum(rate(torc_worker_redelivered_total[$__rate_interval]))", "redelivered")]),
    ("Change feed", "ops", [(rate("torc_changes_total", "result"), "{{result}}")]),
    ("Change feed: pending entries", "short", [("sum by (lane) (torc_changes_waiting)", "{{lane}}")]),
    ("Autoscaler: nodes and workers", "short", [("torc_autoscale_count", "{{kind}}s"), ("torc_autoscale_added", "{{kind}}s added")]),
    ("Autoscaler: average load", "short", [("torc_autoscale_load", "{{kind}}")]),
    ("Autoscaler: changes", "short", [("sum by (kind, change, outcome) (torc_autoscale_changes_total)", "{{kind}} {{change}} {{outcome}}")]),
]

DASHBOARDS = {
    "cluster": ("Cluster", CLUSTER),
    "node": ("Node", NODES),
    "buckets": ("Buckets", BUCKETS),
    "latency": ("Latency by operation", LATENCY),
    "repair": ("Repair", REPAIR),
    "side": ("Side services", SIDE),
}

# Two panels beside each other on Grafana's grid of 24 columns.
WIDTH, HEIGHT = 12, 8
SOURCE = {"type": "prometheus", "uid": "$datasource"}
# Grafana preselects its default data source.
SOURCE_CHOICE = {"name": "datasource", "label": "Data source", "type": "datasource", "query": "prometheus", "refresh": 1, "current": {"text": "default", "value": "default"}}


def panel(number, spec):
    title, unit, queries, *description = spec
    return {
        "id": number + 1,
        "type": "timeseries",
        "title": title,
        "description": description[0] if description else "",
        "datasource": SOURCE,
        "gridPos": {"h": HEIGHT, "w": WIDTH, "x": WIDTH * (number % 2), "y": HEIGHT * (number // 2)},
        "fieldConfig": {"defaults": {"unit": unit, "min": None if unit == "s" and "clocks" in title else 0, "custom": {"fillOpacity": 10, "showPoints": "never"}}, "overrides": []},
        "options": {"legend": {"displayMode": "list", "placement": "bottom"}, "tooltip": {"mode": "multi", "sort": "desc"}},
        "targets": [{"refId": chr(ord("A") + at), "datasource": SOURCE, "expr": expr, "legendFormat": legend} for at, (expr, legend) in enumerate(queries)],
    }


def choice(name: str) -> dict[str, object]:
    return {
        "name": name,
        "label": name.capitalize(),
        "type": "query",
        "datasource": SOURCE,
        "query": {"query": CHOICES[name], "refId": name},
        "refresh": 2,
        "includeAll": True,
        "multi": True,
        "allValue": ".+",
        "current": {"text": "All", "value": "$__all"},
    }


def dashboard(name, title, panels):
    expressions = " ".join(expr for _, _, queries, *_ in panels for expr, _ in queries)
    choices = [choice(variable) for variable in CHOICES if f"${variable}" in expressions]
    return {
        "uid": f"torc-{name}",
        "title": f"torc: {title}",
        "tags": ["torc"],
        "schemaVersion": 39,
        "version": 1,
        "editable": True,
        "refresh": "10s",
        "time": {"from": "now-30m", "to": "now"},
        "timezone": "",
        "links": [{"type": "dashboards", "tags": ["torc"], "asDropdown": False, "includeVars": True, "keepTime": True, "title": "torc"}],
        "templating": {"list": [SOURCE_CHOICE, *choices]},
        "annotations": {"list": []},
        "panels": [panel(number, spec) for number, spec in enumerate(panels)],
    }


def main():
    folder = Path(__file__).parent / "dashboards"
    stale = []
    for name, (title, panels) in DASHBOARDS.items():
        path = folder / f"{name}.json"
        text = json.dumps(dashboard(name, title, panels), indent=1, ensure_ascii=False) + "\n"
        if "--check" in sys.argv:
            if not path.exists() or path.read_text(encoding="utf-8") != text:
                stale.append(path.name)
        else:
            path.write_text(text, encoding="utf-8")
    if stale:
        sys.exit(f"not what dashboards.py writes: {', '.join(stale)}; run it")


main()

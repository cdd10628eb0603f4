#!/bin/bash
# Measures linearizable buckets beside etcd: three nodes each on loopback, fsync, 64 connections.
# Usage: scripts/bench/linearizable.sh TORC_BINARY. RECORDS and DURATION (in seconds) set the size.
set -euo pipefail

torc=${1:?give the path of a release build of torc}
records=${RECORDS:-10000}
seconds=${DURATION:-10}
dir=$(mktemp -d)
pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT

# Usage: run TITLE RECORDS ARGUMENT...
run() {
    echo "== $1"
    "$torc" bench run --connections 64 --duration "${seconds}s" --records "$2" "${@:3}" |
        grep -E '^TARGET| run |^availability|^errors'
}

# Usage: workloads NAME ARGUMENT...
workloads() {
    run "$1: compare-and-set" "$records" --workload cas "${@:2}"
    run "$1: linearizable reads" "$records" --mix get=1 "${@:2}"
    run "$1: incr, many keys" "$records" --workload incr --no-load "${@:2}"
    run "$1: incr, one key" 1 --workload incr --no-load "${@:2}"
}

# The gap in writes is the greater of MAX and the longest silence.
outage=(--mix put=1 --rate 200 --warm-up 0s --no-load)

own=(--start 3 --durability fsync --conflict linearizable)
workloads torc "${own[@]}"
run "torc: one node killed" "$records" "${outage[@]}" --kill-after 1s "${own[@]}"

peers=e0=http://127.0.0.1:23800,e1=http://127.0.0.1:23801,e2=http://127.0.0.1:23802
for i in 0 1 2; do
    client=http://127.0.0.1:2379$i peer=http://127.0.0.1:2380$i
    etcd --name "e$i" --data-dir "$dir/e$i" --initial-cluster "$peers" \
        --listen-client-urls "$client" --advertise-client-urls "$client" \
        --listen-peer-urls "$peer" --initial-advertise-peer-urls "$peer" >"$dir/e$i.log" 2>&1 &
    pids+=($!)
done

leader() {
    for _ in {1..100}; do
        for i in 0 1 2; do
            if [[ $(curl -sm 1 "http://127.0.0.1:2379$i/metrics") == *$'\netcd_server_is_leader 1'* ]]; then
                echo "${pids[i]}"
                return
            fi
        done
        sleep 0.2
    done
    echo "etcd elected no leader" >&2
    return 1
}

leader >/dev/null
etcd=(--target "etcd=127.0.0.1:23790,127.0.0.1:23791,127.0.0.1:23792")
workloads etcd "${etcd[@]}"
victim=$(leader)
(sleep 1 && kill -9 "$victim") &
# A short deadline, so that requests that went down with the leader do not lengthen the gap.
run "etcd: leader killed" "$records" "${outage[@]}" --deadline 250ms "${etcd[@]}"

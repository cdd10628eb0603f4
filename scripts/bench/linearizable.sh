#!/bin/bash
# Measures linearizable buckets beside etcd (through gRPC): three nodes each on loopback, fsync, 64 connections.
# Reports compare-and-set, linearizable reads, incr on one key and on many, and the longest gap in writes
# after kill -9 of each torc node and of etcd's leader.
# Usage: scripts/bench/linearizable.sh TORC_BINARY [OPTION...], with the options of scale.py.
# RECORDS and DURATION (in seconds) set the size.
set -euo pipefail

torc=${1:?give the path of a release build of torc}
exec "$(dirname "$0")/scale.py" "$torc" --etcd --rows linearizable \
    --keys "${RECORDS:-10000}" --seconds "${DURATION:-10}" "${@:2}"

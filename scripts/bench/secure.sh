#!/bin/sh
# scripts/bench/secure.sh BINARY [DURATION [RECORDS]]   throughput with tokens and TLS as a ratio of plain throughput
set -eu
torc=$(realpath "$1")
duration=${2:-10s}
records=${3:-10000}
work=$(mktemp -d)
pids=
# shellcheck disable=SC2086 # a list of process ids
trap 'kill $pids || :; wait; rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
cd "$work"

"$torc" pki init >/dev/null
head -c 32 /dev/urandom | base64 >token
export TORC_TOKEN_FILE=token TORC_CA=pki/ca.pem

# start SCHEME PORT_PREFIX
start() {
  scheme=$1 port=$2
  for n in 1 2 3; do
    name=$scheme-$n
    "$torc" pki issue "$name" --ip 127.0.0.1 >/dev/null
    if [ $n = 1 ]; then set -- --bootstrap; else set -- --join "127.0.0.1:${port}71"; fi
    [ "$scheme" = http ] || set -- "$@" --admin-token-file token --tls-cert "pki/$name.pem" --tls-key "pki/$name.key"
    "$torc" serve --name "$name" --data "$name" --pki pki --durability os --http "127.0.0.1:${port}8$n" \
      --admin "127.0.0.1:${port}9$n" --peer "127.0.0.1:${port}7$n" "$@" 2>"$name.log" &
    pids="$pids $!"
  done
  "$torc" status --until healthy --admin "$scheme://127.0.0.1:${port}91" >/dev/null
}

# measure URL_PREFIX
measure() {
  "$torc" bench run --node "${1}1,${1}2,${1}3" --records "$records" --warm-up 1s --duration "$duration" --output json
}

start http 191
start https 192
for _ in 1 2 3; do
  (TORC_TOKEN_FILE= && measure http://127.0.0.1:1918)
  measure https://127.0.0.1:1928
done >results
python3 - <<'PYTHON'
import json
from statistics import median

runs = [json.loads(line) for line in open("results")]
assert not any(run["errors"] for run in runs), "requests failed"
plain, secure = (median(run["throughput"] for run in runs[at::2]) for at in (0, 1))
print(f"plain {plain:.0f}/s, secure {secure:.0f}/s, ratio {secure / plain:.2f}")
PYTHON

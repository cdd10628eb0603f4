#!/bin/bash
# Writes the data directories that released_data.rs opens. The committed archive is never regenerated.
# Usage: generate.sh RELEASED_BINARY ARCHIVE
set -euo pipefail
torc=$(realpath "$1") archive=$(realpath "$2") work=$(mktemp -d)
cc -shared -fPIC -o "$work/machine.so" "$(dirname "$0")/machine.c"
cd "$work"
trap 'jobs -p | xargs -r kill -9; rm -r "$work"' EXIT
shift_seconds=$((1750000000 - $(date +%s)))
declare -a pid

start() {
  local host=127.25.0.$1
  CLOCK_SHIFT=$shift_seconds LD_PRELOAD=./machine.so TORC_PARTITION_BITS=4 TORC_FLOOR_INTERVAL=0s \
    "$torc" serve --name "node-$1" --data "node-$1" --pki pki --durability fsync \
    --peer "$host:7125" --http "$host:8125" --admin "$host:9125" "${@:2}" 2>>log &
  pid[$1]=$!
  curl -fso /dev/null --retry 30 --retry-delay 1 --retry-all-errors "$host:8125/health/ready"
}
stop() { kill "-$2" "${pid[$1]}"; wait "${pid[$1]}" || [ "$2" = KILL ]; }
kv() { curl -fsS --retry 5 -X "$1" "127.25.0.1:8125/kv/$2" "${@:3}"; }

"$torc" pki init --out pki
start 1 --bootstrap
start 2 --join 127.25.0.1:7125
"$torc" ring follow --admin 127.25.0.1:9125
curl -fsS -X PUT -H 'Content-Type: application/json' -d '{"n":2,"ttl":"48h"}' 127.25.0.1:9125/buckets/sessions
for i in {0..19}; do kv PUT "default/key-$i" -d "value-$i"; done
kv PUT default/typed -H 'Content-Type: application/json' -d '{}'
kv PUT 'default/expired?ttl=1s' -d expired
kv PUT 'default/expiring?ttl=24h' -d expiring
kv PUT default/deleted -d deleted
kv PUT sessions/key-0 -d session

# A restart moves the records so far into SST files. The rest stay in the WAL.
stop 1 TERM
start 1
kv DELETE default/deleted
stop 2 TERM
for i in {0..2}; do kv PUT "default/hinted-$i?w=one" -d "hinted-$i"; done
sleep 5
stop 1 KILL

# RocksDB's info log and option dumps describe the machine, and are never read.
tar --create --gzip --sparse --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1750000000 \
  --exclude='LOG*' --exclude='OPTIONS-*' --file "$archive" node-1 node-2

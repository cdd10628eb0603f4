#!/bin/bash
# Writes the data directories and backups that released_data/v0_2.rs opens. The committed archive is never regenerated.
# Usage: generate-0.2.sh RELEASED_BINARY ARCHIVE
set -euo pipefail
binary=$(realpath "$1") archive=$(realpath "$2") work=$(mktemp -d)
cc -shared -fPIC -o "$work/machine.so" "$(dirname "$0")/machine.c"
cd "$work"
trap 'jobs -p | xargs -r kill -9; rm -r "$work"' EXIT
shifted=(env "HOME=$work" "CLOCK_SHIFT=$((1750000000 - $(date +%s)))" LD_PRELOAD=./machine.so)
declare -a pid
for name in admin reader revoked; do echo "$name-secret-of-the-released-fixture-0.2" >"$name.token"; done

torc() { "${shifted[@]}" TORC_ADMIN_URL=127.26.0.1:9125 TORC_NODE_URL=127.26.0.1:8125 TORC_TOKEN_FILE=admin.token "$binary" "$@"; }
start() {
  local host=127.26.0.$1
  "${shifted[@]}" TORC_PARTITION_BITS=4 TORC_FLOOR_INTERVAL=0s \
    "$binary" serve --name "node-$1" --data "node-$1" --pki pki --durability fsync \
    --peer "$host:7125" --http "$host:8125" --admin "$host:9125" "${@:2}" 2>>log &
  pid[$1]=$!
  curl -fso /dev/null --retry 30 --retry-delay 1 --retry-all-errors "$host:8125/health/ready"
}
stop() { kill "-$2" "${pid[$1]}"; wait "${pid[$1]}" || [ "$2" = KILL ]; }
kv() { curl -fsS --retry 5 -H "Authorization: Bearer $(cat admin.token)" -X "$1" "127.26.0.1:8125/kv/$2" "${@:3}"; }

torc pki init --out pki
start 1 --bootstrap --admin-token-file admin.token
start 2 --join 127.26.0.1:7125
torc ring follow
torc bucket create atomic --conflict linearizable
torc bucket create carts --conflict siblings
torc bucket create folders --colocate 1
torc token create reader --role read --bucket default --prefix key- --secret-file reader.token
torc token create revoked --role admin --secret-file revoked.token
torc token revoke revoked --yes

for i in {0..9}; do kv PUT "default/key-$i" -d "value-$i"; done
head -c 40000 /dev/zero | tr '\0' x | kv PUT default/large --data-binary @-
for key in default/deleted atomic/deleted carts/deleted; do kv PUT "$key" -d deleted; done
for key in a/1 a/2 b/1; do kv PUT "folders/$key" -d "$key"; done
kv PUT 'atomic/expiring?ttl=24h' -H 'Content-Type: application/json' -d '{}'
kv PUT 'atomic/expired?ttl=1s' -d expired
kv POST 'atomic/counter?incr=40' -H 'Idempotency-Key: first'
kv PUT carts/cart -d milk
torc backup create backups

# A restart moves the records so far into SST and blob files. The rest stay in the WAL.
stop 1 TERM
start 1
for key in default/deleted atomic/deleted carts/deleted; do kv DELETE "$key"; done
kv POST 'atomic/counter?incr=2' -H 'Idempotency-Key: second'
kv PUT carts/cart -d bread
kv GET atomic/counter -o /dev/null -w '%header{etag}' >counter.etag
kv GET atomic/counter -o /dev/null -w '%header{x-torc-revision}' >counter.revision
torc backup create backups
stop 2 TERM
stop 1 KILL
compgen -G 'node-1/db/*.blob' >/dev/null

# RocksDB's info log and option dumps describe the machine, and are never read.
tar --create --gzip --sparse --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1750000000 \
  --exclude='LOG*' --exclude='OPTIONS-*' --file "$archive" node-1 node-2 backups ./*.token counter.*

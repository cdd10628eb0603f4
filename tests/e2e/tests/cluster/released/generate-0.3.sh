#!/bin/bash
# Writes the data directories, cursors and backups that released_data/v0_3.rs opens. The committed archive is never
# regenerated. Some steps depend on timing: run it again if one of their checks fails.
# Usage: generate-0.3.sh RELEASED_BINARY ARCHIVE
set -Eeuo pipefail
binary=$(realpath "$1") archive=$(realpath "$2") work=$(mktemp -d)
cc -shared -fPIC -o "$work/machine.so" "$(dirname "$0")/machine.c"
cd "$work"
trap 'jobs -p | xargs -r kill -9 || true; rm -r "$work"' EXIT
trap 'echo "failed: lines $LINENO ${BASH_LINENO[*]}" >&2' ERR
shifted=(env "HOME=$work" "CLOCK_SHIFT=$((1750000000 - $(date +%s)))" LD_PRELOAD=./machine.so)
regions=([1]=eu [2]=eu [3]=us)
declare -a pid
mkdir cursors

torc() { "${shifted[@]}" TORC_ADMIN_URL=127.27.0.1:9125 TORC_NODE_URL=127.27.0.1:8125 "$binary" "$@"; }
# The large drift keeps receipts valid for two hours.
start() {
  local host=127.27.0.$1
  "${shifted[@]}" TORC_PARTITION_BITS=4 TORC_FLOOR_INTERVAL=0s TORC_CLOCK_DRIFT_MAX=1h TORC_DEADLINE=20s \
    "$binary" serve --name "node-$1" --region "${regions[$1]}" --data "node-$1" --pki pki --durability fsync \
    --peer "$host:7125" --http "$host:8125" --admin "$host:9125" \
    --resp "$host:6125" --resp-buckets default,hashed "${@:2}" 2>>log &
  pid[$1]=$!
  curl -fso /dev/null --retry 60 --retry-delay 1 --retry-all-errors "$host:8125/health/ready"
}
signal() { kill "-$2" "${pid[$1]}"; }
stop() { signal "$@"; wait "${pid[$1]}" || [ "$2" = KILL ]; }
kv() { curl --fail-with-body -sS -X "$1" "127.27.0.1:8125/kv/$2" "${@:3}"; }
metric() { curl -fsS 127.27.0.1:9125/metrics | awk -v name="$1" 'index($0, name) == 1 { sum += $NF } END { print sum + 0 }'; }
wait_metric() {
  for _ in {1..300}; do
    [ "$(metric "$1")" != "$2" ] || return 0
    sleep 0.1
  done
  return 1
}
# owned_by NODE BUCKET PREFIX: prints a key that begins with PREFIX, and whose first replica is that node.
owned_by() {
  for i in {0..99}; do
    curl -fsS "127.27.0.1:9125/ring/owners?bucket=$2&key=$3$i" | jq -e ".owners[0].name == \"node-$1\"" >/dev/null || continue
    echo "$3$i"
    return
  done
  return 1
}
# transfer NODE FROM TO: moves 30 in a transaction whose primary and idempotency key are FROM.
transfer() {
  curl -fsS "127.27.0.$1:8125/kv/ledger/_txn" -H "Idempotency-Key: $2" \
    --json '{"ops":[{"op":"incr","key":"'"$2"'","by":-30},{"op":"incr","key":"'"$3"'","by":30}]}'
}

torc pki init --out pki
start 1 --bootstrap
for node in 2 3; do
  start $node --join 127.27.0.1:7125
  torc ring follow
done
torc bucket update default --replicas eu=2 --yes
torc bucket create atomic --conflict linearizable --replicas eu=2,us=1 --changes 1MiB
torc bucket create sessions --replicas eu=2,us=1 -w each --changes 1MiB
torc bucket create hashed --no-ordered --replicas eu=2
torc bucket create closed --replicas us=1
# With one replica in a region, stopping a node decides which keys a step can reach.
torc bucket create ledger --conflict linearizable --replicas eu=1
torc bucket create hinted --replicas eu=1,us=1
torc bucket create carts --conflict siblings --replicas eu=1,us=1
torc bucket create sloppy --replicas eu=1 --sloppy true

for key in a/1 a/2 b/1 b/2 c/1 c/2; do
  for bucket in default hashed; do kv PUT "$bucket/$key?w=all" -d "$key"; done
done
kv PUT closed/key -d closed
torc bucket update closed --read-only true
for bucket in atomic sessions; do
  for key in old updated deleted; do kv PUT "$bucket/$key" -d first; done
done
kv PUT 'atomic/expiring?ttl=1h' -d first
kv POST 'atomic/expiring?expire=24h'
kv PUT 'atomic/expiring?keep_ttl=true' -d second
# A register archives its receipts once it has more than 128.
for i in {1..140}; do kv POST 'atomic/counter?incr=1' -H "Idempotency-Key: $i" -o /dev/null; done

payer=$(owned_by 1 ledger payer-) payee=$(owned_by 2 ledger payee-)
aborted_payer=$(owned_by 2 ledger aborted-payer-) aborted_payee=$(owned_by 1 ledger aborted-payee-)
for key in "$payer" "$payee" "$aborted_payer" "$aborted_payee"; do kv PUT "ledger/$key" -d 100; done
declare -A hinted
for key in once twice deleted large; do hinted[$key]=$(owned_by 2 hinted $key-); done
cart=$(owned_by 2 carts cart-) sloppy=$(owned_by 2 sloppy key-)
kv PUT "hinted/${hinted[deleted]}?w=each" -d deleted
kv PUT "carts/$cart?w=each" -d milk

torc backup create backups
# A bucket that does not exist makes the backup partial, which is format 2.
torc backup create backups -b sessions -b missing && exit 1
grep -q '"format": *2' backups/manifests/00000002-*.json

kv GET 'default?limit=3' >cursors/forward.json
kv GET 'default?limit=3&reverse=true' >cursors/reverse.json
kv GET 'default?limit=1&delimiter=/' >cursors/folders.json
kv GET 'hashed?limit=3' >cursors/hashed.json
for database in 0 1; do redis-cli -h 127.27.0.1 -p 6125 -n $database SCAN 0 COUNT 3 >cursors/redis-$database; done
for bucket in atomic sessions; do
  kv POST $bucket/_changes >cursors/$bucket.json
  torc changes -b $bucket --cursor-file cursors/$bucket.cursor >/dev/null
done
kv PUT sessions/updated -d second
kv POST atomic/_txn --json '{"ops":[{"op":"put","key":"updated","value":"second"},{"op":"get","key":"old"}]}'

# Restarts move the data so far into SST files, and the second one drops the recycled WAL. The rest stays in the WAL.
for node in 1 2 3 1 2 3; do
  stop $node TERM
  start $node
done
# A fallback replica must ask a replica once before it takes counted hints. This refused write makes it ask.
stop 2 TERM
wait_metric torc_nodes_live 2
kv PUT "sloppy/$sloppy?deadline=1s" -d refused && exit 1
start 2
torc status --until healthy
for bucket in atomic sessions; do
  kv PUT $bucket/created -d second
  kv DELETE $bucket/deleted
done

# node-1 is no replica of these keys, so it has nothing but their hints for node-3.
stop 3 TERM
kv PUT "hinted/${hinted[once]}?ttl=24h" -H 'Content-Type: application/json' -d '{}'
for value in first second; do kv PUT "hinted/${hinted[twice]}" -d $value; done
kv DELETE "hinted/${hinted[deleted]}"
head -c 40000 /dev/zero | tr '\0' x | kv PUT "hinted/${hinted[large]}" --data-binary @-
kv PUT "carts/$cart" -d bread
wait_metric torc_hints_waiting 6

# node-2 locks the payee, and stops before node-1 commits. That leaves an intent, and a commit record on node-1.
wait_metric torc_transaction_keys_unsettled 0
signal 1 STOP
transfer 2 "$payer" "$payee" || true &
sleep 0.5
signal 2 STOP
signal 1 CONT
wait_metric torc_transaction_keys_unsettled 1
[ "$(kv GET "ledger/$payer")" = 70 ]
# This one locks its payee on node-1, and never reaches its primary.
transfer 1 "$aborted_payer" "$aborted_payee" || true &
wait_metric torc_transaction_keys_unsettled 2
stop 2 KILL
wait_metric torc_nodes_live 1
# A counted hint is this write's only copy.
kv PUT "sloppy/$sloppy" -d "a counted hint"
[ "$(metric torc_transaction_keys_unsettled)" = 2 ]
stop 1 KILL

printf '%s\n' "$payer" "$payee" "$aborted_payer" "$aborted_payee" "${hinted[@]}" "$cart" "$sloppy" | sort >keys
# RocksDB's info log and option dumps describe the machine, and are never read.
tar --create --gzip --sparse --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1750000000 \
  --exclude='LOG*' --exclude='OPTIONS-*' --file "$archive" node-1 node-2 node-3 backups cursors keys

#!/bin/bash
# Writes the data directories, cursors and backups that released_data/v0_4.rs opens, and the configs that
# protocol/tests/wire/released.rs decodes. The committed files are never regenerated. The last transaction depends on
# timing: run the script again if one of its checks fails.
# Usage: generate-0.4.sh RELEASED_BINARY ARCHIVE CONFIGS
set -Eeuo pipefail
binary=$(realpath "$1") archive=$(realpath "$2") configs=$(realpath "$3") here=$(realpath "$(dirname "$0")")
work=$(mktemp -d)
cc -shared -fPIC -o "$work/machine.so" "$here/machine.c"
cd "$work"
trap 'jobs -p | xargs -r kill -9 || true; rm -r "$work"' EXIT
trap 'tail -n 3 log >&2; echo "failed: lines $LINENO ${BASH_LINENO[*]}" >&2' ERR
# The tests' clocks start five minutes later, so the unfinished upload has not expired by then.
shifted=(env "HOME=$work" "CLOCK_SHIFT=$((1750000300 - $(date +%s)))" LD_PRELOAD=./machine.so)
cli=("${shifted[@]}" TORC_ADMIN_URL=127.28.0.1:9125 TORC_NODE_URL=127.28.0.1:8125 "$binary")
regions=([1]=eu [2]=eu [3]=us)
declare -A lengths=([small]=4 [large]=200)
declare -a pid
mkdir cursors

torc() { "${cli[@]}" "$@"; }
wait_for() {
  for _ in {1..300}; do
    ! "$@" || return 0
    sleep 0.1
  done
  return 1
}
# The large drift keeps receipts valid for two hours.
start() {
  local host=127.28.0.$1
  "${shifted[@]}" TORC_PARTITION_BITS=4 TORC_FLOOR_INTERVAL=0s TORC_CLOCK_DRIFT_MAX=1h TORC_DEADLINE=20s \
    "$binary" serve --name "node-$1" --region "${regions[$1]}" --data "node-$1" --pki pki --durability fsync \
    --peer "$host:7125" --http "$host:8125" --admin "$host:9125" \
    --resp "$host:6125" --resp-buckets default,hashed,atomic "${@:2}" 2>>log &
  pid[$1]=$!
  wait_for curl -fso /dev/null "$host:8125/health/ready"
}
signal() { kill "-$2" "${pid[$1]}"; }
stop() { signal "$@"; wait "${pid[$1]}" || [ "$2" = KILL ]; }
kv() { curl --fail-with-body -sS -X "$1" "127.28.0.1:8125/kv/$2" "${@:3}"; }
redis() { redis-cli -e -h 127.28.0.1 -p 6125 -n 2 "$@"; }
# has_metric NODE NAME VALUE
has_metric() {
  curl -fsS "127.28.0.$1:9125/metrics" |
    awk -v name="$2" -v value="$3" 'index($0, name) == 1 { sum += $NF } END { exit sum != value }'
}
save_config() { printf '%s: ' "$1" && python3 "$here/newest_config.py" node-1; } >>configs
points() { find . -path './points/completed/*' | wc -l; }
has_points() { (($(points) >= $1)); }
# numbered COUNT TEMPLATE: prints the template for 1 to COUNT, with the number in place of each &.
numbered() { seq "$1" | sed "s|.*|$2|"; }
# fill SIZE COMMAND TYPE TEMPLATE
fill() {
  local words
  read -ra words <<<"$(numbered "${lengths[$1]}" "$4" | xargs)"
  redis "$2" "$1-$3" "${words[@]}"
}
# folder_on NODE PREFIX: prints a folder of `ledger` that begins with PREFIX, and whose replica is that node.
folder_on() {
  for i in {0..99}; do
    curl -fsS "127.28.0.1:9125/ring/owners?bucket=ledger&key=$2$i/k" | jq -e ".owners[0].name == \"node-$1\"" >/dev/null || continue
    echo "$2$i/"
    return
  done
  return 1
}
# transact NODE BUCKET NAME: sends NAME.json with the idempotency key NAME.
transact() { curl -sS "127.28.0.$1:8125/kv/$2/_txn" -H "Idempotency-Key: $3" --json "@$3.json" "${@:4}"; }
# Saves an encrypted cursor and a context, which both depend on the cluster secret.
save_signed() {
  TORC_TOKEN_FILE=admin.token torc auth enable
  kv POST sessions/_changes --oauth2-bearer "$(<scoped.token)" >"cursors/$1.json"
  jq -e '.cursor | test("^A[w-z0-9_-]")' "cursors/$1.json" # format 3
  TORC_TOKEN_FILE=admin.token torc auth disable --yes
  kv PUT "carts/$1" -d first
  kv GET "carts/$1" -o /dev/null -w '%header{x-torc-context}' >"cursors/$1.context"
}

# The ring changes below leave every kind of event in the `log_history` section. Small pages give trees several levels.
torc pki init --out pki
start 1 --bootstrap --set collection_page_bytes=512B
torc bucket create sessions --replicas eu=1 -w quorum --changes 1MiB --quota 1GiB
for node in 2 3; do
  start $node --join 127.28.0.1:7125 --set collection_page_bytes=512B
  torc ring follow
done
torc ring commit rezone:node-2=other replicas:sessions=eu=2 --yes
torc bucket update atomic --changes 1MiB
torc bucket delete hashed --yes
torc bucket create hashed --no-ordered --replicas eu=2
torc bucket create carts --conflict siblings --replicas eu=2
torc bucket create copy --replicas eu=2
torc bucket create lost --replicas us=1
# With one replica, stopping a node decides which keys a transaction can reach.
torc bucket create ledger --conflict linearizable --colocate 1 --replicas eu=1
for name in admin scoped; do echo "$name-secret-of-the-released-fixture-0.4" >$name.token; done
torc token create admin --role admin --secret-file admin.token
torc token create scoped --role read --bucket sessions --secret-file scoped.token

for key in a/1 a/2 b/1 b/2 c/1 c/2; do
  for bucket in default hashed; do kv PUT "$bucket/$key" -d "$key"; done
done
for bucket in atomic sessions; do
  for key in old updated deleted; do kv PUT "$bucket/$key" -d first; done
done
kv PUT sessions/typed -H $'Content-Type: text/\xff' -d typed
kv PUT lost/key -d lost
for size in small large; do
  fill $size HSET hash 'm& v&'
  fill $size SADD set 'm&'
  fill $size ZADD zset '-&.5 m&'
  fill $size RPUSH list 'v&'
  redis EVAL "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], i .. '-1', 'f', 'v' .. i) end" 1 $size-stream "${lengths[$size]}"
done
redis EXPIRE large-hash 86400
# The comment makes the hash of stored scripts need a page.
redis SCRIPT LOAD "return redis.call('HGET', KEYS[1], ARGV[1]) -- $(printf '%0600d' 0)" >loaded.sha
script="return redis.call('LLEN', KEYS[1])"
redis EVAL "$script" 1 large-list
printf %s "$script" | sha1sum | cut -d' ' -f1 >evaluated.sha
numbered 100 '["v&"]' | jq -cs '{key: "uploaded", upload: "first", offset: 0, collection: {type: "list", items: .}}' |
  kv POST atomic/_upload --json @-
torc backup create backups

kv GET 'default?limit=3' >cursors/forward.json
kv GET 'default?limit=3&reverse=true' >cursors/reverse.json
kv GET 'default?limit=1&delimiter=/' >cursors/folders.json
kv GET 'hashed?limit=3' >cursors/hashed.json
for database in 0 1; do redis -n $database SCAN 0 COUNT 3 >cursors/redis-$database; done
for bucket in atomic sessions; do
  kv POST $bucket/_changes >cursors/$bucket.json
  torc changes -b $bucket --cursor-file cursors/$bucket.cursor >/dev/null
done
torc mirror -b sessions --to-bucket copy --cursor-file cursors/mirror.cursor
save_signed old-secret
save_config 'two regions'
torc auth rotate-secret
save_signed new-secret
stop 3 KILL
wait_for torc ring remove node-3 --force --yes 2>>log
save_config 'rotated secret and lost region'

# Restarts move the data so far into SST files, and the second one drops the recycled WAL. The rest stays in the WAL.
for node in 1 2 1 2; do
  stop $node TERM
  start $node
done
for node in 1 2; do wait_for has_metric $node torc_nodes_live 2; done
"${cli[@]}" backup follow points --every 2s -b atomic -b sessions &
pid[0]=$!
wait_for has_points 1
"${shifted[@]}" date -u +%FT%T.%3NZ >first-point.time
for bucket in atomic sessions; do
  for key in updated created; do kv PUT $bucket/$key -d second; done
  kv DELETE $bucket/deleted
done
# Removes, replaces and adds an item. With the default page size, these changes stay buffered in the heads.
for size in small large; do
  next=$((lengths[$size] + 1))
  redis HDEL $size-hash m2
  redis HSET $size-hash m3 new m$next v$next
  redis SREM $size-set m2
  redis SADD $size-set m$next
  redis ZREM $size-zset m2
  redis ZADD $size-zset inf m1 -$next.5 m$next
  redis LPOP $size-list 3
  redis LPUSH $size-list v1
  redis LINSERT $size-list BEFORE v4 old
  redis LSET $size-list 1 new
  redis RPUSH $size-list v$next
  redis XDEL $size-stream 2-1
  redis XADD $size-stream $next-1 f v$next
done
# The round in progress may have begun before the last write.
wait_for has_points $(($(points) + 2))
stop 0 TERM
for type in hash set zset list stream; do kv GET "atomic/large-$type?limit=50" >cursors/$type.json; done
for type in hash set zset; do redis "${type:0:1}SCAN" large-$type 0 COUNT 50 >cursors/redis-$type; done

# Receipts with results. A register archives its receipts once it has more than 128.
echo '{"ops":[{"op":"incr","key":"counter","by":1},{"op":"get","key":"old"},{"op":"put","key":"expiring","value":"v","ttl":"24h"}]}' |
  tee archived.json >recent.json
transact 1 atomic archived -f >archived.response.json
for i in {1..130}; do kv POST 'atomic/counter?incr=1&max=1000' -H "Idempotency-Key: $i" -o /dev/null; done
transact 1 atomic recent -f >recent.response.json

payer=$(folder_on 1 payer-) payees=$(folder_on 2 payees-)
increments() { jq -Rcn '{ops: [inputs | {op: "incr", key: ., by: 1}]}'; }
{ echo "${payer}wide" && numbered 260 "$payees&"; } | increments >wide.json
printf '%sfenced\n' "$payer" "$payees" | increments >fenced.json
# node-2 locks more than 256 keys, and stops before node-1 commits. That leaves intents, and a commit record on node-1.
for node in 1 2; do wait_for has_metric $node torc_transaction_keys_unsettled 0; done
signal 1 STOP
transact 2 ledger wide || true &
sleep 0.5
signal 2 STOP
signal 1 CONT
wait_for has_metric 1 torc_transaction_keys_unsettled 1
[ "$(kv GET "ledger/${payer}wide")" = 1 ]
stop 2 KILL
# This one cannot lock its second key. It leaves a fence, which makes its outcome known.
transact 1 ledger fenced -H 'X-Torc-Deadline: 3s' | jq -e '.outcome == "not-written"'
stop 1 KILL
((SECONDS < 300))

cp configs "$configs"
# RocksDB's info log and option dumps describe the machine, and are never read.
tar --create --gzip --sparse --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1750000000 \
  --exclude='LOG*' --exclude='OPTIONS-*' --file "$archive" node-1 node-2 backups points cursors ./*.{json,sha,time}

#!/bin/bash
# Writes the data directories, cursors and backups that released_data/v0_5.rs opens, and the configs that
# protocol/tests/wire/released.rs decodes. The committed files are never regenerated.
# Usage: generate-0.5.sh RELEASED_BINARY ARCHIVE CONFIGS
set -Eeuo pipefail
binary=$(realpath "$1") archive=$(realpath "$2") configs=$(realpath "$3") here=$(realpath "$(dirname "$0")")
work=$(mktemp -d)
cc -shared -fPIC -o "$work/machine.so" "$here/machine.c"
cd "$work"
trap 'jobs -p | xargs -r kill -9 || true; rm -r "$work"' EXIT
trap 'tail -n 3 log >&2; echo "failed: lines $LINENO ${BASH_LINENO[*]}" >&2' ERR
# The tests' clocks start five minutes later.
shifted=(env "HOME=$work" "CLOCK_SHIFT=$((1750000300 - $(date +%s)))" LD_PRELOAD=./machine.so)
cli=("${shifted[@]}" TORC_ADMIN_URL=127.29.0.1:9125 TORC_NODE_URL=127.29.0.1:8125 "$binary")
zones=([1]=a [2]=b [3]=c [4]=c [5]=a [8]=a [9]=a)
declare -a pid
mkdir cursors

torc() { "${cli[@]}" "$@"; }
wait_for() {
  for _ in {1..600}; do
    ! "$@" || return 0
    sleep 0.1
  done
  return 1
}
# Floors rise within seconds, so that expired values become stubs. With 128 partitions, a stripe has two.
start() {
  local host=127.29.0.$1
  "${shifted[@]}" TORC_PARTITION_BITS=7 TORC_FLOOR_INTERVAL=5s TORC_CLOCK_DRIFT_MAX=2s TORC_DEADLINE=5s \
    TORC_DEADLINE_MAX=5s "$binary" serve --name "node-$1" --zone "${zones[$1]}" --data "node-$1" --pki pki \
    --durability fsync --peer "$host:7125" --http "$host:8125" --admin "$host:9125" --resp "$host:6125" \
    --resp-buckets default,hashed,atomic,fragile "${@:2}" 2>>log &
  pid[$1]=$!
  wait_for curl -fso /dev/null "$host:8125/health/ready"
}
join() { start "$1" --join 127.29.0.1:7125 "${@:2}" && torc ring follow; }
stop() { kill "-$2" "${pid[$1]}"; wait "${pid[$1]}" || [ "$2" = KILL ]; }
kv() { curl --fail-with-body -sS -X "$1" "127.29.0.1:8125/kv/$2" "${@:3}"; }
redis() { redis-cli -e -h 127.29.0.1 -p 6125 -n 2 "$@"; }
# metric NODE NAME: prints the sum of its series.
metric() { curl -fsS "127.29.0.$1:9125/metrics" | awk -v name="$2" 'index($0, name) == 1 { sum += $NF } END { print sum + 0 }'; }
sees_live() { (($(metric 1 torc_nodes_live) == $1)); }
# save_config NAME SECTION
save_config() { printf '%s: ' "$1" && python3 "$here/newest_config.py" node-1 "$2"; } >>configs
points() { find . -path './points/completed/*' | wc -l; }
has_points() { (($(points) >= $1)); }
# key_on BUCKET PREFIX FILTER: prints a key with this prefix whose list of replica names passes the jq filter.
key_on() {
  for i in {0..99}; do
    curl -fsS "127.29.0.1:9125/ring/owners?bucket=$1&key=$2$i" | jq -e "[.owners[].name] | $3" >/dev/null || continue
    echo "$2$i" | tee -a keys
    return
  done
  return 1
}

torc pki init --out pki
start 1 --bootstrap
for node in 2 3 4 8; do join $node; done
stop 8 KILL
wait_for sees_live 4
join 9 --replace node-8
save_config replacement running_change
torc bucket update atomic --changes 1MiB
torc bucket delete hashed --yes
torc bucket create hashed --no-ordered
torc bucket create sessions --changes 1MiB
torc bucket create carts --conflict siblings
torc bucket delete fragile --yes
torc bucket create fragile --conflict linearizable -n 1

# A list that loses the pages on node-9. Its backup names it as damaged.
list=$(key_on fragile damaged- '. != ["node-9"]') plain=$(key_on fragile intact- '. != ["node-9"]')
kv PUT "fragile/$plain" -d intact
seq -f 'element-%0100g' 4000 | xargs -n 500 redis-cli -e -h 127.29.0.1 -p 6125 -n 3 RPUSH "$list"
stop 9 KILL
wait_for sees_live 4
wait_for torc ring remove node-9 --force --yes 2>>log
torc backup create damaged -b fragile || (($? == 1))
jq -e '.format == 3 and (.backup.buckets[0].damaged | length) == 1' damaged/manifests/*.json
torc bucket delete fragile --yes

for key in a/1 a/2 b/1 b/2 c/1 c/2; do
  for bucket in default hashed; do kv PUT "$bucket/$key" -d "$key"; done
done
for bucket in atomic sessions; do
  for key in old updated deleted; do kv PUT "$bucket/$key" -d first; done
done
# Each stream has two groups, of which one has read nothing, and a consumer that has never been active.
for stream in small:4 large:1200; do
  name=${stream%:*} length=${stream#*:}
  redis EVAL "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], i .. '-1', 'f', 'v' .. i) end" 1 "$name" "$length"
  redis XGROUP CREATE "$name" workers 0
  redis XGROUP CREATE "$name" late 2-1
  redis XGROUP CREATECONSUMER "$name" workers idle
  redis XREADGROUP GROUP workers first COUNT $((length - 1)) STREAMS "$name" '>' >/dev/null
  redis XCLAIM "$name" workers second 0 3-1
done
seq 3000 | sed 's/.*/m& v&/' | xargs redis-cli -e -h 127.29.0.1 -p 6125 -n 2 HSET hash

# node-4 stays down. Fallback replicas take writes in its place, and the join moves their partitions.
stop 4 KILL
wait_for sees_live 3
for _ in {1..12}; do
  key=$(key_on sessions "hinted-$(wc -l <keys)-" 'index("node-4")')
  kv PUT "sessions/$key?w=all&sloppy=true" -d hinted
done
join 5
save_config 'hint holders' hint_holders

# Values that expire while one of their replicas is down leave stubs.
expired=$(key_on sessions expired- 'index("node-4") and index("node-1")')
mixed=$(key_on carts mixed- 'index("node-4") and index("node-1")')
kv PUT "sessions/$expired?ttl=1s" -d expired
kv PUT "carts/$mixed?ttl=1s" -d expired
kv PUT "carts/$mixed" -d kept
has_stubs() { (($(metric 1 torc_expired_freed_total) >= 2)); }
wait_for has_stubs

for bucket in atomic sessions; do
  kv POST $bucket/_changes >cursors/$bucket.json
  torc changes -b $bucket --cursor-file cursors/$bucket.cursor >/dev/null
done
# A cursor that has reached node-3 late, and so marks node-4 as skipped with its zone.
stop 3 TERM
wait_for sees_live 3
kv POST sessions/_changes | jq -c '{cursor}' >first.json
start 3
wait_for sees_live 4
kv POST sessions/_changes --json @first.json >cursors/zone.json
rm first.json
python3 -c 'import base64, sys; assert b"\xff" * 7 + b"\xfe" in base64.urlsafe_b64decode(sys.argv[1] + "==")' \
  "$(jq -r .cursor cursors/zone.json)"
kv GET 'default?limit=3' >cursors/forward.json
kv GET 'default?limit=3&reverse=true' >cursors/reverse.json
kv GET 'default?limit=1&delimiter=/' >cursors/folders.json
kv GET 'hashed?limit=3' >cursors/hashed.json
for database in 0 1; do redis -n $database SCAN 0 COUNT 3 >cursors/redis-$database; done

# A restart moves the data so far into SST files. The rest stays in the WAL.
for node in 1 2 3 5; do
  stop $node TERM
  start $node
done
wait_for sees_live 4
"${cli[@]}" backup follow points --every 2s -b atomic &
pid[0]=$!
wait_for has_points 1
"${shifted[@]}" date -u +%FT%T.%3NZ >first-point.time
for bucket in atomic sessions; do
  for key in updated created; do kv PUT $bucket/$key -d second; done
  kv DELETE $bucket/deleted
done
# The next point reuses most chunks of these collections.
for name in small large; do redis XACK $name workers 1-1; done
redis HSET hash m200 new
# The round in progress may have begun before the last write.
wait_for has_points $(($(points) + 2))
stop 0 TERM
jq -e '.format == 3 and .backup.every_ms and .backup.same_since' "$(find points/manifests -type f | sort | tail -n 1)"
kv GET 'atomic/large?limit=1000' >cursors/large.json
kv GET 'atomic/hash?chunks=true' >cursors/chunks.json
kv GET atomic/small >small.json
for node in 1 2 3 5; do stop $node KILL; done
((SECONDS < 300))

cp configs "$configs"
# RocksDB's info log and option dumps describe the machine, and are never read.
tar --create --gzip --sparse --sort=name --owner=0 --group=0 --numeric-owner --mtime=@1750000000 \
  --exclude='LOG*' --exclude='OPTIONS-*' --file "$archive" node-[1-5] damaged points cursors keys ./*.{json,time}

#!/usr/bin/env bash
# Writes the sample RDB file of one server, which is both a fixture and a fuzz seed.
# Usage: regenerate.sh SERVER PORT tests/fuzz/seeds/import_file/NAME.rdb
set -euo pipefail

directory=$(mktemp -d)
# Collections of more than three items get the encodings of large ones.
"$1" --port "$2" --bind 127.0.0.1 --dir "$directory" --save '' --maxmemory-policy allkeys-lfu \
    --hash-max-ziplist-entries 3 --zset-max-ziplist-entries 3 --list-max-ziplist-size 3 \
    --stream-node-max-entries 2 >/dev/null &
trap 'kill $!; rm -r "$directory"' EXIT
for _ in $(seq 50); do redis-cli -p "$2" PING >/dev/null 2>&1 && break; sleep 0.1; done

# Each server refuses some of the commands after XGROUP.
redis-cli -p "$2" >/dev/null <<'COMMANDS'
SET "bin\xff" "\x00\xfe"
MSET int8 -128 int16 -300 int32 70000 lzf abababababababababababababababababababababababab
PEXPIREAT int8 4102444800123
RPUSH list 0 12 -1 127 -4096 30000 -8388608 2147483647 -9223372036854775808 "" "\x00" text
SADD intset -70000 5
SADD set a 1
HSET hash f v n 7
PEXPIREAT hash 4102444800123
HSET big-hash a 1 b 2 c 3 d 4
ZADD zset -inf a 0.5 b 3 c
ZADD big-zset -inf a 0.5 b 3 c inf d
XADD stream 1-5 f a
XADD stream 2-0 f b
XADD stream 2-1 f c
XADD stream 3-0 g d h 4
XADD stream 4-0 f e
XDEL stream 1-5 4-0
XADD empty-stream MAXLEN 0 7-7 f v
SET "" empty
XADD group 1-1 f v
XADD group 1-2 f v
XGROUP CREATE group g 0
XREADGROUP GROUP g consumer STREAMS group >
XNACK group g FAIL IDS 1 1-1
XADD producer IDMP p i * f v
HSETEX field-expiry PXAT 4102444800123 FIELDS 1 f v
HSETEX big-field-expiry PXAT 4102444800123 FIELDS 4 a 1 b 2 c 3 d 4
HPEXPIREAT hash 4102444800123 FIELDS 1 f
HPERSIST hash FIELDS 1 f
ARINSERT array a 1 1.5 "a longer string"
VADD vectors VALUES 2 1 2 e
FUNCTION LOAD "#!lua name=l\nredis.register_function('f', function() end)"
SELECT 3
SET other 3
SAVE
COMMANDS
cp "$directory/dump.rdb" "$3"

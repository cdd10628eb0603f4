#!/bin/sh
# Fuzzes everything that parses bytes from outside: `scripts/fuzz.sh [TARGET...]`, all targets by default.
#
#   FUZZ_RUNS=1000000   executions of each target, or
#   FUZZ_SECONDS=30     seconds for each (the default)
#   FUZZ_TIMEOUT=5      seconds that one input may take; of the clock, so more on a machine with no time to spare
#
# What is found stays under tests/fuzz/artifacts/TARGET; the inputs that reach new code under tests/fuzz/corpus/TARGET
# make the next run start where this one ended. Neither is committed: a finding becomes a test. Valid inputs
# to start from, where random bytes would not get far, are committed: tests/fuzz/seeds/TARGET.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/apt.sh

fuzz_version=0.13.2
tool="$TORC_CACHE_DIR/tools/bin/cargo-fuzz"
if ! "$tool" --version 2>/dev/null | grep -q " $fuzz_version\$"; then
  echo "fuzz: installing cargo-fuzz $fuzz_version into $TORC_CACHE_DIR/tools"
  nice cargo install --quiet --locked --debug --version "$fuzz_version" --root "$TORC_CACHE_DIR/tools" cargo-fuzz
fi

if [ -n "${FUZZ_RUNS:-}" ]; then
  limit="-runs=$FUZZ_RUNS"
else
  limit="-max_total_time=${FUZZ_SECONDS:-30}"
fi
[ "$#" -gt 0 ] || set -- $(sed -n 's/^name = "\([a-z_]*\)"$/\1/p' tests/fuzz/Cargo.toml)

# One of every message to start from, without the version byte, which the target puts in front.
mkdir -p tests/fuzz/corpus/wire_decode
python3 - <<'PY'
with open("protocol/tests/wire/golden", encoding="ascii") as golden:
    for line in golden:
        name, _, data = line.strip().partition(": ")
        with open("tests/fuzz/corpus/wire_decode/" + name.replace(" ", "-"), "wb") as seed:
            seed.write(bytes.fromhex(data)[1:])
PY

# The flags of sanitizers are unstable: the stable compiler takes them with this set, and nothing else here
# makes use of it.
export RUSTC_BOOTSTRAP=1

# run TARGET CORPUS... -- OPTIONS...
run() {
  if [ "$1" != redis_scripts ]; then
    # These targets run safe Rust, in which AddressSanitizer would find nothing and cost half of the executions.
    "$tool" fuzz run --fuzz-dir tests/fuzz --sanitizer none --target-dir "$CARGO_TARGET_DIR/fuzz" "$@"
    return
  fi
  # Lua is C, and libFuzzer needs clang's instrumentation. Rust supplies the runtime of both sanitizers.
  command -v clang >/dev/null || { apt update && apt install -y --no-install-recommends clang; } || return
  # Two checks would take most of the time: the one for leaks after each input, since the interpreter keeps its memory,
  # and the one for use after return, which is slow after a longjmp. Leaks are still checked at exit.
  # Tracing comparisons is slow too, and the dictionary already has the words that it would find.
  sanitizers="-fsanitize=fuzzer-no-link,address,undefined,float-cast-overflow -fno-sanitize-recover=all"
  ASAN_OPTIONS=detect_stack_use_after_return=0 \
    CC=clang CFLAGS="-g $sanitizers -fno-sanitize-coverage=trace-cmp" \
    "$tool" fuzz run --fuzz-dir tests/fuzz --dev --sanitizer address --no-trace-compares \
    --target-dir "$CARGO_TARGET_DIR/fuzz-lua" "$@" \
    -dict=tests/fuzz/lua.dict -max_len=1024 -rss_limit_mb=2048 -detect_leaks=0
}

for target in "$@"; do
  echo "fuzz: $target ($limit)"
  mkdir -p "tests/fuzz/corpus/$target"
  seeds=
  [ ! -d "tests/fuzz/seeds/$target" ] || seeds="tests/fuzz/seeds/$target"
  log=$(mktemp)
  if run "$target" "tests/fuzz/corpus/$target" $seeds -- \
    "$limit" -rss_limit_mb=512 -malloc_limit_mb=128 -timeout="${FUZZ_TIMEOUT:-5}" -print_final_stats=1 >"$log" 2>&1; then
    grep -E 'number_of_executed_units|peak_rss_mb' "$log" | sed "s/^/fuzz: $target /"
    rm -f "$log"
  else
    tail -n 60 "$log" >&2
    echo "fuzz: $target failed; the input lies under tests/fuzz/artifacts/$target, the whole output in $log" >&2
    exit 1
  fi
done

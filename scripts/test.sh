#!/bin/bash
# scripts/test.sh [MODE] [ARGUMENTS of cargo nextest run]
#
#   check   format, clippy and the quick tests      full   lint and all tests
#   tests   all tests, no lint (the default)        long   long forms with fresh seeds
#
# Continues after failures and ends with a summary. CARGO names the cargo command.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
. scripts/nextest.sh

cargo=${CARGO:-cargo}
unset CARGO # nextest and the tests expect it to name cargo itself
mode=tests
case "${1:-}" in
  check | full | tests | long) mode=$1 && shift ;;
esac
[ $# -gt 0 ] || set -- --workspace

reports=target/nextest
mkdir -p "$reports"
rm -f "$reports"/*/junit.xml "$reports"/*.log
failed=()
aside=
trap '[ -z "$aside" ] || kill -- "-$aside" 2>/dev/null' EXIT
trap 'exit 130' INT TERM

phase() { scripts/phase.sh "$@" || failed+=("$1"); }

lint() { make --keep-going --no-print-directory CARGO="$cargo" "$@" | tee "$reports/lint.log" || failed+=(lint); }

build() {
  # A workspace build includes the binary that the end-to-end tests start.
  if [[ $* == *torc-e2e* && -z ${TORC_BIN:-} ]]; then
    "$cargo" build -p torc || return
  fi
  scripts/phase.sh "build tests" "$cargo" nextest run --no-run "$@"
}

# A separate nextest process, so that these tests take no slots and continue beside exclusive tests. Only the
# tests get idle priority: a starved cargo would hold its locks for minutes.
start_aside() {
  local host runner="chrt --idle 0"
  $runner true 2>/dev/null || runner="nice -n 19"
  host=$(rustc --print host-tuple | tr 'a-z-' 'A-Z_')
  set -m # its own process group, for the EXIT trap
  env "CARGO_TARGET_${host}_RUNNER=$runner" "$cargo" nextest run --profile aside --no-tests pass "$@" \
    </dev/null >"$reports/aside.log" 2>&1 &
  aside=$!
  set +m
}

run_all() {
  case "$*" in
    --workspace | "--locked --workspace") phase "doc tests" "$cargo" test --doc --no-fail-fast "$@" ;;
  esac
  start_aside "$@"
  phase tests "$cargo" nextest run --profile main --no-tests pass "$@"
  echo "Tests at idle priority:"
  tail --lines +1 --follow --pid "$aside" "$reports/aside.log"
  wait "$aside" || failed+=("tests at idle priority")
  aside=
}

case $mode in
  check) lint fmt-check length clippy ;;
  full) lint lint ;;
  long)
    export TORC_LONG=1 TORC_SEED=${TORC_SEED:-$(date +%s)}
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$TORC_SEED}
    echo "Repeat this run with TORC_SEED=$TORC_SEED make test-long"
    ;;
esac

if ! ensure_nextest || ! build "$@"; then
  failed+=(build)
elif [[ $mode == check || $mode == long ]]; then
  phase tests "$cargo" nextest run --profile "$mode" "$@"
else
  run_all "$@"
fi

python3 scripts/summarize_tests.py "$reports" || failed+=("no tests ran")
if [ ${#failed[@]} -gt 0 ]; then
  printf 'FAILED: %s\n' "${failed[@]}"
  [ "$mode" != long ] || echo "TORC_SEED=$TORC_SEED"
  exit 1
fi
echo "Passed in $SECONDS s."

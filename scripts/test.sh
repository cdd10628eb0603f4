#!/bin/bash
# scripts/test.sh [MODE] [ARGUMENTS of cargo nextest run]
#
#   check   format, clippy and the quick tests      full   lint and all tests
#   tests   all tests, no lint (the default)        long   long forms with fresh seeds
#
# A lint or build failure ends the run at once. Tests continue after a failure and end with a summary.
# CARGO names the cargo command.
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

phase() { scripts/phase.sh "$@" || failed+=("$1"); }

exit_if_failed() {
  [ ${#failed[@]} -gt 0 ] || return 0
  printf 'FAILED: %s\n' "${failed[@]}"
  [ "$mode" != long ] || echo "TORC_SEED=$TORC_SEED"
  exit 1
}

lint() { make --no-print-directory CARGO="$cargo" "$@" | tee "$reports/lint.log" || failed+=(lint); }

build() {
  ensure_nextest || return
  # A workspace build includes the binary that the end-to-end tests start.
  if [[ $* == *torc-e2e* && $* != *--workspace* && -z ${TORC_BIN:-} ]]; then
    make --no-print-directory CARGO="$cargo" light || return
  fi
  scripts/phase.sh "build tests" "$cargo" nextest run --no-run "$@"
}

profile=default
case $mode in
  check) profile=check && lint fmt-check length clippy ;;
  full) lint lint ;;
  long)
    profile=long
    export TORC_LONG=1 TORC_SEED=${TORC_SEED:-$(date +%s)}
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$TORC_SEED}
    echo "Repeat this run with TORC_SEED=$TORC_SEED make test-long"
    ;;
esac
exit_if_failed

build "$@" || failed+=(build)
exit_if_failed

case "$profile $*" in
  "default --workspace" | "default --locked --workspace") phase "doc tests" "$cargo" test --doc --no-fail-fast "$@" ;;
esac
# Linux shares the CPU between sessions first, and counts all containers together as one. Outside any session, as under
# some CI runners, each thread of the tests would get as much as all containers, and a broker would not boot.
own_session=()
if autogroup=$(cat /proc/self/autogroup 2>/dev/null) && [ -z "$autogroup" ]; then
  echo "Running the tests in a session of their own, to share the CPU with containers."
  own_session=(setsid --wait)
fi
phase tests ${own_session[@]+"${own_session[@]}"} "$cargo" nextest run --profile "$profile" "$@"
python3 scripts/summarize_tests.py "$reports" || failed+=("no tests ran")
exit_if_failed
echo "Passed in $SECONDS s."

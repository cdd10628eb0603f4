#!/bin/bash
# scripts/test.sh [MODE] [ARGUMENTS of cargo nextest run]
#
#   check   format, clippy and the quick tests      full   lint and all tests
#   tests   all tests, no lint (the default)        long   long forms with fresh seeds
#
# A lint or build failure ends the run at once. Tests continue after a failure and end with a summary.
# CARGO names the cargo command. PART selects parts of the long run from .config/long-parts.txt.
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
long_parts=$(grep -v '^#' .config/long-parts.txt)
PART_SECONDS_MAX=1800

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

# Prints the CPU time of the whole machine, because containers and daemons are not children of this script.
cpu_seconds() { awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" { print int(($2 + $3 + $4 + $7 + $8) / hz) }' /proc/stat; }

run_long_parts() {
  local name filter earlier='none()' began environment
  while read -r -u 3 name filter; do
    if [[ " $PART " == *" $name "* ]]; then
      environment=()
      if [[ $name == sixty-nodes && -z ${TORC_BIN:-} ]]; then
        phase "optimized build" scripts/release.sh -p torc
        environment=("TORC_BIN=$(realpath -m "$CARGO_TARGET_DIR")/release/torc")
      fi
      began=$SECONDS
      # The arguments may leave a part empty. The summary fails if all are.
      phase "part $name" env "${environment[@]}" "$cargo" nextest run --profile long --no-tests warn -E "($filter) - ($earlier)" "$@"
      mkdir -p "$reports/long-$name"
      [ ! -e "$reports/long/junit.xml" ] || mv "$reports/long/junit.xml" "$reports/long-$name"
      ((SECONDS - began <= PART_SECONDS_MAX)) || echo "Part $name took more than $((PART_SECONDS_MAX / 60)) minutes."
    fi
    earlier+=" | ($filter)"
  done 3<<<"$long_parts"
}

profile=default
case $mode in
  check) profile=check && lint fmt-check length clippy ;;
  full) lint lint ;;
  long)
    profile=long
    names=$(cut -d ' ' -f 1 <<<"$long_parts" | xargs)
    for name in ${PART:=$names}; do
      [[ " $names " == *" $name "* ]] || { echo "There is no part '$name'. Choose from: $names" >&2 && exit 2; }
    done
    export TORC_LONG=1 TORC_SEED=${TORC_SEED:-$(date +%s)}
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$TORC_SEED}
    echo "Repeat this run with TORC_SEED=$TORC_SEED make test-long"
    ;;
esac
exit_if_failed

build "$@" || failed+=(build)
exit_if_failed

budget=
case "$profile $*" in
  "default --workspace" | "default --locked --workspace")
    budget=$(sed -n 's/.*budget is \([0-9]*\) CPU-minutes.*/\1/p' docs/internals/testing.md)
    [ -n "$budget" ] || failed+=("docs/internals/testing.md states no CPU budget")
    phase "doc tests" "$cargo" test --doc --no-fail-fast "$@"
    ;;
esac
cpu_before=$(cpu_seconds)
if [ "$mode" = long ]; then
  run_long_parts "$@"
else
  phase tests "$cargo" nextest run --profile "$profile" "$@"
fi
cpu=$(($(cpu_seconds) - cpu_before))
python3 scripts/summarize_tests.py "$reports" || failed+=("no tests ran")
if [ -n "$budget" ]; then
  verdict=within
  ((cpu <= budget * 60)) || verdict=OVER
  echo "The tests took $((cpu / 60)).$((cpu % 60 / 6)) CPU-minutes, $verdict the budget of $budget (docs/internals/testing.md)."
fi
exit_if_failed
echo "Passed in $SECONDS s."

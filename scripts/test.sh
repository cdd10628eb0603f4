#!/bin/bash
# scripts/test.sh [MODE] [ARGUMENTS of cargo nextest run]
#
#   check    format, clippy and the quickest tests      tests   all short tests, no lint (the default)
#   quick    lint and the tests of `make test`          full    lint and all short tests
#   system   the short tests that `quick` leaves out    long    long forms with fresh seeds
#
# With arguments that select tests, `quick` and `system` choose from all short tests.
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
  check | quick | system | full | tests | long) mode=$1 && shift ;;
esac
[ $# -gt 0 ] || set -- --workspace
is_whole=
[[ $* != --workspace && $* != "--locked --workspace" ]] || is_whole=yes

reports=target/nextest
mkdir -p "$reports"
rm -f "$reports"/*/junit.xml "$reports"/*.log
failed=()
long_parts=$(grep -v '^#' .config/long-parts.txt)
quick_tests=$(grep '^[a-z]' .config/quick-tests.txt)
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
  # The demos and the manual's commands run with the binary of `make demo`.
  if [[ -n $is_whole && $mode != check && -z ${TORC_BIN:-} ]]; then
    scripts/phase.sh "build the demo" make --no-print-directory CARGO="$cargo" demo-build || return
    TORC_TEST_DEMO_BIN=$(realpath "$CARGO_TARGET_DIR")/demo/torc
    export TORC_TEST_DEMO_BIN
  fi
  # A workspace build includes the binary that the end-to-end tests start.
  if [[ $* == *torc-e2e* && $* != *--workspace* && -z ${TORC_BIN:-} ]]; then
    make --no-print-directory CARGO="$cargo" light || return
  fi
  scripts/phase.sh "build tests" "$cargo" nextest run --no-run "$@"
}

# Prints the CPU time of the whole machine, because containers and daemons are not children of this script.
cpu_seconds() { awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" { print int(($2 + $3 + $4 + $7 + $8) / hz) }' /proc/stat; }

# Prints the filter of `make test`: the listed tests with processes, and the tests without, except for the mutants.
quick_filter() {
  local suite name
  printf '%s' 'not ((package(torc-e2e) | package(torc)) & kind(test) | package(torc-sim) & test(/^mutants::aside::/))'
  while read -r suite name; do
    printf ' | kind(test) & binary(=%s) & test(/^%s/)' "$suite" "$name"
  done <<<"$quick_tests"
}

check_quick_tests_ran() {
  local suite name
  while read -r suite name; do
    grep -qE "<testcase name=\"${name}[^\"]*\" classname=\"[^\"]*::$suite\"" "$reports/default/junit.xml" ||
      failed+=("no test matches '$suite $name' of .config/quick-tests.txt")
  done <<<"$quick_tests"
}

run_long_parts() {
  local name filter earlier='none()' began environment if_empty=fail
  # Arguments may leave a part empty. The summary fails if all are.
  [ -n "$is_whole" ] || if_empty=warn
  while read -r -u 3 name filter; do
    if [[ " $PART " == *" $name "* ]]; then
      environment=()
      if [[ $name =~ ^(sixty|large)-nodes$ && -z ${TORC_BIN:-} ]]; then
        phase "optimized build" scripts/release.sh -p torc
        environment=("TORC_BIN=$(realpath -m "$CARGO_TARGET_DIR")/release/torc")
      fi
      began=$SECONDS
      phase "part $name" env "${environment[@]}" "$cargo" nextest run --profile long --no-tests "$if_empty" -E "($filter) - ($earlier)" "$@"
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
  quick | full) lint lint ;;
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

target=
selection=()
if [ -n "$is_whole" ]; then
  case $mode in
    quick) target=test selection=(-E "$(quick_filter)") ;;
    system) target=test-system selection=(-E "not ($(quick_filter))") ;;
  esac
  [[ " quick full tests " != *" $mode "* ]] || phase "doc tests" "$cargo" test --doc --no-fail-fast "$@"
fi
cpu_before=$(cpu_seconds)
if [ "$mode" = long ]; then
  run_long_parts "$@"
else
  phase tests "$cargo" nextest run --profile "$profile" "${selection[@]}" "$@"
fi
[ "$target" != test ] || check_quick_tests_ran
cpu=$(($(cpu_seconds) - cpu_before))
python3 scripts/summarize_tests.py "$reports" || failed+=("no tests ran")
if [ -n "$target" ]; then
  budget=$(sed -n "s/^| .make $target. |.*| \([0-9]*\) CPU-minutes |\$/\1/p" docs/internals/testing.md)
  [ -n "$budget" ] || failed+=("docs/internals/testing.md states no CPU budget for make $target")
  verdict=within
  ((cpu <= budget * 60)) || verdict=OVER
  echo "The tests took $((cpu / 60)).$((cpu % 60 / 6)) CPU-minutes, $verdict the budget of $budget (docs/internals/testing.md)."
fi
exit_if_failed
echo "Passed in $SECONDS s."

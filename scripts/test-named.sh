#!/bin/sh
# scripts/test-named.sh SUITE FILTER: runs the tests of one suite whose names contain FILTER, one at a time, with their
# output and without a time limit. Unlike `cargo test`, it fails if there are none. CARGO names the cargo command.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh
cargo=${CARGO:-cargo}
suite=$1
filter=$2

# Selecting the CLI's tests makes cargo build the binary, with the same features as `make test`.
set -- test ${CI:+--locked} --workspace --test "$suite" --test cli -- "$filter"
names=$("$cargo" "$@" --list)
case $names in
  *': test'*) exec "$cargo" "$@" --nocapture --test-threads=1 ;;
esac
echo "No test in the suite '$suite' has '$filter' in its name." >&2
exit 1

#!/bin/bash
# Tests a rolling upgrade from the released commit, which is built once into the cache.
# TORC_OLD_BIN names a prebuilt binary of that commit instead. Arguments go to cargo.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
release=bc58bc0
cargo=${CARGO:-cargo}
old=${TORC_OLD_BIN:-$TORC_CACHE_DIR/releases/torc-$release}

if [[ -z ${TORC_OLD_BIN:-} && ! -x $old ]]; then
  if ! git cat-file -e "$release^{commit}"; then
    echo "commit $release is missing: run 'git fetch --unshallow', or set TORC_OLD_BIN" >&2
    exit 1
  fi
  mkdir -p "$old.build"
  git archive "$release" | tar -x -C "$old.build"
  # In a shared target directory, cargo would mistake one commit's crates for the other's.
  (cd "$old.build" && CARGO_TARGET_DIR=target cargo build --locked -p torc)
  mv "$old.build/target/debug/torc" "$old"
  rm -r "$old.build"
fi

old=$(realpath -e "$old")
"$cargo" build "$@" -p torc
TORC_OLD_BIN=$old "$cargo" test "$@" -p torc-e2e --test rolling_upgrade -- --nocapture

#!/bin/bash
# Tests a rolling upgrade from each release in RELEASES, which is built once into the cache.
# With a single release, TORC_OLD_BIN names a prebuilt binary of it. Arguments go to cargo.
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh
cargo=${CARGO:-cargo}
declare -A commits=([0.1.0]=bc58bc0 [0.2.0]=bb9fbf8 [0.3.0]=39d7f99 [0.4.0]=2082403d [0.5.0]=4fb5a27b)
declare -A cluster_versions=([0.1.0]=1 [0.2.0]=8 [0.3.0]=16 [0.4.0]=30 [0.5.0]=35)
read -ra releases <<<"${RELEASES:-0.1.0 0.2.0 0.3.0 0.4.0 0.5.0}"

fail() { echo "$*" >&2 && exit 1; }

build() {
  local commit=$1 binary=$2
  git cat-file -e "$commit^{commit}" || fail "commit $commit is missing: run 'git fetch --unshallow', or set TORC_OLD_BIN"
  mkdir -p "$binary.build"
  git archive "$commit" | tar -x -C "$binary.build"
  # With today's profile and flags, RocksDB's objects come from the compiler cache, which `make light` has filled.
  cp .cargo/config.toml "$binary.build/.cargo/"
  awk '/^\[/ { is_dev = /^\[profile\.dev[].]/ } is_dev' Cargo.toml >"$binary.build/profile.toml"
  # In a shared target directory, cargo would mistake one commit's crates for the other's.
  (cd "$binary.build" && CARGO_TARGET_DIR=target cargo build --config profile.toml --locked -p torc)
  mv "$binary.build/target/debug/torc" "$binary"
  rm -r "$binary.build"
}

[[ -z ${TORC_OLD_BIN:-} || ${#releases[@]} == 1 ]] || fail "TORC_OLD_BIN needs one release, such as RELEASES=0.5.0"
make --no-print-directory CARGO="$cargo" light
for release in "${releases[@]}"; do
  commit=${commits[$release]:-}
  [[ -n $commit ]] || fail "unknown release $release; choose from ${!commits[*]}"
  old=${TORC_OLD_BIN:-$TORC_CACHE_DIR/releases/torc-$commit}
  [[ -n ${TORC_OLD_BIN:-} || -x $old ]] || build "$commit" "$old"
  old=$(realpath -e "$old")
  echo "Upgrading from $release"
  TORC_OLD_BIN=$old TORC_OLD_CLUSTER_VERSION=${cluster_versions[$release]} \
    "$cargo" test "$@" --workspace --test rolling_upgrade -- --nocapture
done

#!/bin/bash
# scripts/packaging/cross.sh ARGUMENTS...   cargo build ARGUMENTS, for aarch64 on another architecture
#
# Installs the toolchain on first use. The output is in $CARGO_TARGET_DIR/cross/aarch64-unknown-linux-gnu.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
cd "$checkout"
. scripts/env.sh

TARGET=aarch64-unknown-linux-gnu
CONDA_RUST=1.94.0

select_rust() {
  local prefix=$TORC_CACHE_DIR/tools/rust-$CONDA_RUST-cross
  [[ ! -d $(rustc --print target-libdir --target $TARGET) ]] || return 0
  if [[ ! -e $prefix/complete ]]; then
    if rustup target add $TARGET; then return; fi
    command -v micromamba >/dev/null || fail "Rust lacks the target $TARGET. Add it with rustup, or install micromamba."
    echo "cross: installing Rust $CONDA_RUST from conda-forge into $prefix (once)"
    # The dependencies are a C compiler and its libraries; Debian's are used instead.
    micromamba create --quiet --yes --no-deps --prefix "$prefix" --override-channels --channel conda-forge \
      {rust,"rust-std-$(uname -m)-unknown-linux-gnu",rust-std-$TARGET}=$CONDA_RUST
    touch "$prefix/complete"
  fi
  PATH=$prefix/bin:$PATH
}

[[ -z ${ROCKSDB_LIB_DIR:-} ]] || fail "a cross build compiles its own RocksDB: unset ROCKSDB_LIB_DIR"
require_aarch64_tools
select_rust

export CARGO_TARGET_DIR=$CARGO_TARGET_DIR/cross
# rocksdb-c++ writes its groups of sources here. A native build at the same time would overwrite them.
export TORC_CACHE_DIR=$CARGO_TARGET_DIR
install -D scripts/rocksdb-c++ "$CARGO_TARGET_DIR/rocksdb-c++"
export CXX=g++ TORC_CXX=aarch64-linux-gnu-g++ CXX_aarch64_unknown_linux_gnu=$CARGO_TARGET_DIR/rocksdb-c++
export CC_aarch64_unknown_linux_gnu=aarch64-linux-gnu-gcc AR_aarch64_unknown_linux_gnu=aarch64-linux-gnu-ar
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
headers=$(aarch64-linux-gnu-gcc -print-file-name=include)
export BINDGEN_EXTRA_CLANG_ARGS_aarch64_unknown_linux_gnu="-nostdinc -isystem $headers -isystem /usr/aarch64-linux-gnu/include"

# Cargo compares modification times, so it would reuse another checkout's newer build.
if [[ $(cat "$CARGO_TARGET_DIR/checkout" 2>/dev/null) != "$checkout" ]]; then
  rm -rf "$CARGO_TARGET_DIR"/{.,$TARGET}/*/.fingerprint/torc-*
  echo "$checkout" >"$CARGO_TARGET_DIR/checkout"
fi
exec cargo build --target $TARGET "$@"

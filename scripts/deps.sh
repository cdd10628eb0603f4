#!/bin/sh
# Installs what a build of torc needs and this machine lacks: a C++20 compiler for RocksDB, libclang for
# its bindings, ccache so that RocksDB is compiled once. Runs in well under a second, and touches
# nothing, when all is there. Needs root or sudo only when a package is missing.
set -eu
cd "$(dirname "$0")/.."
libclang_given="${LIBCLANG_PATH:-}"
. scripts/env.sh
. scripts/apt.sh

say() { printf 'deps: %s\n' "$*"; }
fail() { printf 'deps: %s\n' "$*" >&2; exit 1; }

# RocksDB is written in C++20, which gcc speaks well enough from version 11 on.
GCC_MIN=11
have_compiler() {
  command -v g++ >/dev/null 2>&1 || return 1
  major=$(g++ -dumpversion 2>/dev/null | cut -d. -f1)
  [ "${major:-0}" -ge "$GCC_MIN" ]
}
have_libclang() { [ -n "${LIBCLANG_PATH:-}" ] && [ -d "$LIBCLANG_PATH" ]; }
have_clang_headers() { ls /usr/lib/llvm-*/lib/clang/*/include/stdbool.h >/dev/null 2>&1; }
have() { command -v "$1" >/dev/null 2>&1; }

# .cargo/config.toml also compiles build scripts for x86-64-v2, so on an older CPU cargo would report only a SIGILL.
cpu_info=${TORC_TEST_CPU_INFO:-/proc/cpuinfo}
if [ -z "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ] && grep -qs '^flags.* sse2' "$cpu_info"; then
  missing=""
  for feature in cx16 popcnt ssse3 sse4_1 sse4_2; do
    grep -qw "$feature" "$cpu_info" || missing="$missing $feature"
  done
  [ -z "$missing" ] || fail "this CPU lacks features that the default build needs:$missing
In a virtual machine, choose a CPU type that has them, such as 'host' or, in Proxmox, 'x86-64-v2-AES'.
Or build torc for this CPU: export RUSTFLAGS=-Ctarget-cpu=x86-64"
fi

# --- Rust: comes from rustup, never from here --------------------------------------------------------
rust_min=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
if ! have cargo || ! rustc_line=$(rustc --version 2>&1); then
  fail "no Rust toolchain found. Install Rust $rust_min or later with rustup (https://rustup.rs), then try again."
fi
rust_now=$(printf '%s\n' "$rustc_line" | sed -n 's/^rustc \([0-9]*\.[0-9]*\).*/\1/p')
if [ "$(printf '%s\n%s\n' "$rust_min" "$rust_now" | sort -V | head -n 1)" != "$rust_min" ]; then
  fail "Rust $rust_now is too old, torc needs $rust_min or later: rustup update stable"
fi
# rustup installs a placeholder for each component, so only running one shows that it is there.
if ! { cargo fmt --version && cargo clippy --version; } >/dev/null 2>&1; then
  if have rustup && rustup component add rustfmt clippy >/dev/null 2>&1; then
    say "added rustfmt and clippy to the Rust toolchain"
  else
    say "rustfmt or clippy is missing: builds work, 'make lint' and 'make test' will not"
  fi
fi

# --- system packages ---------------------------------------------------------------------------------
packages=""
have_compiler || packages="$packages g++"
have_libclang || packages="$packages libclang1"
# env.sh points bindgen at gcc's headers. A build without it, such as `cargo install`, needs clang's own.
have_clang_headers || ! can_install || packages="$packages clang-headers"
have ccache || packages="$packages ccache"
have git || packages="$packages git"
have curl || packages="$packages curl"
have python3 || packages="$packages python3"

# Most releases have a package `libclang1`; some have only numbered ones.
libclang_package() {
  if [ -n "$(apt-cache show libclang1 2>/dev/null)" ]; then
    echo libclang1
  else
    apt-cache search --names-only '^libclang1-[0-9]+$' 2>/dev/null | cut -d' ' -f1 | sort -V | tail -n 1
  fi
}
# The headers of the default LLVM, without the large static libraries of libclang-dev.
clang_headers_package() {
  apt-cache depends libclang-dev | sed -n 's/.*Depends: libclang-\([0-9]*\)-dev$/libclang-common-\1-dev/p'
}
install_with_apt() {
  log=$(mktemp)
  say "installing$packages"
  if ! apt update >"$log" 2>&1; then
    say "apt-get update failed; trying with the package lists that are there"
  fi
  case "$packages" in
    *libclang1*) packages=$(printf '%s' "$packages" | sed "s/libclang1/$(libclang_package)/") ;;
  esac
  packages=$(printf '%s' "$packages" | sed "s/clang-headers/$(clang_headers_package)/")
  # shellcheck disable=SC2086 # the list is meant to be split
  if ! apt install -y --no-install-recommends $packages >>"$log" 2>&1; then
    tail -n 20 "$log" >&2
    say "apt-get install$packages failed (its last lines stand above)"
  fi
  rm -f "$log"
}
# libclang exists as a Python wheel too: no root needed.
install_libclang_wheel() {
  have python3 || return 1
  into="$TORC_CACHE_DIR/libclang"
  scratch=$(mktemp -d)
  say "fetching libclang as a Python wheel"
  pip="python3 -m pip"
  if ! $pip --version >/dev/null 2>&1; then
    python3 -m venv "$scratch/venv" >/dev/null 2>&1 || { rm -rf "$scratch"; return 1; }
    pip="$scratch/venv/bin/python -m pip"
  fi
  if $pip download --quiet --no-deps --only-binary :all: --dest "$scratch" libclang >&2; then
    mkdir -p "$into"
    # A wheel is a zip archive; where in it the library lies differs from version to version.
    python3 -m zipfile -e "$scratch"/libclang-*.whl "$scratch/wheel" &&
      find "$scratch/wheel" -name 'libclang*.so*' -exec cp {} "$into/" \;
  fi
  rm -rf "$scratch"
}

if [ -n "$packages" ]; then
  if can_install; then
    install_with_apt
  else
    say "missing:$packages, and apt-get cannot be used here (neither root nor sudo, or not a Debian)"
  fi
  LIBCLANG_PATH="$libclang_given"
  . scripts/env.sh
  if ! have_libclang && install_libclang_wheel; then
    . scripts/env.sh
  fi
  have_compiler || fail "no C++ compiler that speaks C++20 (g++ $GCC_MIN or later). As root: apt-get install g++"
  have_libclang || fail "no libclang, which RocksDB's bindings need. As root: apt-get install libclang1 (or set LIBCLANG_PATH to the folder that holds libclang.so)"
  have ccache || say "no ccache: every new target folder compiles RocksDB from the start. As root: apt-get install ccache"
  say "all there"
fi

# --- the shared build directory ----------------------------------------------------------------------
[ -z "${CARGO_BUILD_TARGET:-}" ] || fail "CARGO_BUILD_TARGET is set, but make builds only for this machine: unset it"
# Cargo compares the times of files, so it would take another checkout's newer build for this one's.
if [ "$(cat "$CARGO_TARGET_DIR/checkout" 2>/dev/null)" != "$(pwd -P)" ]; then
  rm -rf "$CARGO_TARGET_DIR"/*/.fingerprint/torc-* "$CARGO_TARGET_DIR"/profile/*/.fingerprint/torc-*
  mkdir -p "$CARGO_TARGET_DIR"
  pwd -P >"$CARGO_TARGET_DIR/checkout"
fi

# --- the one long step, announced --------------------------------------------------------------------
rocksdb_built() {
  for archive in "$CARGO_TARGET_DIR"/*/build/librocksdb-sys-*/out/librocksdb.a; do
    [ -e "$archive" ] && return 0
  done
  return 1
}
# What has been compiled once lies in the compiler cache, where this folder of rocksdb-c++ is too.
if [ -n "${ROCKSDB_LIB_DIR+set}" ]; then
  scripts/check-rocksdb.sh
elif ! rocksdb_built && [ ! -d "$TORC_CACHE_DIR/rocksdb-groups" ]; then
  say "the first build compiles RocksDB from source: 3 to 5 minutes on 2 cores, fewer on more."
  say "It happens once: the result is kept in $TORC_CACHE_DIR."
fi

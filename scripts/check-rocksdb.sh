#!/bin/bash
# Checks that ROCKSDB_LIB_DIR holds the RocksDB release that Cargo.lock expects. The bindings are generated for that
# release, so another one could link and then misbehave.
set -euo pipefail
cd "$(dirname "$0")/.."

wanted=$(sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\([0-9]*\.[0-9]*\).*/\1/p}' Cargo.lock)
directory=${ROCKSDB_LIB_DIR-}
fail() {
  echo "ROCKSDB_LIB_DIR: $*. torc needs RocksDB $wanted; unset the variable to compile it." >&2
  exit 1
}

[[ $directory == /* ]] || fail "'$directory' is not an absolute path"
if [[ -v ROCKSDB_STATIC ]]; then
  [ -e "$directory/librocksdb.a" ] || fail "$directory has no librocksdb.a"
  found=
  for include in "${ROCKSDB_INCLUDE_DIR:-$directory/include}" "$directory/../include" "$directory/../../include"; do
    [ -e "$include/rocksdb/version.h" ] || continue
    found=$(awk '$1 == "#define" && $2 ~ /^ROCKSDB_(MAJOR|MINOR)$/ { printf "%s.", $3 }' "$include/rocksdb/version.h")
    break
  done
  [ -n "$found" ] || fail "no rocksdb/version.h is near $directory; set ROCKSDB_INCLUDE_DIR"
  # Otherwise the last step of the build would fail, with thousands of undefined symbols.
  needed=$(nm --undefined-only "$directory/librocksdb.a" 2>/dev/null || true)
  ! grep -qE ' (BZ2_|deflate|_ZN6snappy|io_uring_)' <<<"$needed" ||
    fail "$directory/librocksdb.a needs a library other than LZ4 and zstd; use the shared library"
else
  [ -e "$directory/librocksdb.so" ] || fail "$directory has no librocksdb.so (for librocksdb.a, set ROCKSDB_STATIC=1)"
  library=$(basename "$(realpath "$directory/librocksdb.so")")
  [[ $library == librocksdb.so.* ]] || fail "$directory/librocksdb.so is not a link to a file with a version in its name"
  found=${library#librocksdb.so.}.
fi
[[ $found == "$wanted".* ]] || fail "$directory has RocksDB ${found%.}"
# Without it, a node would take its own files for damaged.
grep -qa ZSTD_decompress "$directory/${library:-librocksdb.a}" || fail "$directory has a RocksDB that was built without zstd"

#!/bin/sh
# scripts/hot-code-size.sh BINARY: prints the size in bytes of the code that the compiler profile marked as hot.
# A function that no longer matches the profile is not marked, so the size falls as the profile ages.
set -eu
size=$(objdump -h "$1" 2>/dev/null | awk '$2 == ".text.hot" { print $3 }')
if [ -z "$size" ]; then
  echo "$1 has no section of hot code. It needs the compiler profile and Rust's default linker, lld." >&2
  exit 1
fi
echo $((0x$size))

#!/bin/sh
# scripts/hot-code-size.sh BINARY: prints the size in bytes of the code that the compiler profile marked as hot.
# A function that no longer matches the profile is not marked, so the size falls as the profile ages.
set -eu
size=$(objdump -h "$1" 2>/dev/null | awk '$2 == ".text.hot" { print $3 }')
echo $((0x${size:-0}))

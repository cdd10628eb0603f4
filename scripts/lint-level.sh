#!/bin/sh
# Prints the flags with which a warning of clippy or rustdoc fails a check. Each release of Rust adds warnings, so outside
# CI those of a compiler newer than docker/Dockerfile's are only shown.
set -eu
cd "$(dirname "$0")/.."
tested=$(sed -n 's/^FROM rust:\([0-9.]*\).*/\1/p' docker/Dockerfile)
used=$(rustc --version | sed 's/^rustc \([0-9]*\.[0-9]*\).*/\1/')
if [ -n "${CI:-}" ] || printf '%s\n' "$used" "$tested" | sort --version-sort --check=quiet; then
  echo "-D warnings"
fi

#!/bin/sh
# cargo build --release ARGUMENTS, laid out for what torc does most.
#
#   scripts/release.sh -p torc
#
# A profile of a cluster at work (scripts/profile.sh) tells the compiler which code runs together. It fits the compiler
# that it was made with; with another one, or on another kind of machine, this is a plain release build, or an
# error if NEEDS_PROFILE is set.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh

target=x86_64-unknown-linux-gnu
profile=scripts/profile/$("${RUSTC:-rustc}" -vV | sed -n 's/^release: //p').profdata.gz
if [ ! -e "$profile" ] || [ "$("${RUSTC:-rustc}" -vV | sed -n 's/^host: //p')" != "$target" ]; then
  if [ -n "${NEEDS_PROFILE:-}" ]; then
    echo "release: no compiler profile fits $("${RUSTC:-rustc}" --version) on this machine. There is one for Rust" \
      "$(basename scripts/profile/*.profdata.gz .profdata.gz) on $target. WITHOUT_PROFILE=1 packages a slower binary." >&2
    exit 1
  fi
  echo "release: building without a compiler profile: there is none for this compiler" >&2
elif [ -n "${RUSTFLAGS+set}${CARGO_ENCODED_RUSTFLAGS+set}" ]; then
  if [ -n "${NEEDS_PROFILE:-}" ]; then
    echo "release: RUSTFLAGS replaces the flags of the compiler profile. Unset it, or pass WITHOUT_PROFILE=1." >&2
    exit 1
  fi
  echo "release: building without the compiler profile: RUSTFLAGS replaces its flags" >&2
else
  export TORC_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}" RUSTC_WRAPPER="$PWD/scripts/stable-rustc"
  # A copy under a name of its own: cargo compiles again when this name changes, not when the checkout's does.
  copy=$TORC_CACHE_DIR/tools/$(sha256sum "$profile" | cut -c 1-16).profdata
  if [ ! -e "$copy" ]; then
    mkdir -p "$TORC_CACHE_DIR/tools"
    gzip -dc "$profile" >"$copy.$$" && mv "$copy.$$" "$copy"
  fi
  # Code that has changed since the profile was made is compiled without it, and nothing is said about that.
  set -- --config "target.$target.rustflags = ['-Cprofile-use=$copy', '-Cllvm-args=-no-pgo-warn-mismatch']" "$@"
fi
exec cargo build --release "$@"

#!/usr/bin/env bash
# For maintainers: profiles a cluster at work, for scripts/release.sh.
#
# Worth it after changes to what each request runs through, and due when the compiler is a new one. Takes the time of
# two release builds and three minutes. Needs llvm-profdata of the compiler's LLVM (`rustup component add llvm-tools`), or
# the path of one in LLVM_PROFDATA. Profile-guided optimisation: https://doc.rust-lang.org/rustc/profile-guided-optimization.html
set -euo pipefail
cd "$(dirname "$0")/.."
. scripts/env.sh

target=x86_64-unknown-linux-gnu
[ "$(rustc -vV | sed -n 's/^host: //p')" = "$target" ] || { echo "profile.sh: profiles are made on $target" >&2; exit 1; }
merge=${LLVM_PROFDATA:-$(rustc --print sysroot)/lib/rustlib/$target/bin/llvm-profdata}
[ -x "$merge" ] || { echo "profile.sh: no $merge: run 'rustup component add llvm-tools', or set LLVM_PROFDATA" >&2; exit 1; }

raw=$CARGO_TARGET_DIR/profile/raw
# The counters are inserted before link-time optimization, so this build needs neither that nor line tables.
RUSTC_WRAPPER=$PWD/scripts/stable-rustc cargo build --release -p torc --target-dir "$CARGO_TARGET_DIR/profile" \
  --config profile.release.lto=false --config profile.release.debug=false \
  --config "target.$target.rustflags = ['-Cprofile-generate=$raw']"
# Build scripts were measured too.
rm -rf "$raw"
scripts/bench/train.py "$CARGO_TARGET_DIR/profile/release/torc"

mkdir -p scripts/profile
rm -f scripts/profile/*.profdata.gz
out=scripts/profile/$(rustc -vV | sed -n 's/^release: //p').profdata
"$merge" merge --sparse -o "$out" "$raw"
gzip --best --no-name "$out"

# `make dist` compares later builds with this one, to detect an outdated profile.
NEEDS_PROFILE=1 scripts/release.sh -p torc
hot=$(scripts/hot-code-size.sh "$CARGO_TARGET_DIR/release/torc")
echo "$hot" >scripts/profile/hot-code-size
echo "wrote $out.gz and scripts/profile/hot-code-size"

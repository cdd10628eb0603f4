# shellcheck shell=sh
# Source this file after scripts/env.sh. `ensure_nextest` puts a recent enough cargo-nextest on PATH, installing
# it into the cache if necessary. Needs no root.

nextest_min=$(sed -n 's/^nextest-version = "\(.*\)"$/\1/p' .config/nextest.toml)

have_nextest() {
  nextest_found=$(cargo nextest --version 2>/dev/null | awk 'NR == 1 { print $2 }')
  printf '%s\n' "$nextest_min" "${nextest_found:-0}" | sort --version-sort --check=quiet
}

ensure_nextest() {
  have_nextest && return
  nextest_root=$TORC_CACHE_DIR/tools/nextest
  export PATH="$nextest_root/bin:$PATH"
  have_nextest && return
  if command -v micromamba >/dev/null 2>&1; then
    echo "nextest: installing from conda-forge into $nextest_root (once)"
    micromamba create --quiet --yes --prefix "$nextest_root" --override-channels --channel conda-forge \
      "cargo-nextest>=$nextest_min" && have_nextest && return
  fi
  echo "nextest: compiling cargo-nextest $nextest_min into $nextest_root (once, a few minutes)"
  CARGO_TARGET_DIR="$nextest_root/build" CARGO_PROFILE_DEV_DEBUG=0 \
    cargo install --quiet --locked --debug --force --no-default-features --features default-no-update \
    --root "$nextest_root" --version "$nextest_min" cargo-nextest || return
  rm -rf "$nextest_root/build"
}

#!/bin/bash
# Runs actionlint on the GitHub workflows, after installing it into the cache on first use.
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/env.sh

VERSION=1.7.12
prefix=$TORC_CACHE_DIR/tools/actionlint-$VERSION
PATH=$prefix/bin:$PATH
if ! command -v actionlint >/dev/null; then
  if ! command -v micromamba >/dev/null; then
    echo "SKIPPED: install actionlint or micromamba to check the GitHub workflows"
    exit 0
  fi
  micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "actionlint=$VERSION"
fi
exec actionlint .github/workflows/*.yml

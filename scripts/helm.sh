#!/bin/sh
# Installs Helm from conda-forge into the cache, for the tests of the chart. Debian does not package it.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh

if command -v helm >/dev/null || [ -x "$TORC_CACHE_DIR/helm/bin/helm" ]; then
  exit 0
elif command -v micromamba >/dev/null; then
  micromamba create --quiet --yes --prefix "$TORC_CACHE_DIR/helm" --channel conda-forge kubernetes-helm=4.2.0
else
  echo "helm: install Helm or micromamba to test the chart"
fi

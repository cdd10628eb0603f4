#!/bin/sh
# Installs Helm from conda-forge into the cache, for the tests of the chart. Debian does not package it.
# With --cluster, installs Helm 3 and 4, a Kubernetes control plane and BusyBox instead, and prints their directory.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh

helm3=3.19.0
helm4=4.2.0
kubernetes=1.34.3
create() { micromamba create --quiet --yes --channel conda-forge --prefix "$@" >&2; }

if [ "${1:-}" = --cluster ]; then
  tools=$TORC_CACHE_DIR/tools/kubernetes-$kubernetes-helm-$helm3-$helm4
  mkdir -p "$tools"
  exec 9>"$tools.lock"
  flock 9
  if [ ! -e "$tools/complete" ]; then
    command -v micromamba >/dev/null || { echo "helm: install micromamba to test the chart in a cluster" >&2; exit 1; }
    create "$tools/kubernetes" "kubernetes-server=$kubernetes" "kubernetes-client=$kubernetes" etcd=3.4.16
    create "$tools/helm3" "kubernetes-helm=$helm3"
    create "$tools/helm4" "kubernetes-helm=$helm4"
    # Only unpacked, because installing it would replace the system's BusyBox.
    (cd "$tools" && apt-get -qq download busybox-static && dpkg-deb --extract busybox-static_*.deb busybox) >&2
    touch "$tools/complete"
  fi
  echo "$tools"
elif command -v helm >/dev/null || [ -x "$TORC_CACHE_DIR/helm/bin/helm" ]; then
  exit 0
elif command -v micromamba >/dev/null; then
  create "$TORC_CACHE_DIR/helm" "kubernetes-helm=$helm4"
else
  echo "helm: install Helm or micromamba to test the chart"
fi

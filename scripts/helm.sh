#!/bin/sh
# Installs Helm into the cache, from conda-forge or else its official release, for the tests of the chart. Debian lacks it.
# With --cluster, installs Helm 3 and 4, a Kubernetes control plane and BusyBox instead, and prints their directory.
set -eu
cd "$(dirname "$0")/.."
. scripts/env.sh

helm3=3.19.0
helm4=4.2.0
kubernetes=1.34.3
create() { micromamba create --quiet --yes --channel conda-forge --prefix "$@" >&2; }

# The checksums are those of $helm3.
download() {
  case $(uname -sm) in
    "Linux x86_64") platform=linux-amd64 sum=a7f81ce08007091b86d8bd696eb4d86b8d0f2e1b9f6c714be62f82f96a594496 ;;
    "Linux aarch64") platform=linux-arm64 sum=440cf7add0aee27ebc93fada965523c1dc2e0ab340d4348da2215737fc0d76ad ;;
    *) return 1 ;;
  esac
  echo "helm: fetching Helm $helm3 (once)"
  mkdir -p "$TORC_CACHE_DIR/helm/bin" && work=$(mktemp -d "$TORC_CACHE_DIR/helm/download.XXXXXX") || return
  trap 'rm -rf "$work"' EXIT
  curl -fsSL --connect-timeout 20 --max-time 600 -o "$work/archive" "https://get.helm.sh/helm-v$helm3-$platform.tar.gz" &&
    echo "$sum  $work/archive" | sha256sum --check --quiet &&
    tar -xzf "$work/archive" -C "$work" --no-same-owner "$platform/helm" &&
    mv "$work/$platform/helm" "$TORC_CACHE_DIR/helm/bin/"
}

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
elif ! download; then
  echo "helm: cannot fetch Helm; install it or micromamba to test the chart" >&2
  exit 1
fi

#!/bin/sh
# run.sh TORC_BINARY SCENARIO: runs a scenario of scenarios.py, as root. Installs its tools on first use.
set -eu
torc=$(realpath "$1")
here=$(realpath "$(dirname "$0")")
cd "$here/../../../../../.."
. scripts/env.sh
tools=$(scripts/helm.sh --cluster)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
# The namespaces have no route to the outside. All processes and mounts end with them.
unshare --net --pid --mount-proc --kill-child \
  env -i HOME="$work" TOOLS="$tools" TORC="$torc" PATH="$PATH:/usr/sbin:/sbin" python3 -Bu "$here/scenarios.py" "$2"

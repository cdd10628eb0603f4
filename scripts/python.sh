#!/bin/sh
# scripts/python.sh ARGUMENTS...   Python with the packages of scripts/requirements.txt, or of the file in REQUIREMENTS
#
# Creates a virtual environment in the cache on first use. Exits with 69 (EX_UNAVAILABLE) if that fails.
set -eu
scripts=$(dirname "$0")
# shellcheck source=scripts/env.sh
. "$scripts/env.sh"

requirements=${REQUIREMENTS:-$scripts/requirements.txt}
key=$({ python3 --version && cat "$requirements"; } | sha256sum | cut -c1-12)
venv=$TORC_CACHE_DIR/tools/python-$key

install() {
  flock -w 600 9 || return
  [ ! -e "$venv/complete" ] || return 0
  echo "python: installing $requirements into $venv (once)"
  python3 -m venv --clear "$venv" &&
    "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --requirement "$requirements" &&
    touch "$venv/complete"
}

mkdir -p "$TORC_CACHE_DIR/tools"
install >&2 9>"$venv.lock" || exit 69
exec "$venv/bin/python" "$@"

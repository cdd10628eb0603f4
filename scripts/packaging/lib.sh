# shellcheck shell=bash
# Shared by the scripts in this directory.

checkout=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# shellcheck source=scripts/apt.sh
. "$checkout/scripts/apt.sh"

fail() {
  echo "$(basename "$0" .sh): $*" >&2
  exit 1
}

# require COMMAND PACKAGE: installs the Debian package if the command is missing.
require() {
  ! command -v "$1" >/dev/null || return 0
  can_install || fail "$1 is missing. As root: apt-get install $2"
  { apt update && apt install -y --no-install-recommends "$2"; } >&2 || fail "cannot install $2"
}

# Installs what compiles, inspects and runs aarch64 programs on another architecture.
require_aarch64_tools() {
  require aarch64-linux-gnu-g++ g++-aarch64-linux-gnu
  require qemu-aarch64 qemu-user
  export QEMU_LD_PREFIX=/usr/aarch64-linux-gnu
}

# write_checksums DIRECTORY: one SHA256SUMS over all of torc's packages there.
write_checksums() (
  cd "$1" || exit
  find . -maxdepth 1 -type f -name 'torc[-_]*' -printf '%P\0' | LC_ALL=C sort -z | xargs -0 sha256sum >SHA256SUMS
)

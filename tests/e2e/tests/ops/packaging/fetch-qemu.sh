#!/bin/bash
# Unpacks qemu-user from Debian 12's backports into ./qemu, without changing the machine's apt sources.
# Debian 12's own version, 7.2, rejects PR_SET_CHILD_SUBREAPER, which `torc lock` needs.
set -euo pipefail
mkdir -p qemu/{lists,parts}
cd qemu
echo 'deb http://deb.debian.org/debian bookworm-backports main' >sources.list
apt=(apt-get -qq -o "Dir::Etc::SourceList=$PWD/sources.list" -o "Dir::Etc::SourceParts=$PWD/parts"
  -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD")
"${apt[@]}" update
"${apt[@]}" download qemu-user/bookworm-backports
dpkg-deb --fsys-tarfile qemu-user_*.deb | tar -x --strip-components 3 ./usr/bin/qemu-aarch64

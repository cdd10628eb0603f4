#!/bin/sh
# Starts systemd with a writable view of the container's own cgroup, which Docker mounts read-only.
set -eu
[ $$ -eq 1 ] || { echo "boot: this must be a container's first process" >&2; exit 1; }
umount --recursive /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
# Processes outside the container are listed as 0.
if grep -qx 0 /sys/fs/cgroup/cgroup.procs; then
  echo "boot: the container has no cgroup v2 of its own" >&2
  exit 1
fi
exec /lib/systemd/systemd

#!/bin/bash
# scripts/packaging/test-deb.sh DEB   runs systemd/scenario.sh on the package, in a container with systemd as PID 1
#
# The container is not privileged. It has no network, devices or files of the host, and /sys and /proc/sys are
# read-only. It gets CAP_SYS_ADMIN and no AppArmor profile, because the units' sandboxes need to mount.
set -euo pipefail
. "$(dirname "$0")/lib.sh"
[[ $# -eq 1 && -f $1 ]] || fail "usage: $0 DEB"
files=$checkout/scripts/packaging/systemd

"$checkout/docker/offline/images.sh" build debian
debian=$(sed -n 's/^ARG DEBIAN_IMAGE=//p' "$checkout/docker/Dockerfile")
docker build --quiet --network host --build-arg "DEBIAN_IMAGE=$debian" --tag torc-test-systemd "$files"
container=$(docker create --network none --cgroupns private --cap-add SYS_ADMIN --cap-drop MKNOD \
  --security-opt apparmor=unconfined --tmpfs /run --tmpfs /run/lock torc-test-systemd)
trap 'docker rm --force "$container" >/dev/null' EXIT
docker cp "$1" "$container:/torc.deb"
docker cp "$files/scenario.sh" "$container:/"

for phase in first_boot second_boot; do
  docker start "$container" >/dev/null
  if ! docker exec "$container" timeout 600 /scenario.sh $phase; then
    docker logs "$container"
    docker exec "$container" journalctl --no-pager --lines 60
    fail "$phase failed"
  fi
  docker stop -t 90 "$container" >/dev/null
done

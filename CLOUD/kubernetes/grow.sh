#!/bin/sh
# Expands the volume of every pod to SIZE, such as 200Gi, while the pods run. Rerun it after an interruption.
#
#   NAMESPACE      default torc
#   WAIT_SECONDS   timeout for each volume, default 900
set -eu
case "$# ${1:-}" in
  "1 "[0-9]*) size=$1 ;;
  *) echo "usage: [NAMESPACE=torc] [WAIT_SECONDS=900] $0 SIZE" >&2; exit 2 ;;
esac

k() { kubectl --namespace "${NAMESPACE:-torc}" "$@"; }
request() {
  k patch persistentvolumeclaim "$@" --patch "{\"spec\":{\"resources\":{\"requests\":{\"storage\":\"$size\"}}}}"
}
# A driver may round the size up, so the quantities are compared as numbers.
is_expanded() {
  sizes=$(k get persistentvolumeclaim "$1" \
    --output 'jsonpath={.status.capacity.storage} {.spec.resources.requests.storage}') || exit 1
  echo "$sizes" | awk '
    function bytes(size) {
      if (!match(size, /[mkKMGTP]/)) return size + 0
      if (size ~ /m/) return size / 1000
      return size * (size ~ /i/ ? 1024 : 1000) ^ index("KMGTP", toupper(substr(size, RSTART, 1)))
    }
    { exit !(NF == 2 && bytes($1) >= bytes($2)) }'
}

replicas=$(k get statefulset torc --output 'jsonpath={.spec.replicas}')
[ "$replicas" -gt 0 ] || { echo "nothing was changed: the StatefulSet has no pods, and volumes only grow while in use" >&2; exit 1; }
claims=$(seq -f data-torc-%g 0 $((replicas - 1)))
for claim in $claims; do
  request "$claim" --dry-run=server >/dev/null || {
    echo "nothing was changed. Volumes cannot shrink, and only grow if their storage class has allowVolumeExpansion" >&2
    exit 1
  }
done
for claim in $claims; do
  request "$claim"
  deadline=$(($(date +%s) + ${WAIT_SECONDS:-900}))
  until is_expanded "$claim"; do
    if [ "$(date +%s)" -ge "$deadline" ]; then
      k describe persistentvolumeclaim "$claim" >&2
      echo "timed out waiting for $claim to grow: see its conditions and events above, then rerun this command" >&2
      exit 1
    fi
    sleep 1
  done
done
echo "all volumes have $size"

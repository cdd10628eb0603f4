#!/bin/sh
# Brings the cluster to COUNT nodes, one at a time: a new one joins the ring and takes its share; one that goes
# leaves the ring first, and only then its pod and its volume go.
#
#   CLOUD/kubernetes/scale.sh COUNT [--accept-rollback-risk]
#
# It refuses to scale a Helm release that it cannot protect from rollbacks, unless the option is given.
# The count is also written into statefulset.yaml, from where `kubectl apply` would set it back: commit that file.
# After an interruption, at whatever point, give the same command again.
set -eu
manifest=$(dirname "$0")/statefulset.yaml
count=${1:-}
case $count in
  '' | *[!0-9]*) echo "usage: $0 COUNT [--accept-rollback-risk]" >&2; exit 2 ;;
esac
[ "$count" -ge 3 ] || { echo "with fewer than 3 nodes a key has fewer than 3 replicas" >&2; exit 2; }

k() { kubectl --namespace "${NAMESPACE:-torc}" "$@"; }
# shellcheck source=CLOUD/kubernetes/zones.sh
. "$(dirname "$0")/zones.sh"
# shellcheck source=CLOUD/kubernetes/revisions.sh
. "$(dirname "$0")/revisions.sh"
on() { k exec torc-0 --container torc -- torc "$@"; }
replicas() { k get statefulset torc --output jsonpath='{.spec.replicas}'; }
prefix=$(k get statefulset torc --output jsonpath='{.metadata.annotations.torc-node-prefix}')
has_claim() {
  claim=$(k get persistentvolumeclaim "data-$1" --ignore-not-found --output name) || exit 1
  [ -n "$claim" ]
}
# Whether a pod's node is in the ring, or on its way in or out. A cluster that does not answer ends the
# script: it must not be taken for one that does not know the node.
is_member() {
  ring=$(on ring show) || exit 1
  # With their dots, the addresses of another region's pods are not mistaken for names.
  printf '%s\n' "$ring" | tr -c 'A-Za-z0-9_.-' '\n' | grep -qx -- "$prefix$1"
}

# Runs a script in a pod, where $marker is the file that fails the readiness probe.
with_marker() { k exec "$1" --container torc -- sh -c "marker=\$TORC_DATA.draining; $2"; }

# Takes a pod out of the service while its node is still a member. Connections that clients keep open would outlast
# that, so the pod is also restarted, which closes them gracefully.
drain() {
  drained=$(with_marker "$1" "[ ! -e \"\$marker\" ] || echo yes")
  if [ -z "$drained" ]; then
    on status --until healthy --timeout 2m
    on status --safe-to-stop "$prefix$1"
    with_marker "$1" "touch \"\$marker\""
    k delete pod "$1" --timeout=2m
    k wait --for=create "pod/$1" --timeout=2m
    k wait --for='jsonpath={.status.containerStatuses[0].started}=true' "pod/$1" --timeout=15m
    on status --until healthy --timeout 15m
  fi
}

# Records a count in Helm's revisions and the manifest. It is never below the live count, or applying them would remove members.
note() {
  record_in_revisions "$1"
  [ "${NAMESPACE:-torc}" = torc ] || return 0 # the manifest describes no other namespace
  sed "s/^  replicas: .*/  replicas: $1/" "$manifest" >"$manifest.new"
  mv "$manifest.new" "$manifest"
}

# What an earlier run, or a hand, has left behind: a claim without a pod.
finish() {
  left=torc-$1
  has_claim "$left" || return 0
  if is_member "$left"; then
    echo "$left was taken away without having left the ring: bring it back (kubectl --namespace ${NAMESPACE:-torc} scale statefulset torc --replicas=$(($1 + 1))), then give this command again" >&2
    exit 1
  fi
  k wait --for=delete "pod/$left" --timeout=2m
  k delete persistentvolumeclaim "data-$left"
}

# Creates a new pod's claim with the size of torc-0's, because the claim template keeps its size after grow.sh.
create_claim() {
  size=$(k get persistentvolumeclaim data-torc-0 --output jsonpath='{.spec.resources.requests.storage}')
  template=$(k get statefulset torc --output jsonpath='{.spec.volumeClaimTemplates[0]}')
  printf '%s\n' "$template" |
    sed -e "s/\"name\":\"data\"/\"name\":\"data-$1\"/" -e "s/\"storage\":\"[^\"]*\"/\"storage\":\"$size\"/" |
    k create --filename -
}

check_revisions "${2:-}"
now=$(replicas)
finish "$now"
note "$now"
# An interrupted scale-in may have drained a pod that is now to stay.
if [ "$now" -gt 3 ] && [ "$now" -le "$count" ] && is_member "torc-$((now - 1))"; then
  with_marker "torc-$((now - 1))" "rm -f \"\$marker\""
fi
while [ "$now" -lt "$count" ]; do
  new=torc-$now
  on status --until healthy --timeout 2m
  has_claim "$new" || create_claim "$new"
  note $((now + 1))
  k scale statefulset torc --current-replicas="$now" --replicas=$((now + 1))
  k wait --for=create "pod/$new" --timeout=2m
  # Ready as soon as it is taken in; its share may still be on its way.
  k wait --for=condition=Ready "pod/$new" --timeout=15m
  on ring follow
  warn_without_zone "$new"
  now=$((now + 1))
done
while [ "$now" -gt "$count" ]; do
  leaver=torc-$((now - 1))
  if is_member "$leaver"; then
    drain "$leaver"
    # Follows until the data is elsewhere and a majority has stored the new ring; fails when it was taken back.
    on ring leave "$prefix$leaver" --yes
    # The node may need ten minutes to publish its remaining change feed events.
    k wait --for='jsonpath={.status.containerStatuses[0].lastState.terminated.reason}' "pod/$leaver" --timeout=11m
  fi
  # The node has stopped by itself. Kubernetes starts its container again, which says that it was removed.
  k scale statefulset torc --current-replicas="$now" --replicas=$((now - 1))
  now=$((now - 1))
  note "$now"
  finish "$now"
done
on status --until healthy --timeout 10m

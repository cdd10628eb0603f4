# shellcheck shell=sh
# Sourced by scale.sh, which defines `k`. Helm stores each revision with its pod count, and a rollback would restore it.

# A revision is gzipped JSON, which Helm and Kubernetes each encode in base64.
decode_revision() { printf %s "$1" | base64 -d | base64 -d | gzip -d; }

# set_revision_replicas SECRET COUNT
set_revision_replicas() {
  stored=$(k get "$1" --output 'jsonpath={.metadata.resourceVersion} {.data.release}')
  old=$(decode_revision "${stored#* }")
  # The service's name tells torc's StatefulSet from others in a parent chart. A post-renderer may have sorted the fields.
  field='\(\\n  replicas: \)[0-9]*\(\(\\n  [^\\]*\)*\\n  serviceName: torc-peers\\n\)'
  if ! printf '%s\n' "$old" | grep -q "$field"; then
    echo "warning: found no pod count in $1; do not roll back to that revision" >&2
    is_recorded=false
    return
  fi
  new=$(printf '%s\n' "$old" | sed "s/$field/\\1$2\\2/")
  [ "$new" != "$old" ] || return 0
  encoded=$(printf %s "$new" | gzip | base64 | tr -d '\n' | base64 | tr -d '\n')
  [ "$(decode_revision "$encoded")" = "$new" ] || { echo "cannot encode $1; it is unchanged" >&2; exit 1; }
  # The version makes this fail if Helm has changed the revision meanwhile.
  printf '{"metadata":{"resourceVersion":"%s"},"data":{"release":"%s"}}' "${stored%% *}" "$encoded" |
    k patch "$1" --type merge --patch-file /dev/stdin >/dev/null
}

is_denied() { k auth can-i "$1" secrets | grep -q '^no'; }

# Writes a pod count into all revisions, if the cluster is a Helm release. The subshell protects the caller's variables.
record_in_revisions() (
  release=$(k get statefulset torc --output jsonpath='{.metadata.annotations.meta\.helm\.sh/release-name}')
  [ -n "$release" ] || return 0
  revisions=
  if ! is_denied list && ! is_denied get && ! is_denied patch; then
    revisions=$(k get secret --selector "owner=helm,name=$release" --output name)
  fi
  if [ -z "$revisions" ]; then
    echo "warning: cannot change Helm's Secrets, so a rollback can remove pods unless replicaGuard.enabled=true;" \
      "see Rollbacks in CLOUD/kubernetes/README.md" >&2
    return
  fi
  is_recorded=true
  for revision in $revisions; do
    set_revision_replicas "$revision" "$1"
  done
  # Tells the chart that the release needs no admission policy.
  [ "$is_recorded" = false ] || k annotate --overwrite statefulset torc "torc-recorded-replicas=$1" >/dev/null
)

# shellcheck shell=sh
# Sourced by scale.sh, which defines `k`. Helm stores each revision with its pod count, and a rollback would restore it.

# A revision is gzipped JSON, which Helm and Kubernetes each encode in base64.
decode_revision() { printf %s "$1" | base64 -d | base64 -d | gzip -d; }

# The service's name tells torc's StatefulSet from others in a parent chart. A post-renderer may have sorted the fields.
count_field='\(\\n  replicas: \)[0-9]*\(\(\\n  [^\\]*\)*\\n  serviceName: torc-peers\\n\)'

list_revisions() { k get secret --selector "owner=helm,name=$release" --output name; }

# Reads a Secret into $stored, and its revision into $old.
read_revision() {
  stored=$(k get "$1" --output 'jsonpath={.metadata.resourceVersion} {.data.release}')
  old=$(decode_revision "${stored#* }")
}

has_count() { printf '%s\n' "$old" | grep -q "$count_field"; }

# set_revision_replicas SECRET COUNT
set_revision_replicas() {
  read_revision "$1"
  if ! has_count; then
    echo "warning: found no pod count in $1; do not roll back to that revision" >&2
    is_recorded=false
    return
  fi
  new=$(printf '%s\n' "$old" | sed "s/$count_field/\\1$2\\2/")
  [ "$new" != "$old" ] || return 0
  encoded=$(printf %s "$new" | gzip | base64 | tr -d '\n' | base64 | tr -d '\n')
  [ "$(decode_revision "$encoded")" = "$new" ] || { echo "cannot encode $1; it is unchanged" >&2; exit 1; }
  # The version makes this fail if Helm has changed the revision meanwhile.
  printf '{"metadata":{"resourceVersion":"%s"},"data":{"release":"%s"}}' "${stored%% *}" "$encoded" |
    k patch "$1" --type merge --patch-file /dev/stdin >/dev/null
}

is_denied() { k auth can-i "$1" "$2" | grep -q '^no'; }

# Whether the chart's admission policy is in place. Without the right to read it, a dry run shows its effect.
has_guard() {
  k get validatingadmissionpolicy,validatingadmissionpolicybinding "torc-replica-guard-${NAMESPACE:-torc}" >/dev/null 2>&1 ||
    k patch statefulset torc --dry-run=server --type merge --patch '{"spec":{"replicas":1}}' 2>&1 | grep -q torc-replica-guard
}

# check_revisions OPTION
# Exits if a rollback could remove pods after scaling, unless the option accepts that. It changes nothing.
check_revisions() {
  can_record=false
  release=$(k get statefulset torc --output jsonpath='{.metadata.annotations.meta\.helm\.sh/release-name}')
  [ -n "$release" ] || return 0
  obstacle=
  if is_denied list secrets || is_denied get secrets || is_denied patch secrets; then
    obstacle="you may not list, get and patch Secrets"
  else
    revisions=$(list_revisions)
    if [ -n "$revisions" ]; then can_record=true; else obstacle="they are not in this namespace's Secrets"; fi
    for revision in $revisions; do
      read_revision "$revision"
      has_count || obstacle="found no pod count in $revision"
    done
  fi
  if [ -n "$obstacle" ] && ! has_guard; then
    risk="cannot update Helm's revisions ($obstacle), so a helm rollback could remove members of the ring"
    if [ "$1" != --accept-rollback-risk ]; then
      echo "$risk. Nothing was changed. Upgrade the release with --set replicaGuard.enabled=true, or add" \
        "--accept-rollback-risk after the count; see Rollbacks in CLOUD/kubernetes/README.md" >&2
      exit 1
    fi
    echo "warning: $risk" >&2
  fi
  can_annotate=true
  if [ "$can_record" = true ] && is_denied patch statefulsets/torc; then
    can_annotate=false
    [ -n "$obstacle" ] || echo "note: you may not patch the StatefulSet. If helm upgrade asks for cluster-wide rights," \
      "it is safe to pass --set replicaGuard.enabled=false" >&2
  fi
}

# Writes a pod count into all revisions, if check_revisions has found any. The subshell protects the caller's variables.
record_in_revisions() (
  [ "$can_record" = true ] || return 0
  revisions=$(list_revisions)
  is_recorded=true
  for revision in $revisions; do
    set_revision_replicas "$revision" "$1"
  done
  # Tells the chart that the release needs no admission policy.
  if [ "$is_recorded" = true ] && [ "$can_annotate" = true ]; then
    k annotate --overwrite statefulset torc "torc-recorded-replicas=$1" >/dev/null
  fi
)

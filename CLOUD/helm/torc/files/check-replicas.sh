# shellcheck shell=sh
# Refuses a rollback that would change the number of pods, before Helm changes anything.
#
#   NAMESPACE, RELEASE   the release
#   REPLICAS             the number of pods in the target revision
#   RECORDS              the names of the Secrets in which Helm may have recorded this rollback, oldest first
set -eu
k() { kubectl --namespace "$NAMESPACE" "$@"; }
set_field() { k get statefulset torc --ignore-not-found --output "jsonpath={$1}"; }

live=$(set_field .spec.replicas)
[ "$live" != "$REPLICAS" ] || exit 0
if [ -n "$live" ]; then
  size=$(set_field .metadata.annotations.torc-storage-size)
  echo "rollback refused: that revision has $REPLICAS pods, but the cluster has $live. Apply its values instead:"
  command="upgrade $RELEASE CLOUD/helm/torc --reset-values${size:+ --set storage.size=$size}"
else
  echo "rollback refused: the release is uninstalled, so its number of pods is unknown. Install it again:"
  command="install $RELEASE CLOUD/helm/torc --replace"
fi
echo "  helm --namespace $NAMESPACE get values $RELEASE --revision REVISION --all --output yaml >revision.yaml"
echo "  helm --namespace $NAMESPACE $command --values revision.yaml --timeout 30m"

# After a failed hook, Helm leaves its record of the rollback pending, which blocks all upgrades.
# shellcheck disable=SC2086 # a list of names
newest=$(k get secret $RECORDS --ignore-not-found --no-headers \
  --output custom-columns=:.metadata.name,:.metadata.labels.status | tail -n 1)
case $newest in
  *" pending-rollback") k delete secret "${newest%% *}" --wait=false >/dev/null ;;
  *) echo "First clear the status pending-rollback: see Troubleshooting in CLOUD/kubernetes/README.md." ;;
esac
exit 1

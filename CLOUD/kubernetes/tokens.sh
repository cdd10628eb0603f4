#!/bin/sh
# tokens.sh generate PKI_FOLDER   creates the missing Secrets torc-NAME, each with `token` and `ca.pem`
# tokens.sh register              registers their tokens in the running cluster
# Both are idempotent. bring-up.sh runs them for a new cluster.
set -eu
k() { kubectl --namespace "${NAMESPACE:-torc}" "$@"; }

for token in admin:admin metrics:metrics backup:admin; do
  name=${token%:*}
  case "$# ${1:-}" in
    "2 generate")
      existing=$(k get secret "torc-$name" --ignore-not-found --output name)
      [ -n "$existing" ] || od -An -N24 -tx1 /dev/urandom | tr -d ' \n' |
        k create secret generic "torc-$name" --from-file=token=/dev/stdin --from-file=ca.pem="$2/ca.pem"
      ;;
    "1 register")
      [ "$name" != admin ] || continue # the nodes register it themselves
      secret=$(k get secret "torc-$name" --output 'go-template={{.data.token | base64decode}}')
      printf %s "$secret" | k exec torc-0 --stdin --container torc -- \
        torc token create "$name" --role "${token#*:}" --secret-file /dev/stdin >/dev/null
      ;;
    *) echo "usage: $0 generate PKI_FOLDER | register" >&2; exit 2 ;;
  esac
done

#!/bin/sh
# One-shot: makes the cluster's certificate authority and the nodes' certificates, each once. The CA's key
# stays in a volume that no node mounts; each node gets a volume with its own certificate only.
set -eu
umask 0077
ca=/pki
if [ ! -e "$ca/ca.key" ]; then
  torc pki init --out "$ca"
  # Only a cluster that has just got its authority may be bootstrapped: see start.sh.
  touch /issued/node-1/bootstrap
fi
# Each a node's name, or NAME=FOLDER: its certificate goes into another folder of /issued than that of its name.
for node in "$@"; do
  into=/issued/${node#*=}
  node=${node%%=*}
  # Again in each run: whoever has the CA's key renews a certificate before it expires.
  torc pki issue "$node" --pki "$ca" ${PUBLIC_NAMES:+--dns "$node" --dns torc-nodes --ip 127.0.0.1}
  cp "$ca/ca.pem" "$ca/$node.pem" "$ca/$node.key" "$into/"
done

# The rest is for compose.secure.yaml. Nginx has its own CA, because a certificate of the cluster's CA can join the ring.
[ -n "${PUBLIC_NAMES:-}" ] || exit 0
public=$ca/public
[ -e "$public/ca.key" ] || torc pki init --out "$public"
set -f --
for name in $PUBLIC_NAMES; do
  case $name in
    *:*) set -- "$@" --ip "$(echo "$name" | tr -d '[]')" ;;
    *[!0-9.]*) set -- "$@" --dns "$name" ;;
    *) set -- "$@" --ip "$name" ;;
  esac
done
torc pki issue nginx --pki "$public" "$@"
# Nginx runs as another user, and no other service mounts its volume.
install -C -m 644 "$public/ca.pem" "$public/nginx.pem" "$public/nginx.key" /issued/nginx/
install -C -m 644 "$ca/ca.pem" /issued/ca/

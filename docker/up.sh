#!/bin/sh
# docker/up.sh [core|full]: brings the platform up and returns when every health check is green. Without a profile
# it is the one that runs already, else core.
#
#   SECURE=1           tokens and TLS (compose.secure.yaml)
#   RESP=1             the Redis protocol (compose.resp.yaml), with TORC_RESP_BUCKETS and TORC_RESP_PORT
#   TORC_BIN=PATH      that binary in the image of torc, instead of compiling one
#   TORC_TARGET=runtime   compile inside the image, with whatever Rust image there is (a stand-in, too)
#   TORC_OFFLINE=1     do not even try a registry: stand-ins of Debian packages, no Grafana
#   TORC_DOCKER_SOCKET=/var/run/docker.sock   the autoscaler may use the engine (docs/guides/autoscaler.md)
#   TORC_BIND, TORC_HTTP_PORT, TORC_PROMETHEUS_PORT, TORC_GRAFANA_PORT: where it is published
#   TORC_CONSOLE_PORT  the console's port, always on 127.0.0.1
#
# `docker compose --env-file env/full.env up -d` works as well once docker/secrets.sh has run.
# This script and those that it sources use only POSIX sh, and no GNU tools.
set -eu
case ${TORC_BIN:-/} in /*) ;; *) TORC_BIN=$PWD/$TORC_BIN ;; esac
cd "$(dirname "$0")"
profile=${1:-}
. ./lib.sh
. ./select-images.sh
of() { # SERVICE [OPTION...]
  service=$1
  shift
  docker ps -q --filter "label=com.docker.compose.project=$project" --filter "label=com.docker.compose.service=$service" "$@"
}
now() { date +%s; }
[ -n "${1:-}" ] || [ -z "$(of rabbitmq-1)" ] || profile=full

HEALTHY_SECONDS_MAX=${TORC_HEALTHY_SECONDS_MAX:-300}

case $profile in core | full) ;; *) fail "no profile '$profile': core and full are there" ;; esac

# Nodes that the autoscaler added are still ring members after `make down`, and only it can recreate them.
if [ -z "${TORC_DOCKER_SOCKET:-}" ] || [ "$profile" = core ]; then
  added="label=torc.project=$project"
  [ -z "$(docker volume ls -q --filter "$added")" ] || [ -n "$(docker ps -aq --filter "$added")" ] ||
    fail "the autoscaler has added nodes, which hold data. To restart them, use PROFILE=full and set TORC_DOCKER_SOCKET"
fi

case ${TORC_BIND:-127.0.0.1} in
  127.* | ::1 | '[::1]') ;;
  *)
    [ -n "$secure" ] || say "warning: anyone who reaches $TORC_BIND can read and delete all keys; SECURE=1 adds tokens and TLS" >&2
    [ "$profile" = core ] || say "warning: Prometheus (no login) and Grafana serve plain HTTP on $TORC_BIND; firewall their ports" >&2
    ;;
esac

./secrets.sh
# What the label `torc.files` of compose.yaml is for.
for folder in grafana nginx node prometheus rabbitmq redis; do
  sum=$(find "$folder" -type f -exec cksum {} + | LC_ALL=C sort | cksum | tr ' ' -)
  export "TORC_FILES_$(echo "$folder" | LC_ALL=C tr '[:lower:]' '[:upper:]')=$sum"
done

select_images

has_volume "${project}_pki" || docker volume create "$resp_marker" >/dev/null
if has_volume "$resp_marker"; then : "${TORC_RESP_BUCKETS:=redis}"; fi
export TORC_RESP_BUCKETS="${TORC_RESP_BUCKETS:-default}"

# --- the image of torc --------------------------------------------------------------------------------
rust_image=$(sed -nE 's/^FROM (rust:[^ ]+) .*/\1/p' Dockerfile)
if [ -z "${TORC_BIN:-}" ] && [ "${TORC_TARGET:-}" != runtime ] && ! fetch_image "$rust_image"; then
  [ "$(uname -s)" = Linux ] || fail "cannot pull $rust_image; retry, or set TORC_BIN to a Linux binary"
  say "$rust_image cannot be pulled: torc is compiled on this machine"
  (cd .. && . scripts/env.sh && scripts/deps.sh && scripts/release.sh -p torc)
  TORC_BIN=$(cd .. && . scripts/env.sh && echo "$CARGO_TARGET_DIR/release/torc")
fi
mkdir -p build
# The older builder wants it although nothing of it gets into the image.
[ -e build/torc ] || : >build/torc
if [ -n "${TORC_BIN:-}" ]; then
  [ -f "$TORC_BIN" ] || fail "TORC_BIN: there is no file $TORC_BIN"
  strip -o build/torc "$TORC_BIN" 2>/dev/null || cp "$TORC_BIN" build/torc
  chmod 755 build/torc
  export TORC_TARGET=prebuilt
fi
log=$(mktemp)
trap 'rm -f "$log"' EXIT
if [ "${TORC_TARGET:-runtime}" = runtime ]; then
  say "building ${TORC_IMAGE:-torc:local}: up to an hour on 2 cores the first time (tail -f $log shows how far)"
else
  say "building ${TORC_IMAGE:-torc:local}"
fi
BUILD_COMMIT=${BUILD_COMMIT:-$(git --git-dir=../.git rev-parse HEAD 2>/dev/null || true)}
export BUILD_COMMIT
compose build pki >"$log" 2>&1 || { tail -n 30 "$log" >&2; fail "the image of torc could not be built"; }

# --- the autoscaler's way to the engine: only when it is asked for -------------------------------------
if [ -n "${TORC_DOCKER_SOCKET:-}" ]; then
  [ -e "$TORC_DOCKER_SOCKET" ] || fail "TORC_DOCKER_SOCKET: $TORC_DOCKER_SOCKET does not exist"
  # shellcheck disable=SC2012 # the options of stat differ between systems
  TORC_DOCKER_GROUP=${TORC_DOCKER_GROUP:-$(ls -lnL "$TORC_DOCKER_SOCKET" | awk '{ print $4 }')}
  export TORC_DOCKER_GROUP
fi

# --- up -----------------------------------------------------------------------------------------------
begin=$(now)
up() { compose up -d "$@" >"$log" 2>&1 || { tail -n 30 "$log" >&2; fail "compose up failed"; }; }

# "NAME STATUS" of each container with a health check that is not green; with a SERVICE, of its containers.
waiting() {
  ids=$(if [ -n "${1:-}" ]; then of "$1" -a; else docker ps -aq --filter "label=com.docker.compose.project=$project"; fi)
  [ -n "$ids" ] || { echo "no containers"; return; }
  # shellcheck disable=SC2086 # the list is meant to be split
  docker inspect --format '{{.Name}} {{if .State.Health}}{{.State.Health.Status}}{{else}}none{{end}}' $ids |
    grep -vE ' (healthy|none)$' | sed 's,^/,,' || true
}
wait_healthy() {
  while [ -n "$(waiting "$@")" ]; do
    if [ $(($(now) - begin)) -gt "$HEALTHY_SECONDS_MAX" ]; then
      waiting | while read -r name status; do
        say "$name $status"
        docker logs --tail 20 "$name" 2>&1 | sed 's/^/  /'
      done >&2
      fail "not healthy within $HEALTHY_SECONDS_MAX s (docker logs NAME says more)"
    fi
    sleep 1
  done
}

# Nodes that serve already, and are to run with another image or other settings, are replaced one after the other:
# the others serve meanwhile.
nodes="node-1 node-2 node-3"
serving() { for node in $nodes; do of "$node" --filter health=healthy; done | wc -l; }
if [ "$(serving)" -eq 3 ]; then
  if [ -n "$secure" ]; then
    # A stack that ran without TLS needs host names in its certificates first.
    up --no-deps pki
    [ "$(docker wait "$(of pki -a)")" = 0 ] || fail "failed to issue certificates: see the log of the pki container"
  fi
  for node in $nodes; do
    up --no-deps "$node"
    wait_healthy "$node"
  done
fi
up --remove-orphans
admin() { docker exec -i "$(of node-1)" torc "$@" >"$log" 2>&1 || { cat "$log" >&2; fail "failed to set up the cluster: torc $*"; }; }
if [ -n "$secure" ]; then
  for node in $nodes; do wait_healthy "$node"; done
  admin status --until healthy --timeout "${HEALTHY_SECONDS_MAX}s" </dev/null
  for token in worker:write autoscaler:admin metrics:metrics; do
    admin token create "${token%:*}" --role "${token#*:}" --secret-file /dev/stdin <"secrets/${token%:*}_token"
  done
  admin auth enable </dev/null
  wait_healthy nginx
  docker exec "$(of nginx)" cat /tls/ca.pem >"$ca_file"
  docker exec "$(of nginx)" nginx -s reload 2>"$log" || fail "Nginx failed to load its renewed certificate: $(cat "$log")"
fi
wait_healthy

# Only a bootstrap creates the Redis buckets, so an existing cluster may lack them.
for bucket in $(echo "${resp:+$TORC_RESP_BUCKETS}" | tr , ' '); do
  admin bucket list </dev/null
  if ! grep -q "^$bucket " "$log"; then
    admin status --until healthy --timeout "${HEALTHY_SECONDS_MAX}s" </dev/null
    admin bucket create "$bucket" --conflict linearizable </dev/null
  fi
done

# What the autoscaler adds is made like node-1 and worker-1. Where these were replaced since, it is out of date and goes,
# one after the other: the autoscaler makes nodes again, on their volumes, and workers when they are wanted.
created() { docker inspect --format '{{.Created}}' "$1"; }
older() { # KIND SERVICE
  like=$(created "$(of "$2")")
  for name in $(docker ps --filter "label=torc.project=$project" --filter "label=torc.added=$1" --format '{{.Names}}'); do
    printf '%s\n' "$like" "$(created "$name")" | LC_ALL=C sort -c 2>/dev/null || echo "$name"
  done
}
# It may have gone by itself meanwhile.
take_away() { { docker stop --time 20 "$1" && docker rm -f "$1"; } >/dev/null || true; }
# Until it is there again; one that was leaving the ring has no volumes any more.
wait_again() {
  since=$(now) data=${project}_${1#"$project-"}-data
  until [ "$(docker inspect --format '{{.State.Health.Status}}' "$1" 2>/dev/null)" = healthy ] ||
    ! docker volume inspect "$data" >/dev/null 2>&1; do
    [ $(($(now) - since)) -le "$HEALTHY_SECONDS_MAX" ] ||
      fail "the autoscaler has not made $1 again within $HEALTHY_SECONDS_MAX s (its log says more)"
    sleep 1
  done
}
old=$(older node node-1)
if [ -n "${TORC_DOCKER_SOCKET:-}" ] && [ "$profile" != core ]; then
  for name in $(older worker worker-1); do take_away "$name"; done
  for name in $old; do
    take_away "$name"
    wait_again "$name"
  done
elif [ -n "$old" ]; then
  say "still as they were, because only the autoscaler can replace them, with TORC_DOCKER_SOCKET:" $old
fi

bind=${TORC_BIND:-127.0.0.1}
say "all healthy after $(($(now) - begin)) s. torc: http${secure:+s}://$bind:${TORC_HTTP_PORT:-8080}/"
say "Console: http${secure:+s}://127.0.0.1:${TORC_CONSOLE_PORT:-9080}/"
[ -z "$resp" ] || say "Redis protocol: redis${secure:+s}://$bind:${TORC_RESP_PORT:-6379}"
[ -z "$resp" ] || [ "${TORC_RESP_BUCKETS%%,*}" != default ] ||
  say "Redis database 0 is the lww bucket 'default', which has only plain strings. For all commands, set TORC_RESP_BUCKETS=redis,default"
[ -z "$secure" ] || say "CA certificate: docker/$ca_file. Admin token: docker/secrets/admin_token"
[ "$profile" = core ] || say "Prometheus: http://$bind:${TORC_PROMETHEUS_PORT:-9090}/"
[ "$profile" != full ] || say "Grafana: http://$bind:${TORC_GRAFANA_PORT:-3000}/ (admin, password in docker/secrets/grafana_password)"

#!/bin/sh
# docker/down.sh [--data|--side-data [--force]]: stops the platform. --data removes all volumes, --side-data only those of
# RabbitMQ, Redis and Prometheus. Without --force, it refuses while a running broker reports queued writes.
set -eu
cd "$(dirname "$0")"
profile=full # has all services
. ./lib.sh

./secrets.sh # the file does not parse without them
# What the autoscaler has added is in no compose file. Its volumes stay: they hold keys. The autoscaler comes
# first, because it starts what it misses.
remove_added() {
  of="label=torc.project=$project"
  docker ps -q --filter "label=com.docker.compose.project=$project" --filter label=com.docker.compose.service=autoscaler |
    each docker stop >/dev/null
  running=$(docker ps -q --filter "$of")
  # shellcheck disable=SC2086 # the list is meant to be split
  [ -z "$running" ] || docker stop --time 20 $running >/dev/null
  docker ps -aq --filter "$of" | each docker rm -f >/dev/null
  [ "${1:-}" != --data ] || docker volume ls -q --filter "$of" | each docker volume rm >/dev/null
}
down() {
  of="label=com.docker.compose.project=$project"
  if ! compose down --remove-orphans "$@" >"$log" 2>&1; then
    grep -q 'has active endpoints' "$log" || { tail -n 30 "$log" >&2; fail "compose down failed"; }
  fi
  # Compose 1 ends at the first network that the engine does not give up, before other networks and all volumes. The
  # engine also miscounts now and then what is attached, and then keeps an empty network until it starts anew.
  for network in $(docker network ls --format '{{.Name}}' --filter "$of"); do
    docker network rm "$network" >/dev/null 2>&1 ||
      say "kept the network $network: the engine says that something is attached to it (docker network inspect $network)"
  done
  [ "${1:-}" != --volumes ] || docker volume ls -q --filter "$of" | each docker volume rm >/dev/null
}
refuse_queued_writes() {
  for service in rabbitmq-1 rabbitmq-2 rabbitmq-3; do
    broker=$(docker ps -q --filter "label=com.docker.compose.project=$project" --filter "label=com.docker.compose.service=$service")
    [ -n "$broker" ] || continue
    queues=$(docker exec "$broker" rabbitmqctl list_queues --silent --timeout 20 name messages 2>/dev/null) || continue
    queued=$(say "$queues" | awk '$1 ~ /^torc\.writes(\.waiting)?$/ { sum += $2 } END { print sum + 0 }')
    [ "$queued" = 0 ] || fail "accepted writes are still queued ($queued): let the workers store them, or add --force to delete them"
  done
}
log=$(mktemp)
trap 'rm -f "$log"' EXIT
case "${1:-}" in
  "")
    remove_added
    down
    say "stopped; the data stays in volumes (make down DATA=1 removes it)"
    ;;
  --data)
    remove_added --data
    down --volumes
    rm -f "$ca_file"
    docker volume rm -f "$images_marker" "$resp_marker" >/dev/null
    say "stopped and removed all data"
    ;;
  --side-data)
    [ "${2:-}" = --force ] || refuse_queued_writes
    remove_added
    down
    side_volumes | each docker volume rm >/dev/null
    docker volume rm -f "$images_marker" >/dev/null
    say "stopped and removed the data of RabbitMQ, Redis and Prometheus; the nodes' data stays"
    ;;
  *) fail "usage: docker/down.sh [--data|--side-data [--force]]" ;;
esac

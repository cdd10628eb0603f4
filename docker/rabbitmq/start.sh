#!/bin/sh
# Starts a broker with this installation's password and Erlang cookie.
#
# Only rabbitmq-1 creates a cluster, and only if no other broker has joined one. Any other empty broker must join.
# RabbitMQ starts standalone when peer discovery fails, so a joining broker gets no usable account of its own:
# clients can log in only once it has the cluster's users.
set -eu
umask 0077
PEER_WAIT_SECONDS=600
RETRY_WAIT_SECONDS=60
JOIN_SECONDS=300
home=/var/lib/rabbitmq
self=$(hostname)
mkdir -p /tmp/torc /tmp/log
cookie=$home/.erlang.cookie
rm -f "$cookie"
cat /run/secrets/rabbitmq_cookie >"$cookie"
chmod 400 "$cookie"

has_data() { [ -n "$(ls -A "$1/mnesia" 2>/dev/null)" ]; }
has_joined() { has_data "$1" && [ ! -e "$1/.joining" ]; }
alone() { [ "$self" = rabbitmq-1 ] && ! has_joined /peers/rabbitmq-2 && ! has_joined /peers/rabbitmq-3; }
listens() { timeout 5 bash -c "</dev/tcp/$1/5672" 2>/dev/null; }

# Concurrent joins can crash RabbitMQ, so rabbitmq-3 waits for both of the others.
running_peer() { # SECONDS
  deadline=$(($(date +%s) + $1))
  while [ "$(date +%s)" -lt "$deadline" ]; do
    for peer in rabbitmq-1 rabbitmq-2 rabbitmq-3; do
      if [ "$peer" != "$self" ] && listens "$peer" &&
        { [ "$self" != rabbitmq-3 ] || { listens rabbitmq-1 && listens rabbitmq-2; }; }; then
        echo "rabbit@$peer"
        return
      fi
    done
    sleep 1
  done
  echo "no broker to join after $1 s; see docker/README.md" >&2
  return 1
}

# A cluster that still lists this broker refuses it, or expects Raft state that it has lost.
leave_cluster() { # SECONDS
  peer=$(running_peer "$1") || return
  members=$(rabbitmqctl --node "$peer" --timeout 60 cluster_status --formatter json) || return
  case $members in
    *"\"rabbit@$self\""*) timeout 300 rabbitmqctl --node "$peer" forget_cluster_node "rabbit@$self" ;;
  esac
}

verify_join() {
  deadline=$(($(date +%s) + JOIN_SECONDS))
  while [ "$(date +%s)" -lt "$deadline" ]; do
    if listens 127.0.0.1 && users=$(rabbitmqctl --silent --timeout 60 list_users); then
      [ "$(echo "$users" | cut -f 1)" != unjoined ] || break
      rm "$home/.joining"
      return
    fi
    sleep 1
  done
  echo "$self failed to join the cluster: restarting to try again" >&2
  kill $$
}

restore_partition_handling() {
  while alone || ! rabbitmqctl eval 'application:set_env(rabbit, cluster_partition_handling, pause_minority).' >/dev/null; do
    sleep 2
  done
}

new=
if has_data "$home"; then
  # An interrupted join can leave data that never boots. It is kept if the cluster cannot forget this broker, because
  # the cluster may need its vote.
  if [ -e "$home/.joining" ] && leave_cluster "$RETRY_WAIT_SECONDS"; then
    echo "$self did not finish joining: starting again without data"
    rm -rf "$home/mnesia"
    new=yes
  fi
elif alone; then
  rm -f "$home/.joining"
  new=yes
else
  echo "$self has no data: waiting for a running broker to join"
  touch "$home/.joining"
  leave_cluster "$PEER_WAIT_SECONDS"
  new=yes
fi
# Until a second broker has joined, the first must not pause or wait for it: it has to run to forget a failed join.
if alone; then
  echo 'cluster_partition_handling = ignore' >/tmp/torc/alone.conf
  [ -n "$new" ] || rabbitmqctl force_boot || true
  restore_partition_handling &
fi
if [ -e "$home/.joining" ]; then
  printf 'default_user = unjoined\ndefault_pass = %s\n' "$(cat /proc/sys/kernel/random/uuid)" >/tmp/torc/password.conf
  verify_join &
else
  printf 'default_pass = %s\n' "$(cat /run/secrets/rabbitmq_password)" >/tmp/torc/password.conf
  # The others are waiting for the first broker, so it has nobody to discover.
  echo 'cluster_formation.discovery_retry_limit = 1' >>/tmp/torc/password.conf
fi
# The user keeps the password that the data was made with; another checkout has another one.
mark=/var/lib/rabbitmq/.password.sha256
password=$(sha256sum </run/secrets/rabbitmq_password)
change_password() {
  until bash /etc/torc/health.sh 2>/dev/null &&
    rabbitmqctl --quiet --timeout 60 change_password torc </run/secrets/rabbitmq_password; do sleep 2; done
  echo "$password" >"$mark"
}
if [ -n "$new" ]; then
  echo "$password" >"$mark"
elif [ "$(cat "$mark" 2>/dev/null)" != "$password" ]; then
  change_password &
fi
# A queue lives on the brokers that were members when it was declared, which can be the first one alone: it
# is there, and used, before the others are. So each broker, once it is a member, takes up a copy of every
# queue; of those that it has already nothing changes.
take_up_queues() {
  attempts=0
  until bash /etc/torc/health.sh 2>/dev/null; do sleep 2; done
  until report=$(rabbitmq-queues --timeout 60 grow "rabbit@$(hostname)" all 2>&1) &&
    case $report in *error*) false ;; esac
  do
    attempts=$((attempts + 1))
    if [ "$attempts" -ge 20 ]; then
      echo "this broker has no copy of some queues: $report" >&2
      return
    fi
    sleep 5
  done
}
take_up_queues &
exec docker-entrypoint.sh rabbitmq-server

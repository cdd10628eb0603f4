#!/bin/sh
# Starts a broker with this installation's password and Erlang cookie.
#
# Only rabbitmq-1 creates a cluster, and only while all three volumes are empty. Any other empty broker must join.
# RabbitMQ starts standalone when peer discovery fails, so a joining broker gets no usable account of its own:
# clients can log in only once it has the cluster's users.
set -eu
umask 0077
PEER_WAIT_SECONDS=600
home=/var/lib/rabbitmq
self=$(hostname)
mkdir -p /tmp/torc /tmp/log
cookie=$home/.erlang.cookie
rm -f "$cookie"
cat /run/secrets/rabbitmq_cookie >"$cookie"
chmod 400 "$cookie"

has_data() { [ -n "$(ls -A "$1/mnesia" 2>/dev/null)" ]; }
listens() { timeout 5 bash -c "</dev/tcp/$1/5672" 2>/dev/null; }

running_peer() {
  deadline=$(($(date +%s) + PEER_WAIT_SECONDS))
  while [ "$(date +%s)" -lt "$deadline" ]; do
    for peer in rabbitmq-1 rabbitmq-2 rabbitmq-3; do
      if [ "$peer" != "$self" ] && listens "$peer"; then
        echo "rabbit@$peer"
        return
      fi
    done
    sleep 1
  done
  echo "no broker to join after $PEER_WAIT_SECONDS s; see docker/README.md" >&2
  return 1
}

# A cluster that still lists this broker refuses it, or expects Raft state that it has lost.
prepare_join() {
  echo "$self has no data: waiting for a running broker to join"
  peer=$(running_peer)
  members=$(rabbitmqctl --node "$peer" --timeout 60 cluster_status --formatter json)
  case $members in
    *"\"rabbit@$self\""*) timeout 300 rabbitmqctl --node "$peer" forget_cluster_node "rabbit@$self" ;;
  esac
  touch "$home/.joining"
}

verify_join() {
  until listens 127.0.0.1 && users=$(rabbitmqctl --silent --timeout 60 list_users); do sleep 1; done
  if [ "$(echo "$users" | cut -f 1)" = unjoined ]; then
    echo "$self failed to join the cluster: restarting to try again" >&2
    touch "$home/.standalone"
    kill $$
  else
    rm "$home/.joining"
  fi
}

# No client could log in to that broker, so it holds no messages.
[ ! -e "$home/.standalone" ] || rm -rf "$home/mnesia" "$home/.standalone"
new=
has_data "$home" || new=yes
if [ -n "$new" ]; then
  rm -f "$home/.joining"
  if [ "$self" != rabbitmq-1 ] || has_data /peers/rabbitmq-2 || has_data /peers/rabbitmq-3; then
    prepare_join
  fi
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

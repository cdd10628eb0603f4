#!/bin/bash
# Healthy: the broker has joined its cluster (see start.sh), accepts connections, and its runtime responds.
# (rabbitmq-diagnostics starts a whole Erlang machine for each question: too dear to ask often.)
set -eu
[ ! -e /var/lib/rabbitmq/.joining ]
exec 3<>/dev/tcp/127.0.0.1/5672
exec 3>&-
exec 4<>/dev/tcp/127.0.0.1/15692
printf 'GET / HTTP/1.0\r\nHost: localhost\r\n\r\n' >&4
read -r -t 2 line <&4
[[ $line == HTTP/1.* ]]

#!/bin/sh
# Runs before Nginx in Compose: chooses plain/ or tls/, and moves everything that Nginx writes to /tmp.
set -eu
cd /etc/nginx/torc
if [ -e /tls/nginx.pem ]; then
  cp ../tls/* .
  ln -sf /tls/nginx.pem /tls/nginx.key /ca/ca.pem .
else
  cp ../plain/* .
fi
echo 'pid /tmp/nginx.pid;' >main-container.conf
for kind in client_body proxy fastcgi uwsgi scgi; do
  echo "${kind}_temp_path /tmp/nginx-$kind;"
done >http-container.conf
# A reload for a new list of nodes would close a connection between two requests. Nginx 1.27.4 can wait for the next.
if printf '1.27.4\n%s\n' "$(nginx -v 2>&1 | sed -n 's|.*nginx/||p')" | sort -CV; then
  echo 'keepalive_min_timeout 1s;' >>http-container.conf
fi

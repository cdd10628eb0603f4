#!/bin/sh
# Runs before Nginx: adds the Redis protocol to its configuration, with TLS if HTTP has it.
set -eu
mkdir -p /tmp/torc
ssl=
: >/tmp/torc/resp-tls.conf
if [ -e /tls/nginx.pem ]; then
  ssl=ssl
  cat >/tmp/torc/resp-tls.conf <<CONF
ssl_certificate /tls/nginx.pem;
ssl_certificate_key /tls/nginx.key;
ssl_protocols TLSv1.2 TLSv1.3;
proxy_ssl on;
proxy_ssl_protocols TLSv1.3;
proxy_ssl_verify on;
proxy_ssl_trusted_certificate /ca/ca.pem;
proxy_ssl_name torc-nodes;
CONF
fi
# The official image has the module built in; Debian's Nginx loads it.
module=/usr/lib/nginx/modules/ngx_stream_module.so
{
  [ ! -e $module ] || echo "load_module $module;"
  sed "s/so_keepalive=on/$ssl &/" /etc/nginx/torc-stream.conf
} >/tmp/torc/stream.conf

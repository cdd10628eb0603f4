#!/bin/sh
# Runs before Nginx: writes a copy of its configuration that uses TLS to clients and to nodes.
set -eu
mkdir -p /tmp/torc
cp /etc/nginx/nginx.conf /etc/nginx/nginx-hash.conf /tmp/torc/
sed 's|proxy_pass http:|proxy_pass https:|; s|listen 9080;|listen 9080 ssl;|' /etc/nginx/torc-console.conf >/tmp/torc/torc-console.conf
sed 's|proxy_pass http:|proxy_pass https:|; s|listen 8080;|listen 8080 ssl;|' /etc/nginx/torc-http.conf - >/tmp/torc/torc-http.conf <<CONF
ssl_certificate /tls/nginx.pem;
ssl_certificate_key /tls/nginx.key;
ssl_protocols TLSv1.2 TLSv1.3;
proxy_ssl_protocols TLSv1.3;
proxy_ssl_verify on;
proxy_ssl_trusted_certificate /ca/ca.pem;
proxy_ssl_name torc-nodes;
CONF

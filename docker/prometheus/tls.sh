#!/bin/sh
# Starts Prometheus with a copy of its configuration that scrapes the nodes with TLS and a token.
set -eu
sed -e 's|- rules/|- /etc/prometheus/rules/|' -e 's|job_name: torc$|&\
    scheme: https\
    tls_config: {ca_file: /ca/ca.pem, server_name: torc-nodes}\
    authorization: {credentials_file: /run/secrets/metrics_token}|' /etc/prometheus/prometheus.yml >/tmp/prometheus.yml
shift # --config.file
exec prometheus --config.file=/tmp/prometheus.yml "$@"

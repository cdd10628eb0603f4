apiVersion: v2
name: torc
description: A leaderless, replicated key-value store. One release per namespace.
type: application
version: 0.6.0
appVersion: "0.6.0"
kubeVersion: ">=1.33.0-0"

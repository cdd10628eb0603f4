name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
      # The fault tests create network namespaces and mounts.
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
      TORC_CACHE_DIR: /var/cache/torc
      # A job's container shares neither paths nor loopback with the Docker engine. See the job `image`.
      TORC_WITHOUT_DOCKER: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          # The workspace itself belongs to another user, so git would distrust it.
          path: torc
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/cache@v5
        with:
          path: |
            /var/cache/torc/ccache
            /var/cache/torc/tools
          key: test-${{ hashFiles('torc/Cargo.lock', 'torc/scripts/*.sh', 'torc/scripts/requirements.txt') }}
          restore-keys: test-
      - run: make test
        working-directory: torc

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make up
      - run: make down DATA=1

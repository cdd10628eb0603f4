# Runs one target of the Makefile as root on Debian 12.
name: Make

on:
  workflow_call:
    inputs:
      arguments:
        required: true
        type: string

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
      # The fault tests create network namespaces and mounts.
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
      TORC_CACHE_DIR: /var/cache/torc
      # A job's container shares neither paths nor loopback with the Docker engine, so other jobs test with Docker.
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
      - uses: mamba-org/setup-micromamba@v2
      - run: make ${{ inputs.arguments }}
        working-directory: torc

name: Long tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    strategy:
      fail-fast: false
      matrix:
        part:
          - sim-fixed
          - sim-fresh
          - sim-mutants
          - sim-large
          - sim-transactions
          - sim-collections
          - sim
          - parsers
          - storage
          - linearizable
          - power-loss
          - transactions
          - sixty-nodes
          - faults
          - ring
          - cluster
          - bad-input
          - api
          - redis
          - queue
          - alerts
          - services
          - kubernetes
          - aarch64
          - cargo-install
          - ops
          - rest
    uses: ./.github/workflows/make.yml
    with:
      arguments: test-long PART=${{ matrix.part }}

  parts-with-docker:
    strategy:
      fail-fast: false
      matrix:
        part: [image-deps image, compose-scaling, compose, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      # The tests put their binary into Debian 12 images, so it is built on Debian 12. This container shares its paths
      # and loopback with the runner's Docker engine.
      - run: |
          sudo chown -R root: .
          docker run --rm --init --privileged --network host --cgroupns host \
            -v /var/run/docker.sock:/var/run/docker.sock -v /usr/bin/docker:/usr/bin/docker:ro \
            -v /usr/libexec/docker:/usr/libexec/docker:ro -v /tmp:/tmp -v "$PWD:$PWD" -w "$PWD" \
            -e CI -e CARGO_INCREMENTAL=0 -e TORC_CACHE_DIR=/tmp/torc-cache \
            rust:1.95.0-bookworm make test-long PART="${{ matrix.part }}"

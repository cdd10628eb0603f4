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
          - large-nodes
          - flips
          - sick-nodes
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
      - run: make test-long-in-docker PART="${{ matrix.part }}"

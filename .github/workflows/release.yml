name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

env:
  TAG: ${{ github.ref_name }}
  IMAGE_REPO: ghcr.io/${{ github.repository }}

jobs:
  tag:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make tag-check
      - run: make advisories

  ci:
    needs: tag
    uses: ./.github/workflows/ci.yml

  upgrade:
    needs: tag
    uses: ./.github/workflows/upgrade.yml

  packages:
    needs: tag
    strategy:
      matrix:
        arch: [x86_64, aarch64]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # Debian 12's glibc, and the compiler that scripts/profile fits.
    container: rust:1.95.0-bookworm
    env:
      BUILD_COMMIT: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make dist ARCH=${{ matrix.arch }}
      - uses: actions/upload-artifact@v6
        with:
          name: dist-packages-${{ matrix.arch }}
          path: dist/torc*
          if-no-files-found: error

  images:
    needs: packages
    strategy:
      matrix:
        include:
          - { arch: x86_64, runner: ubuntu-24.04 }
          - { arch: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: dist-packages-${{ matrix.arch }}
          path: dist
      - run: make dist-image
      - uses: actions/upload-artifact@v6
        with:
          name: dist-image-${{ matrix.arch }}
          path: dist/torc-*-image-*
          if-no-files-found: error

  publish:
    needs: [ci, upgrade, images]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - run: make dist-wheel dist-chart
      - run: make publish
        env:
          GH_TOKEN: ${{ github.token }}
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}

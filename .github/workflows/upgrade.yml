name: Upgrades

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  upgrade:
    strategy:
      fail-fast: false
      matrix:
        release: [0.1.0, 0.2.0, 0.3.0, 0.4.0, 0.5.0]
    uses: ./.github/workflows/make.yml
    with:
      arguments: upgrade-test RELEASES=${{ matrix.release }}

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
    uses: ./.github/workflows/make.yml
    with:
      arguments: test

  test-system:
    uses: ./.github/workflows/make.yml
    with:
      arguments: test-system

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: make up
      - run: make down DATA=1

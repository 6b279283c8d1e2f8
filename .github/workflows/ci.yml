name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  check:
    name: make ${{ matrix.target }} ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: lint
          - target: test
          - { target: test-slow, part: 1/3 }
          - { target: test-slow, part: 2/3 }
          - { target: test-slow, part: 3/3 }
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    container:
      # The scripts install Debian packages. The faults need loop devices, cgroups and network namespaces.
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns=host --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.target }}
      - run: .ci/run ${{ matrix.target }}
        env:
          PART: ${{ matrix.part }}

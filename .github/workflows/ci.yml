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
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The scripts install Debian packages. The root tier needs loop devices, cgroups and network namespaces.
      image: rust:1.95.0-bookworm
      options: --privileged --init --cgroupns=host --volume /dev:/dev
    env:
      ISOBAR_CACHE: /var/cache/isobar
      CARGO_TARGET_DIR: /var/tmp/isobar-target
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version: 22
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Cache native libraries and tools
        uses: actions/cache@v4
        with:
          path: /var/cache/isobar
          key: tools-${{ hashFiles('native/**', 'scripts/native.sh', 'scripts/helm.sh', 'scripts/prometheus*.sh', 'scripts/tool.sh', '**/requirements.txt') }}
          restore-keys: tools-
      - name: Trust the checkout, which belongs to another user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

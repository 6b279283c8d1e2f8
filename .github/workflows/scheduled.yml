name: Scheduled

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    name: make ${{ matrix.target }} ${{ matrix.arguments }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: test
          - target: test-slow
          - target: seeds
          - target: soak
          - { target: soak, arguments: what=operations }
          - target: seeded-bugs
          - target: upgrade
          - target: compare-discovery
          - target: doc-tests
          - target: advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      # The scripts install Debian packages. The faults need loop devices, cgroups and network namespaces.
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns=host --volume /dev:/dev
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # `make upgrade` builds an earlier commit.
          fetch-depth: 0
      - uses: ./.github/actions/setup
        with:
          cache: ${{ matrix.target }}
      # No test takes 100,000 seeds, so each night has new ones.
      - run: echo "ISOBAR_SEED=$((GITHUB_RUN_NUMBER * 100000))" | tee -a "$GITHUB_ENV"
      - run: .ci/run ${{ matrix.target }} ${{ matrix.arguments }}

  kubernetes:
    name: make test-kubernetes
    # The node needs Debian 12 with cgroup v1, which hosted runners lack. This one runs as root, with Rust and micromamba.
    runs-on: [self-hosted, linux]
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Two suites upgrade from the release's chart.
          fetch-depth: 0
      - name: Clone kube-prometheus
        run: git clone --depth 1 --branch v0.18.0 https://github.com/prometheus-operator/kube-prometheus "$RUNNER_TEMP/kube-prometheus"
      - name: Clone kube-prometheus-stack
        run: git clone --depth 1 --branch kube-prometheus-stack-88.5.3 https://github.com/prometheus-community/helm-charts "$RUNNER_TEMP/helm-charts"
      - run: KUBE_PROMETHEUS_DIR=$RUNNER_TEMP/kube-prometheus HELM_CHARTS_DIR=$RUNNER_TEMP/helm-charts REQUIRE_TIERS=all make test-kubernetes

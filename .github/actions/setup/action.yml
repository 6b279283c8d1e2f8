name: Set up
description: Installs the toolchains, restores the caches and clones Prometheus's PromQL test scripts, in a Debian container.

inputs:
  cache:
    description: Jobs with the same value share their caches.
    required: true

runs:
  using: composite
  steps:
    - name: Trust the checkout, and name the directories
      shell: bash
      run: |
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        cat >>"$GITHUB_ENV" <<EOF
        ISOBAR_CACHE=/var/cache/isobar
        CARGO_TARGET_DIR=$GITHUB_WORKSPACE/target
        ISOBAR_PROMQLTEST_DIR=/var/tmp/prometheus/promql/promqltest/testdata
        EOF
    - name: Clone the PromQL test scripts
      shell: bash
      run: git clone --depth 1 --branch v3.16.0 https://github.com/prometheus/prometheus /var/tmp/prometheus
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v5
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - name: Cache native libraries and tools
      uses: actions/cache@v4
      with:
        path: /var/cache/isobar
        key: tools-${{ inputs.cache }}-${{ hashFiles('native/**', 'scripts/native.sh', 'scripts/install/prometheus3.sh', 'scripts/install/tool.sh', 'scripts/**/package-lock.json', '**/requirements.txt') }}
        restore-keys: |
          tools-${{ inputs.cache }}-
          tools-
    - name: Cache Cargo's output
      uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        cache-on-failure: true

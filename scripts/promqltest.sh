#!/usr/bin/env bash
# Prints the directory of Prometheus's PromQL test scripts (Apache-2.0). Go downloads them once, into its module cache.
# Usage: export ISOBAR_PROMQLTEST_DIR=$(scripts/promqltest.sh)
set -euo pipefail

source=$("$(dirname "$0")/prometheus-source.sh")
echo "$source/promql/promqltest/testdata"

#!/usr/bin/env bash
# Repeats tests while one busy loop per core competes with them, and stops at the first failure.
# Usage: TESTS="NAME..." [RUNS=20] [CRATE=NAME] scripts/testing/stress.sh
set -euo pipefail
cd "$(dirname "$0")/../.."

[ -n "${TESTS:-}" ] || { echo 'name the tests to repeat: make stress TESTS="NAME..."' >&2; exit 2; }
# The build should not compete with the load.
scripts/test.sh any --no-run

loops=()
trap 'kill "${loops[@]}"' EXIT
for _ in $(seq "$(nproc)"); do
    # Ends with this script, even if that is killed.
    while kill -0 $$ 2>/dev/null; do :; done &
    loops+=($!)
done
scripts/test.sh any --stress-count "${RUNS:-20}" --fail-fast

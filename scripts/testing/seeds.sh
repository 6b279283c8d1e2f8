#!/usr/bin/env bash
# Runs the property tests of storage and the simulations with other seeds than the fixed ones of the test suite.
# Usage: [ISOBAR_SEED=1000] [SEEDS=200] scripts/testing/seeds.sh     the simulation of pages takes as many seeds, and the others ten times as many
set -euo pipefail
cd "$(dirname "$0")/../.."

first=${ISOBAR_SEED:-1000} count=${SEEDS:-200}
# The tests within `proptest!` blocks.
properties=$(find crates/storage/src -name '*.rs' -exec \
    sed -nE '/proptest! \{/,/^\}/{/#\[test\]/{n;s/.*fn ([a-z0-9_]+)\(([^)].*)?$/\1/p}}' {} + | paste -sd ' ')
[ -n "$properties" ] || { echo "found no property tests in crates/storage" >&2; exit 1; }

failures=()
for seed in $(seq "$first" $((first + count - 1))); do
    echo "== seed $seed, $((seed - first + 1)) of $count"
    ISOBAR_SEED=$seed CRATE=storage TESTS=$properties scripts/test.sh any --status-level fail ||
        failures+=("ISOBAR_SEED=$seed")
done
# Without nextest, whose timeout is meant for the usual number of seeds.
ISOBAR_SEED=$first ISOBAR_SIM_SEEDS=$((count * 10)) cargo test --locked --no-fail-fast -p replication -p ruler -p definitions --lib -- \
    simulated_clusters global::simulation:: regions_converge || failures+=("the simulations")
# The optimized build takes less time than it saves.
ISOBAR_SEED=$first ISOBAR_SIM_SEEDS=$count cargo test --locked --release -p isobar --lib -- \
    no_page_is_lost_or_false || failures+=("the simulation of pages")
[ ${#failures[@]} = 0 ] || { printf 'failed: %s\n' "${failures[@]}" >&2; exit 1; }

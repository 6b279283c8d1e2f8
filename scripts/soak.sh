#!/usr/bin/env bash
# Long runs of the fault scenarios, with the binary as released.
# Usage: scripts/soak.sh [faults|production|failover|churn|operations|all]   (default: all but operations)
#   MINUTES=N  duration of the random faults, of each stage of the production scenario, and of the week of churn (default 30)
#   ISOBAR_SEED=N  which faults, targets and moments (default: the time; it is printed)
#   ISOBAR_BIN=FILE  another binary than the one built here; not for churn, which needs accelerated clocks
#   ACTIONS=A,B  only these actions of the production scenario
#   SEEDS=N    sequences of operations, from ISOBAR_SEED on (default 20)
#   KILLS=N    leaders to kill for the results of failover (default 50)
#   BUSY=N     minutes with all cores kept busy in which no leadership may change (default 10)
# Prints for each episode what its faults were seen to do, at the end which faults were covered; fails when a promise was
# broken, a fault never happened, or a node panicked.
set -euo pipefail
cd "$(dirname "$0")/.."

what=${1:-all}
case $what in faults | production | failover | churn | operations | all) ;; *) sed -n '2,12p' "$0" >&2; exit 2 ;; esac
if [ -z "${ISOBAR_BIN:-}" ] && [ "$what" != churn ]; then
    OPT_LEVEL=3 scripts/native.sh
    cargo build --release --locked -p isobar
    ISOBAR_BIN=$(cd "${CARGO_TARGET_DIR:-target}" && pwd)/release/isobar
fi
export ISOBAR_BIN
export ISOBAR_SOAK_MINUTES=${MINUTES:-30} ISOBAR_SEED=${ISOBAR_SEED:-$(date +%s)}
selected() { [ "$what" = "$1" ] || [ "$what" = all ]; }

if selected faults; then
    echo "random faults: $ISOBAR_SOAK_MINUTES minutes, ISOBAR_SEED=$ISOBAR_SEED"
    cargo test --locked -p tests --test faults -- --exact faults::soak --nocapture
fi
if selected production; then
    ISOBAR_PROMETHEUS=${ISOBAR_PROMETHEUS:-$(scripts/install/prometheus3.sh prometheus)}
    export ISOBAR_PROMETHEUS ISOBAR_PRODUCTION_ACTIONS=${ACTIONS:-${ISOBAR_PRODUCTION_ACTIONS:-}}
    echo "production scenario: $ISOBAR_SOAK_MINUTES minutes, ISOBAR_SEED=$ISOBAR_SEED"
    cargo test --locked -p tests --test faults -- production:: --nocapture --test-threads=1
fi
if selected failover; then
    export ISOBAR_FAILOVER_KILLS=${KILLS:-50} ISOBAR_BUSY_MINUTES=${BUSY:-10}
    cargo test --locked -p tests --test faults -- failover:: --nocapture --test-threads=1
fi
if [ "$what" = operations ]; then
    cargo test --locked -p tests --test cluster --no-run
    # A sequence mostly waits, so several run at once.
    seq "$ISOBAR_SEED" $((ISOBAR_SEED + ${SEEDS:-20} - 1)) | xargs -P 4 -I '{}' \
        env ISOBAR_SEED='{}' cargo test --locked --quiet -p tests --test cluster -- random_operations
fi
if selected churn; then
    OPT_LEVEL=3 scripts/native.sh
    cargo build --release --locked -p isobar --features accelerated --bin isobar-accelerated
    echo "seven days of churn in $ISOBAR_SOAK_MINUTES minutes"
    cargo run --release --locked -p benches --bin bench -- churn \
        --accelerated "${CARGO_TARGET_DIR:-target}/release/isobar-accelerated" --minutes "$ISOBAR_SOAK_MINUTES"
fi

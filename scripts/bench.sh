#!/usr/bin/env bash
# Runs benchmarks of the release binary. Tables go to standard output, and results to benchmark-NAME.json.
# Usage: scripts/bench.sh [NAME | all | help]     (default: all; help lists the benchmarks with their flags and defaults)
# A variable sets the flag of the same name: SERIES=1000 RUNS=1 scripts/bench.sh cluster. OUT names the file of the results.
# ISOBAR_BIN, PROM_BIN, VM_BIN and VMAGENT_BIN replace the binaries, and BASELINE_BIN adds another version of Isobar.
# small-results compares joins, churn, limits, substrings and small tenants with the peers (PARTS=joins,churn,days,values,tenants).
set -euo pipefail
cd "$(dirname "$0")/.."

target=${CARGO_TARGET_DIR:-target}/release
given_or() { # given_or PATH INSTALLER...
    if [ -n "$1" ]; then echo "$1"; else "${@:2}"; fi
}
value_of() { # value_of FLAG
    local variable=${1^^}
    case $1 in
    isobar)
        [ -n "${ISOBAR_BIN:-}" ] || cargo build --release --locked -p isobar >&2 || return
        echo "${ISOBAR_BIN:-$target/isobar}"
        ;;
    prometheus) given_or "${PROM_BIN:-}" scripts/install/prometheus3.sh prometheus ;;
    victoria) given_or "${VM_BIN:-}" scripts/install/peers.sh victoria-metrics victoria-metrics ;;
    vmagent) given_or "${VMAGENT_BIN:-}" scripts/install/peers.sh victoria-metrics vmagent ;;
    baseline) echo "${BASELINE_BIN:-}" ;;
    *-*) ;;
    *) echo "${!variable:-}" ;;
    esac
}
run() { # run NAME
    local flags parts flag value arguments=()
    if [ "$1" = small-results ]; then
        for flag in isobar prometheus victoria; do
            value=$(value_of "$flag")
            arguments+=("$value")
        done
        IFS=, read -ra parts <<<"${PARTS:-}"
        benches/small_results.py "${arguments[@]}" "${parts[@]}"
        return
    fi
    flags=$("$target/bench" list "$1")
    for flag in $flags; do
        value=$(value_of "$flag")
        [ -z "$value" ] || arguments+=("--$flag" "$value")
    done
    "$target/bench" "$1" "${arguments[@]}"
}

cargo build --release --locked -p benches --bin bench
case ${1:-all} in
help)
    sed -n '2,6s/^# //p' "$0"
    "$target/bench" help
    ;;
all)
    # `make soak` runs churn.
    for name in $("$target/bench" list | grep -vx churn) small-results; do
        OUT='' run "$name"
    done
    ;;
*) run "$1" ;;
esac

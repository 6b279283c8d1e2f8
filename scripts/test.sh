#!/usr/bin/env bash
# Runs one tier of tests with nextest, then prints every skip, the slowest tests and the time of each stage.
# .config/nextest.toml assigns the tests to the tiers, and docs/internals/testing.md lists the environment variables.
# Usage: scripts/test.sh quick|slow|any [NEXTEST_OPTION...]     CRATE=NAME and TESTS="NAME..." select a part of the tier
# WHEN_IDLE names a target of the Makefile that runs beside the whole slow tier.
set -uo pipefail
cd "$(dirname "$0")/.." || exit

tier=${1:-}
case $tier in
quick)
    selection=(--profile quick)
    export ISOBAR_SIM_SEEDS=${ISOBAR_SIM_SEEDS:-4}
    ;;
slow)
    # What the quick tier leaves out, and the simulations again with all their seeds.
    slow='not default() | test(simulated_clusters_keep_their_promises) | test(regions_converge_on_) | package(ruler) & test(global::simulation::)'
    selection=(--profile slow --ignore-default-filter --filterset "$slow")
    ;;
any) selection=(--profile any) ;;
*) sed -n '2,5p' "$0" >&2; exit 2 ;;
esac
# proptest reads only its own variable. .cargo/config.toml has its usual seed.
[ -z "${ISOBAR_SEED:-}" ] || export PROPTEST_RNG_SEED=$((1 + ISOBAR_SEED))
read -ra names <<<"${TESTS:-}"
report=target/nextest/$tier/junit.xml
. scripts/testing/stages.sh

# Tests of processes mostly wait. In the whole slow tier, those of the other packages, which only compute, are compiled
# and run in the CPU time that they leave.
has_two_parts=
[[ $tier != slow || -n ${CRATE:-}${TESTS:-} || $# -gt 1 ]] || has_two_parts=yes

packages=(--workspace)
if [ -n "$has_two_parts" ]; then
    packages=(--package tests)
elif [ -n "${CRATE:-}" ]; then
    # Only the crate being edited is compiled incrementally, which costs more the first time.
    packages=(--package "$CRATE" --config=profile.dev.package."$CRATE".{incremental=true,codegen-units=256})
fi

targets=(--tests)
if [[ $tier == quick && -z ${CRATE:-} ]]; then
    # Cargo cannot exclude a target, so this names all but the binaries that have only slow tests.
    targets=(--lib --bins)
    for file in {crates/*,tests,fuzz/targets}/tests/{*.rs,*/main.rs}; do
        name=$(basename "${file%/main.rs}" .rs)
        [[ ! -e $file || $file =~ ^tests/tests/(cluster|pages|peers)/ ]] || targets+=(--test "$name")
    done
fi

install_nextest() {
    nextest=$(scripts/install/tool.sh cargo-nextest)
}
build() {
    # The package `tests` starts the binaries of other packages.
    case $tier,${CRATE:-${has_two_parts:+tests}} in
    quick,) cargo test --no-run --locked --workspace "${targets[@]}" && cargo build --locked --workspace --bin isobar ;;
    *,) cargo build --locked --workspace --bins --tests ;;
    *,tests) cargo build --locked --workspace --bins && cargo build --locked "${packages[@]}" --tests ;;
    *) cargo build --locked "${packages[@]}" --tests ;;
    esac
}
install_peers() {
    scripts/install/install-peers.sh || skip peers "failed to install some peers"
}
run_tests() {
    "$nextest" nextest run --locked "${targets[@]}" "${packages[@]}" "${selection[@]}" "$@" -- "${names[@]}"
}
run_computing_tests() {
    when_idle "$nextest" nextest run --locked --workspace --tests --profile computing --ignore-default-filter \
        --filterset "($slow) & not package(tests)"
}
run_two_parts() {
    local computing_report=target/nextest/computing/junit.xml
    rm -f "$computing_report"
    # The other part holds Cargo's lock.
    "$nextest" nextest list --locked "${packages[@]}" --tests --list-type binaries-only --message-format json >"$work/binaries" || exit
    {
        stage "tests that compute" run_computing_tests
        [ -z "${WHEN_IDLE:-}" ] || stage "make $WHEN_IDLE" when_idle make "$WHEN_IDLE"
        exit "$failed"
    } >"$work/idle" 2>&1 &
    stage "tests of processes" "$nextest" nextest run --binaries-metadata "$work/binaries" "${selection[@]}"
    tail --pid=$! -n +1 -f "$work/idle"
    wait $! || failed=1
    finish "$report" "$computing_report"
}

stage "nextest" install_nextest || finish
stage "build" build || finish
[ "$tier" != slow ] || stage "peers" install_peers
rm -f "$report"
[ -z "$has_two_parts" ] || run_two_parts
stage "tests" run_tests "${@:2}"
finish "$report"

#!/usr/bin/env bash
# Runs one tier of tests with nextest, then prints every skip, the slowest tests and the time of each stage.
# .config/nextest.toml assigns the tests to the tiers, and docs/internals/testing.md lists the environment variables.
# Usage: scripts/test.sh quick|slow|any [NEXTEST_OPTION...]     CRATE=NAME and TESTS="NAME..." select a part of the tier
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
    selection=(--profile slow --ignore-default-filter --filterset
        'not default() | test(simulated_clusters_keep_their_promises) | test(regions_converge_on_) | package(ruler) & test(global::simulation::)')
    ;;
any) selection=(--profile any) ;;
*) sed -n '2,4p' "$0" >&2; exit 2 ;;
esac
# proptest reads only its own variable. .cargo/config.toml has its usual seed.
[ -z "${ISOBAR_SEED:-}" ] || export PROPTEST_RNG_SEED=$((1 + ISOBAR_SEED))
read -ra names <<<"${TESTS:-}"
report=target/nextest/$tier/junit.xml
. scripts/testing/stages.sh

packages=(--workspace)
if [ -n "${CRATE:-}" ]; then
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
    case $tier,${CRATE:-} in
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

stage "nextest" install_nextest || finish
stage "build" build || finish
[ "$tier" != slow ] || stage "peers" install_peers
rm -f "$report"
stage "tests" run_tests "${@:2}"
[ -e "$report" ] || finish
finish "$report"

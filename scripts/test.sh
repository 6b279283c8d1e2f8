#!/usr/bin/env bash
# Runs the checks of the repository stage by stage, then prints every skip, the slowest tests and the time of each stage.
# CONTRIBUTING.md describes the tiers, the lanes and the environment variables.
# Usage: scripts/test.sh [all | check | lint]     all: `make test` (default); check: `make check`; lint: no compilation
set -uo pipefail
cd "$(dirname "$0")/.." || exit

mode=${1:-all}
case $mode in all | check | lint) ;; *) sed -n '2,4p' "$0" >&2; exit 2 ;; esac
# Skips are found in the captured output of each test, and the summary parses plain text.
unset RUST_TEST_NOCAPTURE
export CARGO_TERM_COLOR=never CARGO_TERM_QUIET=false

# Test targets of the `tests` package that start no process. `make check` adds them to the tests of all other packages.
in_process_targets=(distributed naive workspace)
# Optional data beside the clone.
shared=${ISOBAR_SHARED_DIR:-../shared}/data
web_ui=crates/web_ui/assets

failed=0
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/lanes"
touch "$work/stages"

stage() { # stage NAME COMMAND...
    local name=$1 started=$SECONDS result=ok
    shift
    echo "== $name"
    skip_reason=""
    "$@" || { result=FAILED failed=1; }
    [ -z "$skip_reason" ] || result=skipped
    printf '%s\t%s\t%s\t%s\n' "$name" "$result" $((SECONDS - started)) "$skip_reason" >>"$work/stages"
    [ "$result" != FAILED ]
}
skip() { # skip TIER REASON: marks the current stage as skipped
    skip_reason="tier $1: $2"
    echo "skipped: $skip_reason"
}

lint_scripts() {
    local script status=0
    for script in scripts/*.sh .ci/run; do
        [ -x "$script" ] || { echo "$script is not executable"; status=1; }
    done
    shellcheck scripts/*.sh .ci/run deploy/package/{postinst,prerm,postrm,isobar.bash} || status=1
    scripts/proto.sh check || status=1
    return "$status"
}
lint_web_ui() {
    local tools typed status=0
    command -v node >/dev/null || { skip lint "Node.js is not installed"; return; }
    if grep -n '"resolved":' scripts/{lint,azurite}/package-lock.json; then
        echo "a package-lock.json must not name a registry"
        return 1
    fi
    tools=$(scripts/node-tools.sh) || { skip lint "failed to install ESLint, TypeScript and Prettier"; return; }
    mapfile -t typed < <(grep -rlx --include='*.js' --exclude-dir=vendor '// @ts-check' "$web_ui")
    "$tools/eslint" --config "$web_ui/eslint.config.js" "$web_ui" || status=1
    "$tools/tsc" --noEmit --allowJs --strict --target es2024 --module es2022 "${typed[@]}" || status=1
    "$tools/prettier" --config scripts/lint/prettier.json --log-level warn --check "${typed[@]}" "$web_ui/test" || status=1
    return "$status"
}
lint_vendored_libraries() {
    local status=0
    command -v npm >/dev/null || { skip lint "npm is not installed"; return; }
    scripts/vendor.sh check || status=$?
    [ "$status" != 3 ] || { skip lint "failed to download the libraries of the web UI"; return; }
    return "$status"
}
test_web_ui() {
    command -v node >/dev/null || { skip lint "Node.js is not installed"; return; }
    # The full report is long, and only useful after a failure.
    node --test --test-reporter=spec "$web_ui"/test/*.test.js >"$work/web-ui" 2>&1 || { cat "$work/web-ui"; return 1; }
    grep -E ' (pass|skipped) [0-9]+' "$work/web-ui"
}
lint_python() {
    local python file files status=0
    python=$(scripts/python.sh scripts/lint/requirements.txt lint) || { skip lint "failed to install ruff and mypy"; return; }
    mapfile -t files < <(git ls-files --cached --others --exclude-standard '*.py' | grep -vxFf scripts/lint/python-exempt.txt)
    [ ${#files[@]} -gt 0 ] || { skip lint "git lists no Python files"; return; }
    "$python" -m ruff check --quiet --no-cache --config scripts/lint/ruff.toml "${files[@]}" || status=1
    "$python" -m ruff format --quiet --diff --no-cache --config scripts/lint/ruff.toml "${files[@]}" || status=1
    # One by one: scripts in different directories may have the same module name.
    for file in "${files[@]}"; do
        "$python" -m mypy --strict --no-error-summary --cache-dir "$work/mypy" "$file" || status=1
    done
    return "$status"
}
lint_workflows() {
    local actionlint
    actionlint=$(scripts/tool.sh actionlint) || { skip lint "failed to install actionlint"; return; }
    "$actionlint" .github/workflows/*.yml
}
lint_dependencies() {
    local deny
    deny=$(scripts/tool.sh cargo-deny) || { skip lint "failed to install cargo-deny"; return; }
    "$deny" --locked --log-level error check licenses bans sources
}
lint_without_compiler() {
    stage "shell scripts" lint_scripts
    stage "web UI" lint_web_ui
    stage "libraries of the web UI" lint_vendored_libraries
    stage "tests of the web UI" test_web_ui
    stage "Python" lint_python
    stage "tests of the scripts" python3 -B -m unittest discover --quiet --start-directory scripts
    stage "workflows" lint_workflows
    stage "licences, bans and sources" lint_dependencies
}
lint_sources() {
    stage "format" cargo fmt --all --check
    stage "word list" python3 scripts/words.py
}
clippy() {
    cargo clippy --locked --workspace --all-targets --quiet -- -D warnings
}

test_data() {
    if [ -z "${ISOBAR_STORED_DIR:-}" ] && [ -d "$shared/stored" ]; then
        ISOBAR_STORED_DIR=$(realpath "$shared/stored")
        export ISOBAR_STORED_DIR
    fi
    if [ -z "${ISOBAR_RECORDED_DIR:-}" ] && [ -f "$shared/recorded.tar.zst" ] && command -v zstd >/dev/null; then
        mkdir "$work/recorded"
        tar --zstd --extract --file "$shared/recorded.tar.zst" --directory "$work/recorded" || return
        export ISOBAR_RECORDED_DIR=$work/recorded
    fi
    if [ -z "${ISOBAR_PROMQLTEST_DIR:-}" ]; then
        local directory
        directory=$(scripts/promqltest.sh) || { skip upstream "failed to download Prometheus's PromQL scripts"; return; }
        export ISOBAR_PROMQLTEST_DIR=$directory
    fi
}
build_go_peers() {
    # One after the other, to bound memory. They use the CPU time that the compiler leaves.
    local status=0 background=(env "--default-signal=INT,QUIT" nice -n 19)
    "${background[@]}" scripts/helm.sh || status=1
    "${background[@]}" scripts/prometheus3.sh prometheus || status=1
    "${background[@]}" scripts/prometheus3.sh promtool || status=1
    return "$status"
}
wait_for_go_peers() {
    # Before the tests, so that the builds do not compete with them for the cores.
    wait "$go_peers" || skip peers "failed to build Helm or Prometheus 3"
}

cargo_test() { # cargo_test LANE NICENESS ARGUMENTS...: the output goes to the log of the lane
    # A background command would otherwise ignore Ctrl-C. Always the whole workspace: features then unify to a single build.
    env --default-signal=INT,QUIT nice -n "$2" cargo test --locked --workspace --no-fail-fast "${@:3}" >"$work/lanes/$1" 2>&1
}
lane() { # lane NAME NICENESS TARGETS...: tests that may share the cores
    cargo_test "$@" -- --show-output --skip timed_ --test-threads="${TEST_THREADS:-2}"
}
progress() { # copies the output of cargo test without the captured output of tests that passed
    sed -uE '/^successes:$/,/^(failures:$|test result: )/{/^(failures:$|test result: )/!d}; /^(|running 0 tests|.* ok\. 0 passed.*)$/d'
}
follow() { # follow LANE PID: shows the progress of a lane and returns its status
    tail --pid="$2" -n +1 -F "$work/lanes/$1" 2>/dev/null | progress
    wait "$2"
}
unit_and_rest() {
    local status=0
    lane unit 5 --lib --bins || status=1
    lane rest 0 --test '[r-z]*' || status=1
    return "$status"
}
all_tests() {
    # Three lanes in parallel: clusters of processes mostly wait, and CPU-bound tests use the time that they leave.
    local status=0 unit faults
    unit_and_rest & unit=$!
    lane faults 0 --test faults & faults=$!
    lane processes 0 --test '[!fr-z]*' --test 'f[!a]*' --test 'fa[!u]*' &
    follow processes $! || status=1
    wait "$unit" || status=1
    wait "$faults" || status=1
    lane examples 0 --doc || status=1
    cat "$work"/lanes/{unit,rest,faults,examples} | progress
    return "$status"
}
select_quick_targets() {
    local names name
    names=$(cargo metadata --no-deps --format-version=1 | python3 -c '
import json, sys
for package in json.load(sys.stdin)["packages"]:
    if package["name"] != "tests":
        print(*(target["name"] for target in package["targets"] if target["kind"] == ["test"]))') || return
    targets=(--lib --bins)
    for name in $names "${in_process_targets[@]}"; do targets+=(--test "$name"); done
}
build_quick_tests() {
    select_quick_targets && cargo test --locked --workspace --quiet --no-run "${targets[@]}"
}
quick_tests() {
    TEST_THREADS=${TEST_THREADS:-4} lane quick 0 "${targets[@]}" &
    follow quick $!
}
timed_tests() { # timed_tests TARGETS...: tests that assert durations, one at a time while nothing else runs
    cargo_test timed 0 "$@" -- --show-output --test-threads=1 timed_ &
    follow timed $!
}

case $mode in
lint)
    lint_without_compiler
    lint_sources
    ;;
check)
    # A hundred simulated clusters would take half of the time.
    export ISOBAR_SIM_SEEDS=${ISOBAR_SIM_SEEDS:-10}
    lint_sources
    stage "clippy" clippy
    stage "test data" test_data
    if stage "build of the tests" build_quick_tests; then
        stage "tests" quick_tests
        stage "timed tests" timed_tests "${targets[@]}"
    fi
    ;;
all)
    # A crate that is compiled as one unit takes a third less CPU. CARGO_INCREMENTAL=1 shares the build with `make check` instead.
    [ "${CARGO_INCREMENTAL:-0}" = 1 ] || export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=1
    # Without the trap, Ctrl-C would end one build and start the next.
    (trap 'exit 130' INT; build_go_peers) >/dev/null &
    go_peers=$!
    lint_without_compiler
    lint_sources
    stage "clippy" clippy
    stage "docs" env RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" \
        cargo doc --locked --workspace --no-deps --document-private-items --quiet
    stage "test data" test_data
    # Together: tests enable other features of dependencies, so a build of the binaries alone would compile those twice.
    if stage "build of the binaries and tests" cargo build --locked --quiet --workspace --bins --tests; then
        stage "build of Helm and Prometheus 3, once" wait_for_go_peers
        stage "tests" all_tests
        stage "timed tests" timed_tests --tests
    fi
    ;;
esac

python3 scripts/summary.py "$work/stages" "$work/lanes" || failed=1
exit $failed

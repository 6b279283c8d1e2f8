#!/usr/bin/env bash
# Runs the linters and type checkers, and the unit tests of the scripts and the web UI.
# Usage: scripts/lint.sh [all | rust | other]     rust: rustfmt, the word list and clippy; other: what needs no compiler
set -uo pipefail
cd "$(dirname "$0")/.." || exit

mode=${1:-all}
case $mode in all | rust | other) ;; *) sed -n '2,3p' "$0" >&2; exit 2 ;; esac
. scripts/testing/stages.sh
web_ui=crates/web_ui/assets

lint_scripts() {
    local script status=0
    for script in scripts/*.sh scripts/*/*.sh .ci/run; do
        [ -x "$script" ] || { echo "$script is not executable"; status=1; }
    done
    shellcheck scripts/*.sh scripts/*/*.sh .ci/run deploy/package/{postinst,prerm,postrm,isobar.bash} || status=1
    scripts/generate/proto.sh check || status=1
    return "$status"
}
lint_web_ui() {
    local tools typed status=0
    command -v node >/dev/null || { skip lint "Node.js is not installed"; return; }
    if grep -n '"resolved":' scripts/{lint,install/azurite}/package-lock.json; then
        echo "a package-lock.json must not name a registry"
        return 1
    fi
    tools=$(scripts/install/node-tools.sh) || { skip lint "failed to install ESLint, TypeScript and Prettier"; return; }
    mapfile -t typed < <(grep -rlx --include='*.js' '// @ts-check' "$web_ui")
    "$tools/eslint" --config "$web_ui/eslint.config.js" "$web_ui" || status=1
    "$tools/tsc" --noEmit --allowJs --strict --target es2025 --module es2022 "${typed[@]}" || status=1
    "$tools/prettier" --config scripts/lint/prettier.json --log-level warn --check "${typed[@]}" "$web_ui/test" || status=1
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
    python=$(scripts/install/python.sh scripts/lint/requirements.txt lint) || { skip lint "failed to install ruff and mypy"; return; }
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
    actionlint=$(scripts/install/tool.sh actionlint) || { skip lint "failed to install actionlint"; return; }
    "$actionlint" .github/workflows/*.yml
}
lint_dependencies() {
    local deny
    deny=$(scripts/install/tool.sh cargo-deny) || { skip lint "failed to install cargo-deny"; return; }
    "$deny" --locked --log-level error check licenses bans sources
}
cargo_with_clippy() {
    # As `cargo clippy` does, but for any command: rustdoc then uses clippy's results instead of checking every crate again.
    RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings cargo "$@" --locked --workspace --keep-going
}

stage "format" cargo fmt --all --check
stage "word list" python3 scripts/lint/words.py
if [ "$mode" != rust ]; then
    stage "shell scripts" lint_scripts
    stage "web UI" lint_web_ui
    stage "tests of the web UI" test_web_ui
    stage "Python" lint_python
    stage "tests of the scripts" python3 -B -m unittest discover --quiet --start-directory scripts
    stage "workflows" lint_workflows
    stage "licences, bans and sources" lint_dependencies
fi
if [ "$mode" != other ]; then
    stage "clippy" cargo_with_clippy check --all-targets --features isobar/accelerated
fi
if [ "$mode" = all ]; then
    export RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links"
    stage "rustdoc" cargo_with_clippy doc --lib --no-deps --document-private-items
fi
# shellcheck disable=SC2119 # linters have no JUnit report
finish

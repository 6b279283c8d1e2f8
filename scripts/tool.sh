#!/usr/bin/env bash
# Prints the path of a pinned lint tool, which is installed into the cache on first use: prebuilt from conda-forge if micromamba
# is present, otherwise from source. With concurrent callers, one installs and the others wait.
# Usage: scripts/tool.sh actionlint | cargo-deny
set -euo pipefail

tool=${1:-}
case $tool in
actionlint) version=1.7.12 ;;
cargo-deny) version=0.19.0 ;;
*) echo "usage: scripts/tool.sh actionlint|cargo-deny" >&2; exit 2 ;;
esac
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}
prefix=$cache/$tool-$version

prebuilt() {
    rm -rf "$prefix"
    command -v micromamba >/dev/null &&
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$tool==$version"
}
from_source() {
    rm -rf "$prefix"
    case $tool in
    actionlint) GOBIN=$prefix/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$version" ;;
    cargo-deny) env -u CARGO_TARGET_DIR cargo install --quiet --locked --debug --root "$prefix" "cargo-deny@$version" ;;
    esac
}

mkdir -p "$cache"
exec 9>"$cache/.$tool.lock"
flock 9
if [ ! -e "$prefix/complete" ]; then
    echo "installing $tool $version, once" >&2
    { prebuilt || from_source; } >&2 || { echo "failed to install $tool $version" >&2; exit 1; }
    touch "$prefix/complete"
fi
echo "$prefix/bin/$tool"

#!/usr/bin/env bash
# Installs the tools in scripts/lint/package-lock.json into the cache, once, and prints the directory of their executables.
# With concurrent callers, one installs them and the others wait.
# Usage: scripts/install/node-tools.sh
# To change a version: cd scripts/lint && npm install --save-dev --package-lock-only NAME@VERSION
set -euo pipefail

manifests=("$(dirname "$0")"/../lint/{package.json,package-lock.json})
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}
# Other versions get another directory.
prefix=$cache/node-tools-$(cat "${manifests[@]}" | sha256sum | cut -c1-16)

mkdir -p "$cache"
exec 9>"$cache/.node-tools.lock"
flock 9
if [ ! -e "$prefix/complete" ]; then
    command -v npm >/dev/null || { echo "npm is not installed" >&2; exit 1; }
    echo "installing ESLint, TypeScript and Prettier, once" >&2
    rm -rf "$prefix"
    mkdir "$prefix"
    cp "${manifests[@]}" "$prefix"
    # Without --include=dev, NODE_ENV=production would install nothing.
    (cd "$prefix" && npm ci --include=dev --ignore-scripts --no-audit --no-fund --loglevel=error) >&2 || {
        echo "failed to install the packages of scripts/lint/package-lock.json with npm" >&2
        exit 1
    }
    touch "$prefix/complete"
fi
echo "$prefix/node_modules/.bin"

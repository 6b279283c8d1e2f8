#!/usr/bin/env bash
# Prints the path of `azurite-blob`, the Azure Blob Storage server of the tests. Installs it from
# scripts/install/azurite/package-lock.json when missing. With concurrent callers, one installs it and the others wait.
# To change the version: cd scripts/install/azurite && npm install --save-dev --package-lock-only azurite@VERSION
set -euo pipefail

manifests=("$(dirname "$0")"/azurite/{package.json,package-lock.json})
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}
# Other versions get another directory.
prefix=$cache/azurite-$(cat "${manifests[@]}" | sha256sum | cut -c1-16)

command -v npm >/dev/null || { echo "npm, which installs Azurite, was not found" >&2; exit 1; }
mkdir -p "$cache"
exec 9>"$cache/.azurite.lock"
flock 9
if [ ! -e "$prefix/complete" ]; then
    rm -rf "$prefix"
    mkdir "$prefix"
    cp "${manifests[@]}" "$prefix"
    # Without --include=dev, NODE_ENV=production would install nothing.
    (cd "$prefix" && npm ci --include=dev --ignore-scripts --no-audit --no-fund --loglevel=error) >&2 || {
        echo "failed to install the packages of scripts/install/azurite/package-lock.json with npm" >&2
        exit 1
    }
    touch "$prefix/complete"
fi
echo "$prefix/node_modules/.bin/azurite-blob"

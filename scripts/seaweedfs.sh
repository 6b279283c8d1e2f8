#!/usr/bin/env bash
# Prints the path of SeaweedFS's `weed`, the S3 server of the backup tests. Installs it from conda-forge when missing.
set -euo pipefail

version=4.18
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/seaweedfs-$version
mkdir -p "$cache"
exec 9>"$cache/.lock"
flock 9
if [ ! -e "$cache/complete" ]; then
    command -v micromamba >/dev/null || { echo "micromamba, which installs SeaweedFS, was not found" >&2; exit 1; }
    rm -rf "$cache/conda"
    micromamba create --yes --quiet --prefix "$cache/conda" --override-channels --channel conda-forge "seaweedfs=$version" >&2
    touch "$cache/complete"
fi
echo "$cache/conda/bin/weed"

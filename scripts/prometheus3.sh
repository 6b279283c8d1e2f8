#!/usr/bin/env bash
# Prints the path of Prometheus 3 or its promtool, built from the pinned source with Go when missing (some minutes, once).
# It has no web UI, and of the service discoveries only static, file and HTTP.
# With concurrent callers, one builds it and the others wait.
# Usage: scripts/prometheus3.sh prometheus|promtool
set -euo pipefail

name=${1:-}
case $name in prometheus | promtool) ;; *) sed -n '2,5p' "$0" >&2; exit 2 ;; esac
source=$("$(dirname "$0")/prometheus-source.sh")
version=$(<"$source/VERSION")
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/prometheus-$version
if [ ! -x "$cache/$name" ]; then
    mkdir -p "$cache"
    exec 9>"$cache/.lock"
    flock 9
fi
# Checked again: the previous holder of the lock may have built it.
if [ ! -x "$cache/$name" ]; then
    echo "building $name $version, once" >&2
    part=$(mktemp -d "$cache/part.XXXXXX")
    trap 'rm -rf "$part"' EXIT
    # In the module, whose go.sum pins the dependencies; its go.work lists directories that the module lacks.
    # The cloud and Kubernetes clients are most of the code and no test runs them, so they are not optimised.
    unoptimised=()
    for packages in k8s.io github.com/aws github.com/Azure google.golang.org/api; do
        unoptimised+=("-gcflags=$packages/...=-N -l -dwarf=false")
    done
    GOWORK=off go build -C "$source" -o "$part/$name" -trimpath -tags remove_all_sd "${unoptimised[@]}" \
        -ldflags "-s -w -X github.com/prometheus/common/version.Version=$version" "./cmd/$name" >"$part/log" 2>&1 || {
        tail -n 3 "$part/log" >&2
        echo "failed to build $name $version" >&2
        exit 1
    }
    mv "$part/$name" "$cache/$name"
fi
echo "$cache/$name"

#!/usr/bin/env bash
# Prints the path of Prometheus 3 or its promtool. Neither Debian nor conda-forge has version 3, so Go installs both when
# missing (some minutes, once). This build has no web UI, and of the service discoveries only static, file and HTTP.
# With concurrent callers, one installs them and the others wait.
# Usage: scripts/prometheus3.sh prometheus|promtool
set -euo pipefail

name=${1:-}
case $name in prometheus | promtool) ;; *) sed -n '2,5p' "$0" >&2; exit 2 ;; esac
version=3.16.0
module_version=v0.316.0
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/prometheus-$version
if [ ! -x "$cache/$name" ]; then
    command -v go >/dev/null || { echo "Go, which builds Prometheus $version, is not installed" >&2; exit 1; }
    mkdir -p "$cache"
    exec 9>"$cache/.lock"
    flock 9
fi
# Checked again: the previous holder of the lock may have built it.
if [ ! -x "$cache/$name" ]; then
    echo "building Prometheus $version, once" >&2
    part=$(mktemp -d "$cache/part.XXXXXX")
    trap 'rm -rf "$part"' EXIT
    # The cloud, Kubernetes and OpenAPI libraries are most of the code. No benchmark runs them, so they are not optimised.
    flags=(-gcflags=all=-dwarf=false)
    for packages in {,sigs.}k8s.io cloud.google.com google.golang.org/{api,grpc} \
        github.com/{aws,Azure,AzureAD,go-openapi,google/gnostic-models,google/s2a-go,pb33f}; do
        flags+=("-gcflags=$packages/...=-N -l -dwarf=false")
    done
    # The compiler would spend much of its time collecting garbage.
    GOGC=400 GOBIN=$part go install -trimpath -tags remove_all_sd "${flags[@]}" \
        -ldflags "-s -w -X github.com/prometheus/common/version.Version=$version" \
        github.com/prometheus/prometheus/cmd/{prometheus,promtool}@"$module_version" >"$part/log" 2>&1 || {
        tail -n 3 "$part/log" >&2
        echo "failed to build Prometheus $version" >&2
        exit 1
    }
    mv "$part"/{prometheus,promtool} "$cache"
fi
echo "$cache/$name"

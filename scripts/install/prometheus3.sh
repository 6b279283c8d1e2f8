#!/usr/bin/env bash
# Prints the path of Prometheus 3 or its promtool. Neither Debian nor conda-forge has version 3, so Go installs both when
# missing (some minutes, once). These builds have no web UI. `prometheus` has only static, file and HTTP discovery, and
# `prometheus-all-sd` has every mechanism. With concurrent callers, one installs them and the others wait.
# Usage: scripts/install/prometheus3.sh prometheus|promtool|prometheus-all-sd
set -euo pipefail

name=${1:-}
case $name in
    prometheus | promtool) commands=(prometheus promtool) tags=remove_all_sd suffix= ;;
    prometheus-all-sd) commands=(prometheus) tags='' suffix=-all-sd ;;
    *) sed -n '2,5p' "$0" >&2; exit 2 ;;
esac
version=3.16.0
module_version=v0.316.0
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/prometheus-$version
if [ ! -x "$cache/$name" ]; then
    command -v go >/dev/null || { echo "Go, which builds Prometheus $version, is not installed" >&2; exit 1; }
    mkdir -p "$cache"
    exec 9>"$cache/.lock$suffix"
    flock 9
fi
# Checked again: the previous holder of the lock may have built it.
if [ ! -x "$cache/$name" ]; then
    echo "building Prometheus $version$suffix, once" >&2
    part=$(mktemp -d "$cache/part.XXXXXX")
    trap 'rm -rf "$part"' EXIT
    # The cloud, Kubernetes and OpenAPI libraries are most of the code. No benchmark runs them, so they are not optimised.
    # Both builds have the same flags, so that they share Go's build cache.
    flags=(-gcflags=all=-dwarf=false)
    for packages in {,sigs.}k8s.io cloud.google.com google.golang.org/{api,grpc} \
        github.com/{aws,Azure,AzureAD,go-openapi,google/gnostic-models,google/s2a-go,pb33f} \
        github.com/{cncf,digitalocean,envoyproxy,gophercloud,hashicorp/{consul,nomad},hetznercloud,ionos-cloud,linode} \
        github.com/{moby,oracle,outscale,scaleway,stackitcloud,vultr}; do
        flags+=("-gcflags=$packages/...=-N -l -dwarf=false")
    done
    paths=()
    for command in "${commands[@]}"; do
        paths+=("github.com/prometheus/prometheus/cmd/$command@$module_version")
    done
    # The compiler would spend much of its time collecting garbage.
    GOGC=400 GOBIN=$part go install -trimpath -tags "$tags" "${flags[@]}" \
        -ldflags "-s -w -X github.com/prometheus/common/version.Version=$version" \
        "${paths[@]}" >"$part/log" 2>&1 || {
        tail -n 3 "$part/log" >&2
        echo "failed to build Prometheus $version" >&2
        exit 1
    }
    for command in "${commands[@]}"; do
        mv "$part/$command" "$cache/$command$suffix"
    done
fi
echo "$cache/$name"

#!/usr/bin/env bash
# Prints the path of Helm, built from its source with Go when missing (some minutes, once).
# With concurrent callers, one builds it and the others wait.
# Usage: scripts/helm.sh
set -euo pipefail

version=v3.22.2
# The Kubernetes version that `helm template` assumes. Without it, Helm assumes 1.20 and rejects the chart.
kubernetes_minor=34
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/helm-$version-kubernetes-1.$kubernetes_minor
if [ ! -x "$cache/helm" ]; then
    command -v go >/dev/null || { echo "Go, which builds Helm, is not installed" >&2; exit 1; }
    mkdir -p "$cache"
    exec 9>"$cache/.lock"
    flock 9
fi
# Checked again: the previous holder of the lock may have built it.
if [ ! -x "$cache/helm" ]; then
    echo "building Helm $version, once" >&2
    part=$(mktemp -d "$cache/part.XXXXXX")
    trap 'rm -rf "$part"' EXIT
    flags="-s -w -X helm.sh/helm/v3/internal/version.version=$version"
    flags+=" -X helm.sh/helm/v3/pkg/chartutil.k8sVersionMinor=$kubernetes_minor"
    GOBIN=$part go install -trimpath -ldflags "$flags" \
        "helm.sh/helm/v3/cmd/helm@$version" >"$part/log" 2>&1 || {
        tail -n 3 "$part/log" >&2
        echo "failed to build Helm $version" >&2
        exit 1
    }
    mv "$part/helm" "$cache/helm"
fi
echo "$cache/helm"

#!/usr/bin/env bash
# Prints the path of a pinned tool, which is installed into the cache on first use: prebuilt from conda-forge if micromamba
# is present, otherwise from source. With concurrent callers, one installs and the others wait.
# Usage: scripts/install/tool.sh actionlint | cargo-deny | cargo-nextest | helm | traefik | weed
set -euo pipefail

tool=${1:-}
package=$tool
case $tool in
actionlint) version=1.7.12 ;;
cargo-deny) version=0.19.0 ;;
cargo-nextest) version=0.9.132 ;;
# `make test-kubernetes` uses Helm 4.
helm) version=3.19.0 package=kubernetes-helm ;;
traefik) version=3.7.1 ;;
weed) version=4.18 package=seaweedfs ;;
*) echo "usage: scripts/install/tool.sh actionlint|cargo-deny|cargo-nextest|helm|traefik|weed" >&2; exit 2 ;;
esac
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}
prefix=$cache/$tool-$version

prebuilt() {
    rm -rf "$prefix"
    command -v micromamba >/dev/null &&
        micromamba create --yes --quiet --prefix "$prefix" --override-channels --channel conda-forge "$package==$version"
}
from_source() {
    case $tool in traefik | weed) echo "$package is installed only with micromamba"; return 1 ;; esac
    echo "compiling $tool, which takes some minutes; micromamba would install conda-forge's build instead"
    rm -rf "$prefix"
    case $tool in
    actionlint) GOBIN=$prefix/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$version" ;;
    helm)
        # Without this value, Helm assumes Kubernetes 1.20 and rejects the chart.
        GOBIN=$prefix/bin go install -ldflags "-X helm.sh/helm/v3/pkg/chartutil.k8sVersionMinor=34" "helm.sh/helm/v3/cmd/helm@v$version"
        ;;
    cargo-*) env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --debug --root "$prefix" "$tool@$version" ;;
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

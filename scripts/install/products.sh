#!/usr/bin/env bash
# Unpacks the proxies, databases and exporters that the catalogue of the web UI is tested against, with the libraries that
# this machine lacks, and prints their root directory. Nothing is installed, so no service starts.
set -euo pipefail

packages=(caddy haproxy nginx redis-server redis-tools
    prometheus-{blackbox,nginx,postgres,redis}-exporter)
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}
root=$cache/products-$(echo "${packages[*]}" | sha256sum | cut -c1-16)

download() {
    local missing
    missing=$(apt-get install --simulate --no-install-recommends "${packages[@]}" | awk '$1 == "Inst" { print $2 }') || return
    # shellcheck disable=SC2086 # One word for each package.
    apt-get download -qq "${packages[@]}" $missing
}

mkdir -p "$cache"
exec 9>"$cache/.products.lock"
flock 9
if [ ! -e "$root/complete" ]; then
    rm -rf "$root"
    mkdir "$root"
    cd "$root"
    download >/dev/null 2>&1 || { { [ "$(id -u)" -ne 0 ] || apt-get update -qq; } && download; } >&2
    for package in ./*.deb; do dpkg-deb -x "$package" .; done
    rm ./*.deb
    touch complete
fi
echo "$root"

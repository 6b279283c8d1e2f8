#!/usr/bin/env bash
# Unpacks Debian packages (not installing them: no service is started) and prints the path of a binary in them.
# With concurrent callers, one fetches the package and the others wait.
# Usage: scripts/install/peers.sh PACKAGE BINARY     e.g. scripts/install/peers.sh prometheus-node-exporter prometheus-node-exporter
set -euo pipefail

package=${1:?usage: scripts/install/peers.sh PACKAGE BINARY} program=${2:?usage: scripts/install/peers.sh PACKAGE BINARY}
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/peers
binary=$cache/$package/usr/bin/$program
if [ ! -x "$binary" ]; then
    mkdir -p "$cache"
    exec 9>"$cache/.lock"
    flock 9
fi
# Checked again: the previous holder of the lock may have fetched it.
if [ ! -x "$binary" ]; then
    part=$(mktemp -d "$cache/part.XXXXXX")
    trap 'rm -rf "$part"' EXIT
    cd "$part"
    download() { apt-get download -qq "$package" >/dev/null 2>&1; }
    if ! download; then
        if [ "$(id -u)" -eq 0 ]; then apt-get update -qq >&2; fi
        download || {
            echo "failed to download the Debian package $package with apt-get" >&2
            exit 1
        }
    fi
    dpkg-deb -x ./*.deb .
    rm -f ./*.deb
    [ -x "usr/bin/$program" ] || {
        echo "the Debian package $package has no binary $program" >&2
        exit 1
    }
    chmod 755 .
    # A package that is there already lacks this binary or is broken; binaries that run keep their files.
    rm -rf "$cache/${package:?}"
    mv -T "$part" "$cache/$package"
fi
echo "$binary"

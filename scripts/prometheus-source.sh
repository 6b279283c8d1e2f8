#!/usr/bin/env bash
# Prints the directory of the pinned source of Prometheus (Apache-2.0). Go downloads it once, into its module cache.
# Usage: scripts/prometheus-source.sh
set -euo pipefail

# Prometheus 3.16.0, and the checksum of the whole module as in a go.sum file.
module=github.com/prometheus/prometheus@v0.316.0
checksum=h1:f1GRFerhTMKQma+awCoC9T820ecWeGSdF+xAlMHzZzM=

command -v go >/dev/null || { echo "Go, which downloads $module, is not installed" >&2; exit 1; }
# Outside any module, so that no go.mod is read or changed.
download=$(cd / && go mod download -json "$module") || {
    echo "$download" >&2
    echo "failed to download $module" >&2
    exit 1
}
field() { sed -nE "s/^\s*\"$1\": \"(.*)\",?$/\1/p" <<<"$download"; }
[ "$(field Sum)" = "$checksum" ] || { echo "$module has the checksum $(field Sum), expected $checksum" >&2; exit 1; }
field Dir

#!/usr/bin/env bash
# Exports the settings of a release build and of its packages. Variables that are set already are kept.
# Usage: source scripts/release-env.sh

source_root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

# Only this tree's own repository counts: a source archive may be unpacked inside another one.
if [ -e "$source_root/.git" ]; then
    ISOBAR_REVISION=${ISOBAR_REVISION:-$(git -C "$source_root" rev-parse HEAD || true)}
    # The build context of the Dockerfile has no commit objects, and so no date.
    SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$source_root" log -1 --format=%ct 2>/dev/null || true)}
fi
# `git archive` fills in this file.
if [ -f "$source_root/.revision" ]; then
    ISOBAR_REVISION=${ISOBAR_REVISION:-$(sed -nE '1{/^[0-9a-f]+$/p}' "$source_root/.revision")}
    SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(sed -nE '2{/^[0-9]+$/p}' "$source_root/.revision")}
fi
export ISOBAR_REVISION=${ISOBAR_REVISION:-unknown} SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(date +%s)}

# Kernels for arm64 have pages of 4, 16 or 64 KiB, and jemalloc aborts on larger pages than it was built for.
if [ "$(uname -m)" = aarch64 ]; then
    export JEMALLOC_SYS_WITH_LG_PAGE=${JEMALLOC_SYS_WITH_LG_PAGE:-16}
fi

binary_version() { # binary_version BINARY
    "$1" version | sed -nE '1s/^isobar ([^ ]+).*/\1/p'
}

reproducible_tar() { # reproducible_tar ARGUMENTS...: the same files give the same bytes
    tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --format=gnu --numeric-owner --owner=0 --group=0 "$@"
}

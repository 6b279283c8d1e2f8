#!/usr/bin/env bash
# Writes the release files of a built binary for this machine's architecture, and prints their checksums: tarball, Debian
# package, image, Helm chart and SBOM. IMAGE_REPOSITORY, if set, becomes the chart's default image.
# Usage: scripts/release/dist.sh BINARY DIRECTORY     e.g. scripts/release/dist.sh target/release/isobar target/dist
set -euo pipefail
umask 022

binary=$(realpath "${1:?usage: scripts/release/dist.sh BINARY DIRECTORY}")
out=$(realpath -m "${2:?usage: scripts/release/dist.sh BINARY DIRECTORY}")
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/release-env.sh
source "$root/scripts/release-env.sh"
version=$(binary_version "$binary")
architecture=$(dpkg --print-architecture)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
files=$work/files
mkdir "$files"

pack_directory() { # pack_directory NAME FILE: packs $work/NAME, with modes that do not depend on the checkout's umask
    reproducible_tar --directory "$work" --mode=u=rwX,go=rX --create "$1" | gzip -n >"$files/$2"
}

write_tarball() {
    local name=isobar_${version}_linux_$architecture
    local tree=$work/$name
    install -D -m 755 "$binary" "$tree/isobar"
    # Function names stay, for backtraces.
    strip --strip-debug "$tree/isobar"
    cp "$root"/{LICENSE,NOTICE,CHANGELOG.md} "$root"/deploy/package/{prometheus.yml,isobar.service,isobar.bash} "$tree"
    "$root/scripts/release/licences.sh" >"$tree/THIRD-PARTY-LICENCES"
    "$root/scripts/release/manual.sh" "$binary" >"$tree/isobar.1"
    pack_directory "$name" "$name.tar.gz"
}

# A chart package is a tarball, so Helm is not required. `helm package` would also record the current time.
write_chart() {
    local chart=$work/isobar pattern
    cp -R "$root/deploy/helm/isobar" "$chart"
    grep -qxF "appVersion: $version" "$chart/Chart.yaml" || {
        echo "the binary is version $version, but appVersion in deploy/helm/isobar/Chart.yaml is not" >&2
        exit 1
    }
    while read -r pattern; do
        find "$chart" -path "$chart/${pattern%/}" -prune -exec rm -r {} +
    done <"$chart/.helmignore"
    sed -i "s|^  repository: isobar\$|  repository: ${IMAGE_REPOSITORY:-isobar}|" "$chart/values.yaml"
    pack_directory isobar "isobar-$(sed -n 's/^version: //p' "$chart/Chart.yaml").tgz"
}

write_chart
write_tarball
"$root/scripts/release/package.sh" "$binary" "$files" >/dev/null
"$root/scripts/release/image.sh" "$binary" "$files" >/dev/null
python3 -B "$root/deploy/package/sbom.py" "$version" >"$files/isobar_${version}_$architecture.cdx.json"

(cd "$files" && sha256sum isobar* >SHA256SUMS)
mkdir -p "$out"
mv "$files"/* "$out"
echo "in $out:"
cat "$out/SHA256SUMS"

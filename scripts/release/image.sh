#!/usr/bin/env bash
# Makes a container image of a built binary, without a container engine, and prints its path: an OCI archive that `docker load`
# reads, too. It has the same files and settings as the image of the Dockerfile.
# Usage: [GZIP_LEVEL=6] scripts/release/image.sh BINARY DIRECTORY     e.g. scripts/release/image.sh target/release/isobar target/image
set -euo pipefail
umask 022

program=$(realpath "${1:?usage: scripts/release/image.sh BINARY DIRECTORY}")
out=$(realpath -m "${2:?usage: scripts/release/image.sh BINARY DIRECTORY}")
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/release-env.sh
source "$root/scripts/release-env.sh"
version=$(binary_version "$program")
architecture=$(dpkg --print-architecture)
created=$(date --utc --date="@$SOURCE_DATE_EPOCH" +%FT%TZ)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/tree layout=$work/layout

"$root/scripts/image-root.sh" "$program" "$tree"
reproducible_tar --directory "$tree" --anchored --exclude=./var/lib/isobar --exclude=./prometheus --create --file "$work/layer" .
reproducible_tar --directory "$tree" --owner=65532 --group=65534 --append --file "$work/layer" ./var/lib/isobar ./prometheus
content=$(sha256sum "$work/layer" | cut -d' ' -f1)
gzip -n "-${GZIP_LEVEL:-6}" "$work/layer"

mkdir -p "$layout/blobs/sha256"
keep() { # keep FILE: among the blobs; prints its digest and size
    local digest
    digest=$(sha256sum "$1" | cut -d' ' -f1)
    mv "$1" "$layout/blobs/sha256/$digest"
    echo "$digest $(stat -c %s "$layout/blobs/sha256/$digest")"
}
read -r layer layer_size < <(keep "$work/layer.gz")
settings=$(python3 -B "$root/deploy/image/config.py" "$root/Dockerfile" \
    "org.opencontainers.image.version=$version" "org.opencontainers.image.revision=$ISOBAR_REVISION")
cat >"$work/config" <<JSON
{"created": "$created", "architecture": "$architecture", "os": "linux",
 "config": $settings,
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$content"]}, "history": [{"created": "$created", "created_by": "scripts/release/image.sh"}]}
JSON
read -r config config_size < <(keep "$work/config")
cat >"$work/manifest" <<JSON
{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
 "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": "sha256:$config", "size": $config_size},
 "layers": [{"mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "digest": "sha256:$layer", "size": $layer_size}]}
JSON
read -r manifest manifest_size < <(keep "$work/manifest")
cat >"$layout/index.json" <<JSON
{"schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json",
 "manifests": [{"mediaType": "application/vnd.oci.image.manifest.v1+json", "digest": "sha256:$manifest", "size": $manifest_size,
  "platform": {"architecture": "$architecture", "os": "linux"},
  "annotations": {"org.opencontainers.image.ref.name": "$version", "io.containerd.image.name": "docker.io/library/isobar:$version"}}]}
JSON
echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
# For engines that read archives of `docker save` only.
cat >"$layout/manifest.json" <<JSON
[{"Config": "blobs/sha256/$config", "RepoTags": ["isobar:$version"], "Layers": ["blobs/sha256/$layer"]}]
JSON
mkdir -p "$out"
file=$out/isobar_${version}_$architecture.oci.tar
reproducible_tar --directory "$layout" --create --file "$file" .
echo "$file"

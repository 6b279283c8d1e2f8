#!/usr/bin/env bash
# Runs the binary of an unpacked image as a container engine does: as the image's user, in a root that is read-only but for the
# volume, with no more than the image's files and those given. Becomes the binary. Needs root; the mounts end with it.
# Usage: scripts/release/image-run.sh unpack ARCHIVE IMAGE
#        scripts/release/image-run.sh IMAGE POD
#   IMAGE  directory for the image's files; its configuration is IMAGE.json
#   POD    directory with what the engine adds: `files` (a tree), `hosts`, `volume`, and `arguments`, one a line, if they
#          replace the image's. Optionally `user` (UID:GID), and `mounts` with lines of SOURCE TARGET [ro], where SOURCE is
#          relative to POD. A volume that does not exist is created from the image's directory.
set -euo pipefail

if [ "${1:-}" = unpack ]; then
    layout=$(mktemp -d)
    trap 'rm -rf "$layout"' EXIT
    tar --extract --file "$2" --directory "$layout"
    # What an engine checks: each blob is what its name says, and each layer what the configuration says.
    (cd "$layout/blobs/sha256" && for blob in *; do echo "$blob  $blob"; done | sha256sum --check --quiet)
    { read -r config; read -r layer; } < <(python3 -c '
import json, sys
def blob(at): return sys.argv[1] + "/blobs/" + at["digest"].replace(":", "/")
manifest = json.load(open(blob(json.load(open(sys.argv[1] + "/index.json"))["manifests"][0])))
print(blob(manifest["config"]), blob(manifest["layers"][0]), sep="\n")' "$layout")
    grep -q "\"sha256:$(gunzip <"$layer" | sha256sum | cut -d' ' -f1)\"" "$config" || { echo "the layer is another one" >&2; exit 1; }
    mkdir -p "$3"
    tar --extract --gunzip --same-owner --numeric-owner --file "$layer" --directory "$3"
    cp "$config" "$3.json"
    exit
fi

image=$(realpath "${1:?usage: scripts/release/image-run.sh IMAGE POD}") pod=$(realpath "${2:?usage: scripts/release/image-run.sh IMAGE POD}")
if [ -z "${ISOBAR_OWN_MOUNTS:-}" ]; then
    ISOBAR_OWN_MOUNTS=1 exec unshare --mount "$0" "$image" "$pod"
fi
unset ISOBAR_OWN_MOUNTS

read_setting() { # read_setting KEY: prints a setting of the image, or each of its items on a line
    python3 -c '
import json, sys
value = json.load(open(sys.argv[1]))["config"][sys.argv[2]]
print("\n".join(value) if isinstance(value, list) else value)' "$image.json" "$1"
}
mount_volume() { # mount_volume SOURCE TARGET [ro]
    [ -e "$pod/$1" ] || cp -a "$image$2" "$pod/$1"
    mount --bind -o "${3:-rw}" "$pod/$1" "merged$2"
}
user=$(if [ -e "$pod/user" ]; then cat "$pod/user"; else read_setting User; fi)
program=$(read_setting Entrypoint) folder=$(read_setting WorkingDir)
mapfile -t environment < <(read_setting Env)
mapfile -t arguments < <(if [ -s "$pod/arguments" ]; then cat "$pod/arguments"; else read_setting Cmd; fi)

mkdir -p "$pod/root"
mount -t tmpfs none "$pod/root"
cd "$pod/root"
mkdir upper work merged
mount -t overlay overlay -o "lowerdir=$image,upperdir=upper,workdir=work" merged
cp -a "$pod/files/." merged/
mkdir -p merged/proc merged/dev
touch merged/etc/hosts
mount --bind "$pod/hosts" merged/etc/hosts
mount_volume volume "$folder"
if [ -s "$pod/mounts" ]; then
    mapfile -t mounts <"$pod/mounts"
    for line in "${mounts[@]}"; do
        read -ra words <<<"$line"
        mount_volume "${words[@]}"
    done
fi
mount -t proc proc merged/proc
mount --rbind /dev merged/dev
mount -o remount,bind,ro merged
exec env "${environment[@]}" setpriv --no-new-privs unshare --root=merged --wd="$folder" --setgid="${user#*:}" --setuid="${user%:*}" \
    "$program" "${arguments[@]}"

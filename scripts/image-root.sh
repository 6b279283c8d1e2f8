#!/usr/bin/env bash
# Creates the files of the container image, for the Dockerfile and for scripts/release/image.sh: the binary, the libraries that it was
# linked with, and the certificate authorities; no shell. The caller gives the two data directories to 65532:65534.
# Usage: scripts/image-root.sh BINARY DIRECTORY
set -euo pipefail
umask 022

binary=$(realpath "${1:?usage: scripts/image-root.sh BINARY DIRECTORY}")
tree=${2:?usage: scripts/image-root.sh BINARY DIRECTORY}
root=$(cd "$(dirname "$0")/.." && pwd)

install -D -m 755 "$binary" "$tree/usr/bin/isobar"
# Function names stay, for backtraces.
strip --strip-debug "$tree/usr/bin/isobar"
# The libraries of Debian, even if a compiler has installed its own.
LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd "$binary" | grep -oE '/[^ ]+' | while read -r library; do
    install -D -m 755 "$library" "$tree/${library#/}"
done

# Only those of the package: this machine may trust more.
install -d "$tree/etc/ssl/certs"
cat /usr/share/ca-certificates/mozilla/*.crt >"$tree/etc/ssl/certs/ca-certificates.crt"
printf '%s\n' root:x:0:0:root:/: isobar:x:65532:65532:isobar:/var/lib/isobar: nobody:x:65534:65534:nobody:/: >"$tree/etc/passwd"
printf '%s\n' root:x:0: isobar:x:65532: nobody:x:65534: nogroup:x:65534: >"$tree/etc/group"
echo "hosts: files dns" >"$tree/etc/nsswitch.conf"

install -D -m 644 "$root/LICENSE" "$tree/usr/share/doc/isobar/copyright"
install -m 644 "$root/NOTICE" "$tree/usr/share/doc/isobar/NOTICE"
"$root/scripts/release/licences.sh" >"$tree/usr/share/doc/isobar/licences"
for package in libc6 libgcc-s1 libstdc++6 ca-certificates; do
    install -D -m 644 "/usr/share/doc/$package/copyright" "$tree/usr/share/doc/$package/copyright"
done

# A new volume inherits the owner and mode. The group lets `user: nobody` write too.
install -d -m 775 "$tree/var/lib/isobar" "$tree/prometheus"

# The other paths of Prometheus's image.
install -D -m 644 "$root/deploy/image/prometheus.yml" "$tree/etc/prometheus/prometheus.yml"
ln -s usr/bin "$tree/bin"
ln -s isobar "$tree/usr/bin/prometheus"
ln -s isobar "$tree/usr/bin/promtool"

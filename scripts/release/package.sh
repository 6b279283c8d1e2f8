#!/usr/bin/env bash
# Makes a Debian package of a built binary and prints its path.
# Usage: scripts/release/package.sh BINARY DIRECTORY [REVISION]     e.g. scripts/release/package.sh target/release/isobar target/package
set -euo pipefail
umask 022

program=$(realpath "${1:?usage: scripts/release/package.sh BINARY DIRECTORY [REVISION]}")
out=${2:?usage: scripts/release/package.sh BINARY DIRECTORY [REVISION]}
root=$(cd "$(dirname "$0")/../.." && pwd)
# shellcheck source=scripts/release-env.sh
source "$root/scripts/release-env.sh"
from=$root/deploy/package
version=$(binary_version "$program")-${3:-1}
architecture=$(dpkg --print-architecture)
mkdir -p "$out"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/tree

place() { install -D -m "$1" "$2" "$tree/$3"; } # place MODE FILE PATH
place 755 "$program" usr/bin/isobar
# Names of functions stay, for what a crash says.
strip --strip-debug "$tree/usr/bin/isobar"
place 644 "$from/isobar.service" usr/lib/systemd/system/isobar.service
place 644 "$from/prometheus.yml" etc/isobar/prometheus.yml
place 644 "$from/isobar.default" etc/default/isobar
place 644 "$from/isobar.bash" usr/share/bash-completion/completions/isobar
place 644 "$root/LICENSE" usr/share/doc/isobar/copyright
place 644 "$root/NOTICE" usr/share/doc/isobar/NOTICE
place 644 "$root/CHANGELOG.md" usr/share/doc/isobar/changelog
"$root/scripts/release/licences.sh" >"$tree/usr/share/doc/isobar/licences"
gzip -9n "$tree/usr/share/doc/isobar/"{changelog,licences}
"$root/scripts/release/manual.sh" "$program" >"$work/isobar.1"
gzip -9n "$work/isobar.1"
place 644 "$work/isobar.1.gz" usr/share/man/man1/isobar.1.gz

# This system's libraries or newer ones, even if a compiler has installed its own.
needs=adduser
for library in $(LD_LIBRARY_PATH=/lib/$(uname -m)-linux-gnu ldd "$program" | sed -nE 's/.* => ([^ ]+) .*/\1/p'); do
    # Debian 12 has libraries at two paths, of which its packages name one.
    package=$(dpkg-query -S "$library" "/usr$library" "${library#/usr}" 2>/dev/null | head -n 1 | cut -d: -f1) || true
    [ -n "$package" ] || { echo "$library belongs to no package" >&2; exit 1; }
    case ", $needs" in *", $package ("*) continue ;; esac
    needs+=", $package (>= $(dpkg-query -W -f '${Version}' "$package:$architecture" | sed 's/-[^-]*$//'))"
done
mkdir -p "$tree/DEBIAN"
install -m 755 "$from/postinst" "$from/prerm" "$from/postrm" "$tree/DEBIAN"
printf '/etc/isobar/prometheus.yml\n/etc/default/isobar\n' >"$tree/DEBIAN/conffiles"
cat >"$tree/DEBIAN/control" <<CONTROL
Package: isobar
Version: $version
Architecture: $architecture
Maintainer: The authors of Isobar <isobar@localhost>
Section: net
Priority: optional
Installed-Size: $(du -sk --apparent-size "$tree" | cut -f1)
Depends: $needs
Recommends: ca-certificates
Description: metrics cluster compatible with Prometheus
 Scrapes targets, takes remote writes, answers PromQL, evaluates rules and sends
 alerts. Samples are acknowledged when they are fsynced, by a majority where there
 are several nodes.
CONTROL
(cd "$tree" && find . -path ./DEBIAN -prune -o -type f -printf '%P\0' | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
file=$out/isobar_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$tree" "$file" >/dev/null
echo "$file"

#!/usr/bin/env bash
# Installs, starts, upgrades, removes and purges the Debian package of a built binary, in a copy of this machine's root that is
# gone afterwards: an overlay in memory, with a network of its own. Needs root.
# Usage: scripts/release/package-check.sh BINARY
set -euo pipefail

program=$(realpath "${1:?usage: scripts/release/package-check.sh BINARY}")
if [ -z "${ISOBAR_OVERLAY:-}" ]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    # It is installed and gone at once: little packing.
    export DPKG_DEB_COMPRESSOR_TYPE=none
    "$(dirname "$0")/package.sh" "$program" "$work" 1 >/dev/null
    "$(dirname "$0")/package.sh" "$program" "$work" 2 >/dev/null
    mkdir "$work/memory"
    ISOBAR_OVERLAY=$work unshare --mount --net --pid --fork --kill-child "$0" "$program"
    exit
fi

cd "$ISOBAR_OVERLAY"
ip link set lo up
mount -t tmpfs none memory
mkdir memory/{upper,work,root}
mount -t overlay overlay -o lowerdir=/,upperdir=memory/upper,workdir=memory/work memory/root
root=$PWD/memory/root
cp ./*.deb "$root/tmp"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mount -t tmpfs none "$root/run"
inside() { chroot "$root" "$@"; }
say() { echo "package: $*"; }
fail() { echo "package: $*" >&2; exit 1; }
install() { # install REVISION
    inside dpkg --no-triggers --install "/tmp/$(basename ./*-"$1"_*.deb)" >"log.$1" 2>&1 || { cat "log.$1" >&2; fail "it cannot be installed"; }
}

# Starts what the unit says, as its user, until it is ready; then stops it.
start_and_stop() { # start_and_stop [TRACER...]: a command that becomes the binary
    local unit=$root/usr/lib/systemd/system/isobar.service line listener node
    line=$(sed -n 's/^ExecStart=//p' "$unit")
    # As systemd does: the variable's words are arguments.
    # shellcheck disable=SC2016
    line=${line/'$ISOBAR_FLAGS'/$(sed -nE 's/^ISOBAR_FLAGS="(.*)"$/\1/p' "$root/etc/default/isobar")}
    python3 -c '
import os, socket, sys
listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
listener.settimeout(120)
listener.bind(sys.argv[1])
os.chmod(sys.argv[1], 0o666)
while b"READY=1" not in listener.recv(4096).split(b"\n"):
    pass' "$root/run/notify" &
    listener=$!
    until [ -S "$root/run/notify" ]; do sleep 0.1; done
    # shellcheck disable=SC2086
    (cd "$root/var/lib/isobar" && umask 0077 && NOTIFY_SOCKET=/run/notify exec chroot --userspec="$(sed -n 's/^User=//p' "$unit")" \
        "$root" "$@" $line) 2>node.log &
    node=$!
    wait "$listener" || { cat node.log >&2; fail "the service does not say that it is ready"; }
    rm "$root/run/notify"
    for _ in {1..600}; do
        curl --silent --fail --output answer http://localhost:9090/-/ready && break
        kill -0 "$node" 2>/dev/null || break
        sleep 0.2
    done
    inside isobar query instant http://localhost:9090 up >answer || { cat node.log >&2; fail "the service does not respond"; }
    kill -TERM "$node"
    wait "$node" || { cat node.log >&2; fail "the service does not stop in order"; }
}

install 1
[ "$(inside stat -c %U:%a /var/lib/isobar)" = isobar:700 ] || fail "/var/lib/isobar is not the service's alone"
[ "$(inside stat -c %G:%a /etc/isobar)" = isobar:750 ] || fail "/etc/isobar is not for the service alone"
inside dpkg --verify isobar
inside isobar check config /etc/isobar/prometheus.yml >/dev/null || fail "its configuration is not good"
inside systemd-analyze verify isobar.service || fail "systemd does not take the unit"
inside systemctl --quiet enable isobar.service
[ -L "$root/etc/systemd/system/multi-user.target.wants/isobar.service" ] || fail "the unit cannot be enabled"
start_and_stop
say "installed and started"

echo "# mine" >>"$root/etc/isobar/prometheus.yml"
born=$(grep ^node-id "$root/var/lib/isobar/data/NODE")
install 2
grep -q '^# mine$' "$root/etc/isobar/prometheus.yml" || fail "an upgrade changes the configuration"
start_and_stop strace -D -f -qq -c -U name -o /var/lib/isobar/calls
[ "$born" = "$(grep ^node-id "$root/var/lib/isobar/data/NODE")" ] || fail "an upgrade makes another node"
# There is no systemd here that forbids anything: what it would forbid must not have been asked for.
members() {
    systemd-analyze syscall-filter --no-pager "$1" | sed -nE 's/^ +(@?[a-z0-9_-]+)$/\1/p' | while read -r name; do
        case $name in @*) members "$name" ;; *) echo "$name" ;; esac
    done
}
# The tracer writes a moment after the binary's end.
for _ in {1..100}; do [ -s "$root/var/lib/isobar/calls" ] && break; sleep 0.1; done
members @system-service | sort -u >allowed
members @privileged | sort -u >forbidden
sed -nE 's/^ *([a-z0-9_]+)$/\1/p' "$root/var/lib/isobar/calls" | grep -vxF -e syscall -e total | sort -u >called
[ "$(wc -l <called)" -gt 40 ] || fail "the system calls were not seen"
comm -23 called <(comm -23 allowed forbidden) >refused
[ ! -s refused ] || fail "the unit forbids system calls that the binary makes: $(tr '\n' ' ' <refused)"
say "upgraded, with its data and configuration"

inside dpkg --no-triggers --remove isobar >log.remove 2>&1 || { cat log.remove >&2; fail "it cannot be removed"; }
[ ! -e "$root/usr/bin/isobar" ] || fail "removal leaves the binary"
[ ! -L "$root/etc/systemd/system/multi-user.target.wants/isobar.service" ] || fail "removal leaves the unit enabled"
[ -d "$root/var/lib/isobar/data" ] || fail "removal takes the data"
grep -q '^# mine$' "$root/etc/isobar/prometheus.yml" || fail "removal takes the configuration"
inside dpkg --no-triggers --purge isobar >log.purge 2>&1 || { cat log.purge >&2; fail "it cannot be purged"; }
for folder in "$root/var/lib/isobar" "$root/etc/isobar"; do
    [ ! -e "$folder" ] || fail "purging leaves ${folder#"$root"}"
done
say "removed with its data kept, purged without"

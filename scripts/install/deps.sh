#!/usr/bin/env bash
# Installs what a stage needs from Debian's packages, or says what command would, when not root.
# Usage: scripts/install/deps.sh build | lint | test | test-slow | ci | demo | dist | kubernetes
set -euo pipefail

stage=${1:?usage: scripts/install/deps.sh build|lint|test|test-slow|ci|demo|dist|kubernetes}
# Debian's default PATH has these only for root.
PATH=$PATH:/usr/sbin:/sbin
missing=()
optional=()
want() { # want PACKAGE, when the command that follows fails
    local package=$1
    shift
    "$@" >/dev/null 2>&1 || missing+=("$package")
}
want_optional() { # like want, for a package whose tests are skipped without it
    "${@:2}" >/dev/null 2>&1 || optional+=("$1")
}

command -v cargo >/dev/null 2>&1 || {
    echo "cargo was not found: install Rust (1.100 or newer) with rustup first, then run this again" >&2
    exit 1
}
want g++ command -v g++
want make command -v make
if [ "$stage" = dist ]; then
    command -v dpkg-deb >/dev/null || {
        echo "packages and images are made on Debian or Ubuntu; elsewhere, use \`docker build .\` or \`make build\`" >&2
        exit 1
    }
    want binutils command -v strip
    want python3 command -v python3
    # The revision of a clone comes from git, and that of a source archive from a file.
    [ ! -e "$(dirname "$0")/../../.git" ] || want git command -v git
fi
# Cargo and the image need these. Other systems keep them elsewhere.
if command -v apt-get >/dev/null; then
    want ca-certificates test -d /usr/share/ca-certificates/mozilla
fi
case $stage in test-slow | demo) want curl command -v curl ;; esac
case $stage in lint | test | test-slow | ci) want python3 command -v python3 ;; esac
case $stage in test | test-slow | ci) want zstd command -v zstd && want procps type -P kill ;; esac
[ "$stage" != ci ] || want rsync command -v rsync
# Debian's Python cannot create virtual environments without it.
case $stage in lint | test-slow) want_optional python3-venv python3 -c 'import ensurepip, venv' ;; esac
if [ "$stage" = lint ]; then
    want shellcheck command -v shellcheck
fi
if [ "$stage" = test-slow ]; then
    want openssl command -v openssl
    want_optional e2fsprogs command -v mkfs.ext4
    want_optional strace command -v strace
    want_optional faketime command -v faketime
    want_optional iproute2 command -v ip
    want_optional nftables command -v nft
    want_optional adduser command -v adduser
    want_optional chromium command -v chromium
fi
if [ "$stage" = kubernetes ]; then
    want apache2-utils command -v htpasswd
    want iproute2 command -v ip
    want openssl command -v openssl
    want procps command -v pgrep
    want python3 command -v python3
    want skopeo command -v skopeo
fi
if [ "$(id -u)" -eq 0 ] && command -v apt-get >/dev/null; then
    missing+=("${optional[@]}")
elif [ ${#optional[@]} -gt 0 ]; then
    echo "some tests will be skipped; to install their tools:  sudo apt-get install -y ${optional[*]}" >&2
fi
[ ${#missing[@]} -eq 0 ] && exit 0

if ! command -v apt-get >/dev/null; then
    echo "missing: ${missing[*]}" >&2
    echo "install them with this system's package manager; these are their names in Debian" >&2
    exit 1
fi
if [ "$(id -u)" -ne 0 ]; then
    echo "missing: ${missing[*]}" >&2
    echo "install them with:  sudo apt-get update && sudo apt-get install -y ${missing[*]}" >&2
    exit 1
fi
echo "installing with apt-get: ${missing[*]}"
apt-get update -qq
DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}" >/dev/null
echo "installed: ${missing[*]}"

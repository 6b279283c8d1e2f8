#!/usr/bin/env bash
# Compiles the C and C++ libraries that the binary contains (RocksDB, LZ4, Zstandard, jemalloc) once for all clones, and
# keeps them in a cache outside the clone. Prints nothing when they are there, and its progress otherwise.
# Sources are joined into few files, so that headers are read a few times instead of once for each of 400 files: a quarter
# of the time that the crates' own builds take, with the same versions and defines.
# The build scripts in native/ call this too, so that cargo alone does.
# Usage: scripts/native.sh [dir | sources PACKAGE]     "dir" only prints the directory where the libraries are or will be,
# "sources" that of a package's sources.
# As in the crates' own builds, -Ctarget-cpu in RUSTFLAGS applies to RocksDB, and JEMALLOC_SYS_WITH_LG_* configure jemalloc.
# OPT_LEVEL, which Cargo sets for build scripts, selects one of two builds: 0 and 1 (the default) the one for tests and
# `make run`, which compiles in half the time, and any other level the one for releases and benchmarks.
set -euo pipefail
cd "$(dirname "$0")/.."

# Cargo passes its flags to build scripts separated by 0x1f. The last target-cpu counts.
rustflags=${CARGO_ENCODED_RUSTFLAGS-${RUSTFLAGS:-}}
cpu=$(sed -nE 's/.*(-C *|--codegen[ =]+)target[-_]cpu=([^ ]+).*/\2/p' <<<"${rustflags//[$'\x1f\n\t']/ }")
case $(uname -m):$cpu in
*: | *:generic) cpu_flag= ;;
x86_64:*) cpu_flag=-march=$cpu ;;
aarch64:*) cpu_flag=-mcpu=$cpu ;;
*) cpu_flag= ;;
esac
jemalloc_flags=
for option in page hugepage quantum vaddr; do
    variable=JEMALLOC_SYS_WITH_LG_${option^^}
    jemalloc_flags+=${!variable:+ --with-lg-$option=${!variable}}
done
case ${OPT_LEVEL:-1} in
# At -Og, GCC fails on the functions that xxHash forces inline.
0 | 1) rocksdb_optimisation="-Og -DXXH_NO_INLINE_HINTS" c_optimisation=-O1 minutes=5 ;;
*) rocksdb_optimisation=-O2 c_optimisation=-O3 minutes=10 ;;
esac
variant=$cpu_flag$jemalloc_flags$rocksdb_optimisation
# A cache may be shared by machines with different CPUs.
[ "$cpu" != native ] || variant+=$(grep -m 1 -E '^(flags|Features)' /proc/cpuinfo || true)

# Another version or another way to compile has another directory: clones of different ages do not disturb each other.
key=$({ grep -hv '^ *#' native/source/Cargo.lock scripts/native.sh; echo "$variant"; } | sha256sum | head -c 12)
dir=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/native-$key-$(uname -m)
[ "${1:-}" = dir ] && { echo "$dir"; exit 0; }

locked() { # locked PACKAGE: its version
    sed -n "/^name = \"$1\"\$/{n;s/version = \"\(.*\)\"/\1/p}" native/source/Cargo.lock
}
found() { # found PACKAGE: the directory of its sources
    local path
    path=$(compgen -G "${CARGO_HOME:-$HOME/.cargo}/registry/src/*/$1-$(locked "$1")" | head -n 1)
    [ -n "$path" ] || { echo "the sources of $1 are not in cargo's registry" >&2; return 1; }
    echo "$path"
}
fetch() {
    env -u CARGO_TARGET_DIR cargo fetch --locked --quiet --manifest-path native/source/Cargo.toml
}
[ "${1:-}" = sources ] && { fetch; found "$2"; exit; }
[ -e "$dir/complete" ] && exit 0

mkdir -p "$dir"
# Clones that build at once wait for one of them.
exec 9>"$dir/.lock"
flock 9
[ -e "$dir/complete" ] && exit 0

fetch
rocksdb=$(found librocksdb-sys)
lz4=$(found lz4-sys)/liblz4/lib
zstd=$(found zstd-sys)/zstd/lib
jemalloc=$(found tikv-jemalloc-sys)
jemalloc_version=$(locked tikv-jemalloc-sys)
work=$(mktemp -d "$dir/build.XXXXXX")
trap 'rm -rf "$work"' EXIT
# GCC does not know every CPU name of rustc.
if [ -n "$cpu_flag" ] && ! g++ "$cpu_flag" -E -x c++ /dev/null >/dev/null 2>&1; then
    echo "warning: g++ does not support $cpu_flag; compiling RocksDB for a generic CPU" >&2
    cpu_flag=
fi
# RocksDB assumes that AVX implies PCLMUL, which these levels omit but all of their CPUs have.
case $cpu_flag in -march=x86-64-v[34]) cpu_flag+=" -mpclmul" ;; esac
export rocksdb lz4 zstd jemalloc jemalloc_version work cpu_flag jemalloc_flags rocksdb_optimisation c_optimisation

# A joined file takes up to 2.5 GB to compile; where that is not there for every core, more and smaller ones do.
cores=$(nproc)
parts=$((cores < 2 ? 4 : cores > 7 ? 15 : cores * 2))
[ "$(sed -n 's/^MemAvailable: *\([0-9]*\) kB/\1/p' /proc/meminfo)" -ge $((cores * 3000000)) ] || parts=15
# The version's file is the crate's own; it stands beside the directory of the sources.
{ grep -v build_version.cc "$rocksdb/rocksdb_lib_sources.txt"; echo ../build_version.cc; } |
    sed 's/^ *//; /^$/d; s/.*/#include "&"/' >"$work/all"
split -n "l/$parts" -d --additional-suffix=.cc "$work/all" "$work/rocksdb"

compile_rocksdb() { # compile_rocksdb FILE
    local flags
    read -ra flags <<<"$rocksdb_optimisation $cpu_flag"
    g++ -std=c++20 -fPIC -fno-rtti -w "${flags[@]}" \
        -I"$rocksdb/rocksdb/include" -I"$rocksdb/rocksdb" -I"$rocksdb" -I"$lz4" -I"$zstd" \
        -DLZ4=1 -DZSTD=1 -DNDEBUG=1 -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION \
        -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT \
        -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT \
        -c "$work/$1.cc" -o "$work/$1.o"
}
compile_codecs() {
    mkdir "$work/lz4" "$work/zstd"
    (cd "$work/lz4" && gcc "$c_optimisation" -fPIC -w -c "$lz4"/lz4.c "$lz4"/lz4hc.c)
    # The formats of Zstandard's versions before 1.0 are left out: nothing ever wrote them.
    (cd "$work/zstd" && gcc "$c_optimisation" -fPIC -w -DZSTD_LEGACY_SUPPORT=0 -DXXH_PRIVATE_API \
        -c "$zstd"/{common,compress,decompress,dictBuilder}/*.c "$zstd"/decompress/*.S)
    ar crs "$work/liblz4.a" "$work"/lz4/*.o
    ar crs "$work/libzstd.a" "$work"/zstd/*.o
}
compile_jemalloc() {
    local flags
    read -ra flags <<<"$jemalloc_flags"
    cp -r "$jemalloc/jemalloc" "$work/jemalloc"
    cp "$jemalloc/configure/configure" "$work/jemalloc"
    cd "$work/jemalloc"
    sh configure --with-version="${jemalloc_version#*+}" --disable-cxx --enable-doc=no --enable-shared=no --enable-stats \
        --enable-prof --with-jemalloc-prefix=_rjem_ "${flags[@]}" >configure.log 2>&1 || { tail -n 20 configure.log >&2; return 1; }
    # Joined, its own names need no prefix: only those of its interface are visible outside.
    touch include/jemalloc/internal/private_namespace.h
    # All but what is Apple's.
    sed -nE 's/.*srcroot\)(src\/[a-z_0-9]+\.c)( .*)?$/#include "\1"/p' Makefile.in | grep -v zone | sort -u >joined.c
    gcc -std=gnu11 "$c_optimisation" -funroll-loops -fPIC -w -D_GNU_SOURCE -D_REENTRANT -Iinclude -I. -c joined.c -o joined.o
    objcopy --wildcard --keep-global-symbol='_rjem_*' joined.o
    ar crs "$work/libjemalloc.a" joined.o
}
step() { # step ALL NAME
    local started=$SECONDS
    case $2 in
    rocksdb*) compile_rocksdb "$2" ;;
    *) "compile_$2" ;;
    esac || return 255
    echo "$2" >>"$work/done"
    echo "  $(wc -l <"$work/done") of $1: $2, $((SECONDS - started)) s"
}
export -f step compile_rocksdb compile_codecs compile_jemalloc

echo "compiling RocksDB, its codecs and jemalloc once (about $minutes minutes on two cores); they are then kept in $dir"
steps=()
for file in "$work"/rocksdb*.cc; do
    steps+=("$(basename "$file" .cc)")
done
steps+=(codecs jemalloc)
printf '%s\0' "${steps[@]}" | xargs -0 -P "$cores" -I{} bash -ec 'step "$@"' _ "${#steps[@]}" {} || {
    echo "compiling failed; the compiler says why above" >&2
    exit 1
}
ar crs "$work/librocksdb.a" "$work"/rocksdb*.o
mv "$work"/lib*.a "$dir"
touch "$dir/complete"
echo "RocksDB, its codecs and jemalloc are compiled"

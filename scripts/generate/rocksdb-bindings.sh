#!/usr/bin/env bash
# Writes native/rocksdb/src/bindings.rs again: the declarations of RocksDB's C interface that the crate `rocksdb` uses. To be run
# when that crate gets another version. Needs bindgen (cargo install --locked bindgen-cli) and libclang.
set -euo pipefail
cd "$(dirname "$0")/../.."

sources=$(scripts/native.sh sources librocksdb-sys)
crate=$(cargo metadata --locked --format-version 1 | grep -o '"manifest_path":"[^"]*/rocksdb-[0-9.]*/Cargo.toml"' | cut -d'"' -f4)
names=$(grep -rhoE 'ffi::rocksdb_[A-Za-z0-9_]+' "${crate%/*}/src" | sed 's/^ffi:://' | sort -u | paste -sd '|')
{
    echo "//! The declarations of RocksDB's C interface that the crate \`rocksdb\` uses, made by \`scripts/generate/rocksdb-bindings.sh\`."
    echo
    bindgen "$sources/rocksdb/include/rocksdb/c.h" --allowlist-item "$names" --ctypes-prefix libc --no-derive-debug \
        --no-layout-tests --no-doc-comments --merge-extern-blocks --disable-header-comment
} >native/rocksdb/src/bindings.rs
rustfmt --edition 2024 native/rocksdb/src/bindings.rs

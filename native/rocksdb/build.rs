//! Links RocksDB and the codecs it uses: from the directory that `ROCKSDB_LIB_DIR` names, else those that `scripts/native.sh`
//! compiles once and keeps for all clones.

#[path = "../library.rs"]
mod library;

fn main() {
    library::refuse("RocksDB", &["BZIP2", "IO_URING", "JEMALLOC", "SNAPPY", "ZLIB"]);
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    match std::env::var("ROCKSDB_LIB_DIR") {
        Ok(dir) => println!("cargo::rustc-link-search=native={dir}"),
        Err(_) => drop(library::compiled()),
    }
    for name in ["rocksdb", "lz4"] {
        println!("cargo::rustc-link-lib=static={name}");
    }
    println!("cargo::rustc-link-lib=dylib=stdc++");
}

//! Links Zstandard from the same directory as RocksDB.

#[allow(dead_code, reason = "shared by the build scripts")]
#[path = "../library.rs"]
mod library;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    match std::env::var("ROCKSDB_LIB_DIR") {
        Ok(dir) => println!("cargo::rustc-link-search=native={dir}"),
        Err(_) => drop(library::compiled()),
    }
    println!("cargo::rustc-link-lib=static=zstd");
}

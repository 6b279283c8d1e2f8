//! Links RocksDB and the codecs it uses: from the directory that `ROCKSDB_LIB_DIR` names, else those that `scripts/native.sh`
//! compiles once and keeps for all clones.

#[path = "../library.rs"]
mod library;

fn main() {
    library::refuse("RocksDB", &["BZIP2", "IO_URING", "JEMALLOC", "SNAPPY", "ZLIB"]);
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let dir = std::env::var("ROCKSDB_LIB_DIR").unwrap_or_else(|_| library::compiled());
    println!("cargo::rustc-link-search=native={dir}");
    copy_without_static_destructors(&dir);
    for name in ["rocksdb_without_destructors", "lz4"] {
        println!("cargo::rustc-link-lib=static={name}");
    }
    let kind = if has_static_cxx_library() { "static:-bundle" } else { "dylib" };
    println!("cargo::rustc-link-lib={kind}=stdc++");
}

/// The compiler may be newer than the C++ library of the systems that run the binary, so that library is linked into it.
/// Some distributions install only the shared one.
fn has_static_cxx_library() -> bool {
    let output = std::process::Command::new("g++").arg("-print-file-name=libstdc++.a").output();
    output.is_ok_and(|output| output.stdout.starts_with(b"/"))
}

/// `exit` destroys the static mutexes and tables of C++ while other threads still run, and one that opens or closes a
/// database then aborts the process. GCC has no flag against that, so the calls that register the destructors are redirected.
fn copy_without_static_destructors(dir: &str) {
    let out = std::env::var("OUT_DIR").unwrap_or_else(|error| library::fail(&error.to_string()));
    let copied = std::process::Command::new("objcopy")
        .arg("--redefine-sym=__cxa_atexit=isobar_ignore_static_destructor")
        .arg(format!("{dir}/librocksdb.a"))
        .arg(format!("{out}/librocksdb_without_destructors.a"))
        .output();
    match copied {
        Ok(output) if output.status.success() => println!("cargo::rustc-link-search=native={out}"),
        Ok(output) => library::fail(&String::from_utf8_lossy(&output.stderr)),
        Err(error) => library::fail(&format!("cannot run objcopy: {error}")),
    }
}

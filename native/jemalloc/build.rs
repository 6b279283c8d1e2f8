//! Links the jemalloc that `scripts/native.sh` compiles once and keeps for all clones.

#[path = "../library.rs"]
mod library;

fn main() {
    let without = ["DEBUG", "DISABLE_CACHE_OBLIVIOUS", "DISABLE_INITIAL_EXEC_TLS", "UNPREFIXED_MALLOC_ON_SUPPORTED_PLATFORMS"];
    library::refuse("jemalloc", &without);
    library::compiled();
    println!("cargo::rustc-link-lib=static=jemalloc");
    println!("cargo::rustc-link-arg=-pthread");
}

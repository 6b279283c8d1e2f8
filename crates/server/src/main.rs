//! The `isobar` binary: parses the command line, then serves or runs one command. Exit codes match
//! those of prometheus and promtool.

use std::process::ExitCode;

/// In-memory series and caches consist of many small, long-lived allocations; jemalloc keeps their
/// fragmentation low.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Makes jemalloc return freed pages to the system within one second instead of ten. Under load,
/// such pages were a quarter of a node's memory. Its profiler can be activated only if it is enabled
/// here.
#[allow(
    unsafe_code,
    reason = "jemalloc reads its settings from this symbol before `main`"
)]
// SAFETY: jemalloc declares this symbol, weakly, as a pointer to a C string, and this value is one.
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static ALLOCATOR_SETTINGS: &[u8; 48] = b"dirty_decay_ms:1000,prof:true,prof_active:false\0";

pub(crate) fn main() -> ExitCode {
    cli::run_command_line(
        &std::env::args().collect::<Vec<_>>(),
        server::role::REVISION,
        server::role::run_server,
    )
}

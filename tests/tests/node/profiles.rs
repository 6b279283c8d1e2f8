//! Tests the CPU and heap profiles of a running node.

use std::io::Read as _;

use anyhow::{Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::node::{LaunchOptions, Node};
use tests::wire::WriteRequest;

fn write_new_series(node: &Node, batch: usize) -> Result<()> {
    let samples = [(SystemClock::new().now_ms(), 1.0)];
    let request = (0..2000).fold(WriteRequest::default(), |request, number| {
        let path = format!("/{batch}/{number}/{}", "x".repeat(200));
        request.with_series(&[("__name__", "seen"), ("path", &path)], &samples, None)
    });
    let body = request.compressed_body();
    let (status, _) = (node.client()).fetch_status_and_body("POST", "/api/v1/write", &[], &body)?;
    ensure!(status == 204, "{status}");
    Ok(())
}

/// Returns a decompressed profile, in which the names of the functions are plain text.
fn fetch_profile(node: &Node, path: &str) -> Result<String> {
    let gzipped = node.client().get(&format!("/debug/pprof/{path}"))?;
    let mut profile = Vec::new();
    flate2::read::GzDecoder::new(&gzipped[..]).read_to_end(&mut profile)?;
    Ok(String::from_utf8_lossy(&profile).into_owned())
}

#[test]
fn profiles_name_the_functions_that_ingest() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let node = Node::start(dir.path(), &["--config.file=/dev/null"])?;
    let mut batches = 0..;
    for (path, unit) in [("profile", "nanoseconds"), ("heap", "inuse_space")] {
        let profile = std::thread::scope(|scope| {
            let profile = scope.spawn(|| fetch_profile(&node, &format!("{path}?seconds=3")));
            for batch in batches.by_ref().take(200) {
                write_new_series(&node, batch)?;
                if profile.is_finished() {
                    break;
                }
            }
            profile.join().unwrap()
        })?;
        ensure!(
            profile.contains(unit) && profile.contains("storage::"),
            "{path}"
        );
    }

    let idle = fetch_profile(&node, "heap?seconds=1")?;
    ensure!(!idle.contains("storage::index::"), "sampling has not ended");
    Ok(())
}

#[test]
fn a_node_that_always_samples_shows_all_memory_without_a_temporary_directory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let environment = [
        ("_RJEM_MALLOC_CONF", "prof_active:true"),
        ("TMPDIR", "/nonexistent"),
    ];
    let options = LaunchOptions {
        environment: (environment.map(|(name, value)| (name.into(), value.into()))).into(),
        ..LaunchOptions::default()
    };
    let node = Node::builder(dir.path()).flag("--config.file=/dev/null");
    let node = node.launch(&options).start()?;
    (0..20).try_for_each(|batch| write_new_series(&node, batch))?;
    ensure!(fetch_profile(&node, "heap?seconds=3600")?.contains("storage::index::"));
    Ok(())
}

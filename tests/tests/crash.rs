//! I1 to I4 with the real binary: killed at random, stopped under load, its power cut, its disk full, its
//! fsync failing. Each test checks that its fault really happened.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tests::node::{Node, binary_path};
use tests::oracle::Writer;
use tests::power::{self, Disk};
use tests::tier;
use tests::trace::{self, SyscallInjector};

const NO_CONFIG: &[&str] = &["--config.file=/dev/null"];

/// Sends rounds from all `writers` concurrently, until a write fails or `should_stop` returns true
/// for the number of acknowledged rounds.
fn run_write_load(writers: &mut [Writer], address: &str, should_stop: impl Fn(usize) -> bool + Sync) {
    let stop = AtomicBool::new(false);
    let acked = std::sync::atomic::AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for writer in writers {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    match writer.send(address) {
                        Ok(reply) if reply.status < 300 => {
                            if should_stop(acked.fetch_add(1, Ordering::Relaxed) + 1) {
                                stop.store(true, Ordering::Relaxed);
                            }
                        }
                        Ok(_) | Err(_) => stop.store(true, Ordering::Relaxed),
                    }
                }
            });
        }
    });
}

fn start_node(data: &Path) -> Result<Node> {
    Node::start(data, NO_CONFIG)
}

fn check_writers(node: &Node, writers: &[Writer]) -> Result<()> {
    writers.iter().try_for_each(|writer| writer.check_stored_samples(node).map(|_| ()))
}

#[test]
fn kill_9_at_random_moments_loses_nothing_acknowledged() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut writers: Vec<Writer> = (1..4).map(|id| Writer::new(id, 40).with_histograms()).collect();
    let mut interrupted = 0;

    for round in 0..6_usize {
        let node = start_node(&data)?;
        for writer in &mut writers {
            writer.retry_unknown(&node.address)?;
        }
        check_writers(&node, &writers)?;

        let pid = node.pid().to_string();
        // The load itself kills the node, after a different number of acknowledgements each round,
        // so some request is always in flight.
        let kill_after = [1, 7, 40, 13, 90, 25][round];
        run_write_load(&mut writers, &node.address.clone(), |acked| {
            acked >= kill_after
                && Command::new("kill").args(["-KILL", &pid]).status().is_ok()
                && acked > kill_after + 50
        });
        interrupted += writers.iter().map(Writer::unknown_round_count).sum::<usize>();
        drop(node);
    }
    assert!(interrupted > 0, "no request was in flight when the node was killed");

    let node = start_node(&data)?;
    for writer in &mut writers {
        writer.retry_unknown(&node.address)?;
        assert_eq!(writer.unknown_round_count(), 0);
        assert!(writer.acked_rounds() > 20, "{writer:?}");
    }
    check_writers(&node, &writers)?;
    node.kill()
}

#[test]
fn sigterm_under_load_finishes_accepted_writes_and_keeps_them() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut writers: Vec<Writer> = (1..5).map(|id| Writer::new(id, 100).with_histograms()).collect();
    let mut node = start_node(&data)?;
    let pid = node.pid().to_string();

    run_write_load(&mut writers, &node.address.clone(), |acked| {
        acked == 60 && Command::new("kill").args(["-TERM", &pid]).status().is_err()
    });
    let (status, log) = node.wait_for_exit()?;
    assert!(status.success(), "{status}: {}", log.join("\n"));
    assert!(writers.iter().map(Writer::acked_rounds).sum::<usize>() >= 60, "the load ran");

    let node = start_node(&data)?;
    check_writers(&node, &writers)?;
    node.kill()
}

#[test]
fn a_power_cut_loses_nothing_acknowledged() -> Result<()> {
    if !tier("root", power::missing_prerequisite()) {
        return Ok(());
    }

    let mut disk = Disk::new(1500)?;
    let mut writers: Vec<Writer> = (1..4).map(|id| Writer::new(id, 60).with_histograms()).collect();
    for cut_after in [30, 1, 200] {
        let data = disk.mount_point().join("data");
        let node = start_node(&data)?;
        for writer in &mut writers {
            writer.retry_unknown(&node.address)?;
        }
        check_writers(&node, &writers)?;

        let pid = node.pid();
        let cut = &disk;
        run_write_load(&mut writers, &node.address.clone(), |acked| {
            acked == cut_after && cut.cut_power(pid).is_err()
        });
        drop(node);
        disk.remount()?;
        assert!(writers.iter().any(|writer| writer.unknown_round_count() > 0), "the cut came under load");
    }

    let node = start_node(&disk.mount_point().join("data"))?;
    check_writers(&node, &writers)?;
    for writer in &mut writers {
        writer.retry_unknown(&node.address)?;
    }
    check_writers(&node, &writers)?;
    node.kill()
}

#[test]
fn a_full_disk_rejects_writes_serves_reads_and_recovers_automatically() -> Result<()> {
    if !tier("root", power::missing_prerequisite()) {
        return Ok(());
    }

    let disk = Disk::new(700)?;
    let data = disk.mount_point().join("data");
    let mut node = start_node(&data)?;
    let mut writer = Writer::new(1, 50);
    for _ in 0..20 {
        ensure!(writer.send(&node.address)?.status < 300, "writes succeed before the fault");
    }

    assert!(disk.fill()? > 1 << 20, "the disk was not full before");
    let timeout = Duration::from_secs(10);
    let address = node.address.clone();
    let rejection = node.eventually(timeout, "a write is rejected", |_| {
        let reply = writer.send(&address)?;
        Ok((reply.status == 503).then_some(reply))
    })?;
    assert!(rejection.headers.contains("retry-after:"), "{rejection:?}");
    assert!(rejection.body.contains("no space left"), "{rejection:?}");
    writer.check_stored_samples(&node)?;

    // The node restarts on the full disk and still serves reads.
    node.kill()?;
    let mut node = start_node(&data)?;
    writer.check_stored_samples(&node)?;
    let address = node.address.clone();
    assert_eq!(writer.send(&address)?.status, 503);

    disk.remove_filler()?;
    node.eventually(timeout, "writes work again", |_| {
        Ok((writer.send(&address)?.status < 300).then_some(()))
    })?;
    writer.retry_unknown(&address)?;
    writer.check_stored_samples(&node)?;
    node.kill()
}

#[test]
fn a_failed_fsync_stops_acknowledgements_until_a_restart() -> Result<()> {
    if !tier("tools", trace::missing_prerequisite()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut node = start_node(&data)?;
    let mut writer = Writer::new(1, 20);
    for _ in 0..5 {
        ensure!(writer.send(&node.address)?.status < 300, "writes succeed before the fault");
    }

    let injector = SyscallInjector::inject(node.pid(), "fdatasync:error=EIO")?;
    let timeout = Duration::from_secs(30);
    let address = node.address.clone();
    let rejection = node.eventually(timeout, "a write is rejected", |_| {
        let reply = writer.send(&address)?;
        Ok((reply.status >= 500).then_some(reply))
    })?;
    assert!(injector.injected_calls()? > 0, "the fault happened");
    assert_eq!(rejection.status, 503, "{rejection:?}");

    // Even when the disk works again, no write may be acknowledged, because it is unknown which
    // data the failed fsync lost.
    drop(injector);
    for _ in 0..3 {
        let reply = writer.send(&address)?;
        assert_eq!(reply.status, 503, "{reply:?}");
        assert!(reply.body.contains("permanently stopped"), "{reply:?}");
    }

    node.kill()?;
    let node = start_node(&data)?;
    writer.retry_unknown(&node.address)?;
    writer.check_stored_samples(&node)?;
    assert_eq!(writer.unknown_round_count(), 0);
    node.kill()
}

#[test]
fn a_second_process_on_the_data_directory_is_rejected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let node = start_node(&data)?;
    let mut second = Node::spawn(&data, NO_CONFIG)?;
    let (status, log) = second.wait_for_exit()?;
    assert!(!status.success() && log.iter().any(|l| l.contains("another process uses it")), "{log:#?}");
    node.kill()
}

#[test]
fn a_prometheus_data_directory_is_rejected_with_a_suggested_command() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let block = data.join("01HQ3X9T4ZC9W3K5D2S8M7N6P5");
    std::fs::create_dir_all(&block)?;
    std::fs::write(block.join("meta.json"), "{}")?;
    let mut node = Node::spawn(&data, NO_CONFIG)?;
    let (status, log) = node.wait_for_exit()?;
    assert!(!status.success() && log.iter().any(|l| l.contains("--storage.tsdb.path=OTHER")), "{log:#?}");
    let first = std::fs::read_dir(&data)?.next().context("the block still exists")??;
    assert_eq!(first.path(), block, "nothing was changed ({})", binary_path().display());
    Ok(())
}

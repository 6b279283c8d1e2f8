//! Tests on the real binary that acknowledged samples are kept, each sample is stored once, none is
//! invented, and failures are reported (invariants I1 to I4 of `docs/internals/faults.md`). The
//! faults are random kills, SIGTERM under load, power cuts, a full disk and a failing fsync. Each
//! test checks that its fault really happened.

use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use testkit::has_test_prerequisites;
use testkit::node::{Node, binary_path};
use testkit::power::{self, Disk};
use tests::oracle::Writer;
use tests::trace::{self, SyscallInjector};

const NO_CONFIG: &[&str] = &["--config.file=/dev/null"];

/// Sends write requests from all `writers` concurrently, until a write fails or `should_stop`
/// returns true for the number of acknowledged requests.
fn run_write_load(
    writers: &mut [Writer],
    address: &str,
    should_stop: impl Fn(usize) -> bool + Sync,
) {
    let stop = AtomicBool::new(false);
    let acked = std::sync::atomic::AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for writer in writers {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    match writer.send_next_write(address) {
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

fn verify_stored_samples_of_all_writers(node: &Node, writers: &[Writer]) -> Result<()> {
    writers
        .iter()
        .try_for_each(|writer| writer.check_stored_samples(node).map(|_| ()))
}

#[test]
fn kill_9_at_random_moments_loses_nothing_acknowledged() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut writers: Vec<Writer> = (1..4)
        .map(|id| Writer::new(id, 40).with_histograms())
        .collect();
    let mut interrupted = 0;

    for round in 0..6_usize {
        let node = start_node(&data)?;
        for writer in &mut writers {
            writer.retry_unacknowledged_writes(&node.address)?;
        }
        verify_stored_samples_of_all_writers(&node, &writers)?;

        let pid = node.pid().to_string();
        // The writer threads kill the node themselves, after a different number of acknowledgements
        // in each round, so that some request is always in flight.
        let kill_after = [1, 7, 40, 13, 90, 25][round];
        run_write_load(&mut writers, &node.address.clone(), |acked| {
            acked >= kill_after
                && Command::new("kill").args(["-KILL", &pid]).status().is_ok()
                && acked > kill_after + 50
        });
        interrupted += writers
            .iter()
            .map(Writer::unknown_outcome_write_count)
            .sum::<usize>();
        drop(node);
    }
    assert!(
        interrupted > 0,
        "no request was in flight when the node was killed"
    );

    let node = start_node(&data)?;
    for writer in &mut writers {
        writer.retry_unacknowledged_writes(&node.address)?;
        assert_eq!(writer.unknown_outcome_write_count(), 0);
        assert!(writer.acked_write_count() > 20, "{writer:?}");
    }
    verify_stored_samples_of_all_writers(&node, &writers)?;
    node.kill()
}

#[test]
fn sigterm_under_load_finishes_accepted_writes_and_keeps_them() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut writers: Vec<Writer> = (1..5)
        .map(|id| Writer::new(id, 100).with_histograms())
        .collect();
    let mut node = start_node(&data)?;
    let pid = node.pid().to_string();

    run_write_load(&mut writers, &node.address.clone(), |acked| {
        acked == 60 && Command::new("kill").args(["-TERM", &pid]).status().is_err()
    });
    let (status, log) = node.wait_for_exit()?;
    assert!(status.success(), "{status}: {}", log.join("\n"));
    assert!(
        writers.iter().map(Writer::acked_write_count).sum::<usize>() >= 60,
        "the load ran"
    );

    let node = start_node(&data)?;
    verify_stored_samples_of_all_writers(&node, &writers)?;
    node.kill()
}

#[test]
fn a_power_cut_loses_nothing_acknowledged() -> Result<()> {
    if !has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let mut disk = Disk::new(1500)?;
    let mut writers: Vec<Writer> = (1..4)
        .map(|id| Writer::new(id, 60).with_histograms())
        .collect();
    for cut_after in [30, 1, 200] {
        let data = disk.mount_point().join("data");
        let node = start_node(&data)?;
        for writer in &mut writers {
            writer.retry_unacknowledged_writes(&node.address)?;
        }
        verify_stored_samples_of_all_writers(&node, &writers)?;

        let pid = node.pid();
        let disk_ref = &disk;
        run_write_load(&mut writers, &node.address.clone(), |acked| {
            acked == cut_after && disk_ref.cut_power(pid).is_err()
        });
        drop(node);
        disk.remount()?;
        assert!(
            writers
                .iter()
                .any(|writer| writer.unknown_outcome_write_count() > 0),
            "the cut came under load"
        );
    }

    let node = start_node(&disk.mount_point().join("data"))?;
    verify_stored_samples_of_all_writers(&node, &writers)?;
    for writer in &mut writers {
        writer.retry_unacknowledged_writes(&node.address)?;
    }
    verify_stored_samples_of_all_writers(&node, &writers)?;
    node.kill()
}

#[test]
fn a_full_disk_rejects_writes_serves_reads_and_recovers_automatically() -> Result<()> {
    if !has_test_prerequisites("root", power::missing_loop_mount_prerequisite()) {
        return Ok(());
    }

    let disk = Disk::new(700)?;
    let data = disk.mount_point().join("data");
    let mut node = start_node(&data)?;
    let mut writer = Writer::new(1, 50);
    for _ in 0..20 {
        ensure!(
            writer.send_next_write(&node.address)?.status < 300,
            "writes succeed before the fault"
        );
    }

    assert!(
        disk.fill_disk_completely()? > 1 << 20,
        "the disk was not full before"
    );
    let address = node.address.clone();
    let rejection = node.wait_for_some("a write is rejected", |_| {
        let reply = writer.send_next_write(&address)?;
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
    assert_eq!(writer.send_next_write(&address)?.status, 503);

    disk.remove_filler_file()?;
    node.wait_for_some("writes work again", |_| {
        Ok((writer.send_next_write(&address)?.status < 300).then_some(()))
    })?;
    writer.retry_unacknowledged_writes(&address)?;
    writer.check_stored_samples(&node)?;
    node.kill()
}

#[test]
fn a_failed_fsync_stops_acknowledgements_until_a_restart() -> Result<()> {
    if !has_test_prerequisites("tools", trace::reason_fault_injection_is_unavailable()) {
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let mut node = start_node(&data)?;
    let mut writer = Writer::new(1, 20);
    for _ in 0..5 {
        ensure!(
            writer.send_next_write(&node.address)?.status < 300,
            "writes succeed before the fault"
        );
    }

    let injector = SyscallInjector::attach_strace_to_process(node.pid(), "fdatasync:error=EIO")?;
    let address = node.address.clone();
    let rejection = node.wait_for_some("a write is rejected", |_| {
        let reply = writer.send_next_write(&address)?;
        Ok((reply.status >= 500).then_some(reply))
    })?;
    assert!(injector.injected_fault_count()? > 0, "the fault happened");
    assert_eq!(rejection.status, 503, "{rejection:?}");

    // Even when the disk works again, no write may be acknowledged, because it is unknown which
    // data the failed fsync lost.
    drop(injector);
    for _ in 0..3 {
        let reply = writer.send_next_write(&address)?;
        assert_eq!(reply.status, 503, "{reply:?}");
        assert!(reply.body.contains("permanently stopped"), "{reply:?}");
    }

    node.kill()?;
    let node = start_node(&data)?;
    writer.retry_unacknowledged_writes(&node.address)?;
    writer.check_stored_samples(&node)?;
    assert_eq!(writer.unknown_outcome_write_count(), 0);
    node.kill()
}

#[test]
fn a_second_process_on_the_data_directory_is_rejected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let data = dir.path().join("data");
    let node = start_node(&data)?;
    let mut second = Node::spawn(&data, NO_CONFIG)?;
    let (status, log) = second.wait_for_exit()?;
    assert!(
        !status.success() && log.iter().any(|l| l.contains("another process uses it")),
        "{log:#?}"
    );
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
    assert!(
        !status.success() && log.iter().any(|l| l.contains("--storage.tsdb.path=OTHER")),
        "{log:#?}"
    );
    let first = std::fs::read_dir(&data)?
        .next()
        .context("the block still exists")??;
    assert_eq!(
        first.path(),
        block,
        "nothing was changed ({})",
        binary_path().display()
    );
    Ok(())
}

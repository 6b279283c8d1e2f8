//! Shuts a node down without data loss, and within 30 s even if steps hang, as any of them may
//! without a quorum.

use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, getpriority_process, setpriority_process};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{RunningNode, STOPPING};
use crate::role::systemd;

/// The deadline for stopping scrapes, rules and notifications. All deadlines count from the start
/// of the shutdown.
const WORK_DEADLINE: Duration = Duration::from_secs(11);
/// The deadline for finishing the HTTP requests in flight.
const REQUESTS_DEADLINE: Duration = Duration::from_secs(13);
/// The deadline for stopping the remote-write queue.
const REMOTE_WRITE_DEADLINE: Duration = Duration::from_secs(18);
/// The deadline for flushing and closing the Raft groups.
const STORAGE_DEADLINE: Duration = Duration::from_secs(28);
/// The deadline at which the watchdog ends the process.
const EXIT_DEADLINE: Duration = Duration::from_secs(29);

/// Runs one shutdown step. Logs a warning and returns `None` if it does not finish by `deadline`.
async fn run_shutdown_step<T>(
    name: &str,
    deadline: Instant,
    work: impl Future<Output = T>,
) -> Option<T> {
    let output = timeout_at(deadline, work).await.ok();
    if output.is_none() {
        tracing::warn!(step = name, "a shutdown step timed out and was abandoned");
    }
    output
}

/// Ends the process after [`EXIT_DEADLINE`], even if the runtime is blocked. All acknowledged
/// writes are in the WAL.
fn start_shutdown_watchdog() {
    std::thread::spawn(|| {
        #[allow(
            clippy::disallowed_methods,
            reason = "this thread sleeps outside the runtime"
        )]
        std::thread::sleep(EXIT_DEADLINE);
        tracing::error!(
            "the shutdown did not finish within {EXIT_DEADLINE:?}; exiting, and the next start replays the WAL"
        );
        std::process::exit(1);
    });
}

/// Gives all threads the priority of the caller. The shutdown waits for those of maintenance and
/// compaction, which other processes could otherwise starve. Linux allows this only with
/// `CAP_SYS_NICE` or `RLIMIT_NICE`.
fn restore_thread_priorities() -> std::io::Result<()> {
    let priority = getpriority_process(None)?;
    for task in std::fs::read_dir("/proc/self/task")? {
        let id = task?.file_name().to_string_lossy().parse();
        match id.map(|id| setpriority_process(Pid::from_raw(id), priority)) {
            // The thread may have ended.
            Ok(Err(error)) if error != rustix::io::Errno::SRCH => return Err(error.into()),
            _ => {}
        }
    }
    Ok(())
}

impl RunningNode {
    /// Stops all components. `will_restart` is true if the process restarts afterwards.
    pub(super) async fn shut_down(
        &self,
        server: JoinHandle<std::io::Result<()>>,
        drained: &CancellationToken,
        will_restart: bool,
    ) -> Result<()> {
        tracing::info!("stopping: no new scrapes and requests, then everything is flushed");
        let started = Instant::now();
        if !will_restart {
            systemd::notify_service_manager("STOPPING=1");
            start_shutdown_watchdog();
        }
        self.notifications
            .set_banner_active(STOPPING, true, self.clock.now_ms());

        Box::pin(self.stop_work(started)).await;

        self.notifications.close_notification_streams();
        drained.cancel();
        let server_result =
            run_shutdown_step("requests", started + REQUESTS_DEADLINE, server).await;
        run_shutdown_step(
            "remote write",
            started + REMOTE_WRITE_DEADLINE,
            self.remote_write.shutdown(),
        )
        .await;

        if let Err(error) = restore_thread_priorities() {
            tracing::debug!(%error, "background threads keep their low priority");
        }
        let remaining = STORAGE_DEADLINE.saturating_sub(started.elapsed());
        self.replication
            .shutdown_within(remaining)
            .await
            .context("flushing and closing the node's groups")?;
        server_result
            .transpose()
            .context("the HTTP server")?
            .transpose()
            .context("the HTTP server")?;
        tracing::info!("stopped");
        Ok(())
    }

    /// Stops scrapes, rules and notifications, and hands them over to other nodes. The shutdown
    /// began at `started`.
    pub(super) async fn stop_work(&self, started: Instant) {
        let scrapes = async {
            // Hand the targets over to other nodes before stopping the scraper.
            self.scraper.hand_over_targets().await;
            self.scraper.shutdown().await;
        };
        // Stop scrapes, statistics and rules concurrently, so that this node does not take over the
        // rule groups of other stopping nodes in the meantime.
        tokio::join!(
            run_shutdown_step("scrapes", started + WORK_DEADLINE, scrapes),
            self.statistics.shutdown(),
            self.limiter.hand_over_tenants(),
            run_shutdown_step(
                "rules and notifications",
                started + WORK_DEADLINE,
                self.rules.shutdown()
            )
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_background_thread_gets_its_priority_back_if_that_is_permitted() {
        let usual = getpriority_process(None).unwrap();
        let barrier = std::sync::Barrier::new(2);
        std::thread::scope(|scope| {
            let background = scope.spawn(|| {
                let lowered = rustix::process::nice(10).unwrap();
                barrier.wait();
                barrier.wait();
                (lowered, getpriority_process(None).unwrap())
            });
            barrier.wait();
            let result = restore_thread_priorities();
            barrier.wait();
            let (lowered, now) = background.join().unwrap();
            assert!(result.is_ok() || !rustix::process::geteuid().is_root());
            assert_eq!(now, if result.is_ok() { usual } else { lowered });
        });
    }
}

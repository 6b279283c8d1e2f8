//! Shuts a node down without data loss, and within 30 s even if steps hang, as any of them may without a quorum.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{Configuration, STOPPING};
use crate::role::notify;

/// By when, from the start of the shutdown, scrapes, rules and notifications have ended,
const WORK: Duration = Duration::from_secs(11);
/// then requests under way,
const REQUESTS: Duration = Duration::from_secs(13);
/// then the remote-write queue,
const REMOTE_WRITE: Duration = Duration::from_secs(18);
/// then the Raft groups,
const STORAGE: Duration = Duration::from_secs(28);
/// and the process.
const PROCESS: Duration = Duration::from_secs(29);

/// What `work` gives, unless it takes beyond `deadline`.
async fn step<T>(name: &str, deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
    let ended = timeout_at(deadline, work).await.ok();
    if ended.is_none() {
        tracing::warn!(step = name, "a shutdown step timed out and was abandoned");
    }
    ended
}

/// Ends the process after [`PROCESS`], also if the runtime is blocked. What was acknowledged is in the WAL.
fn start_watchdog() {
    std::thread::spawn(|| {
        #[allow(clippy::disallowed_methods, reason = "it waits for time, outside the runtime")]
        std::thread::sleep(PROCESS);
        tracing::error!(
            "the shutdown did not finish within {PROCESS:?}; exiting, and the next start replays the WAL"
        );
        std::process::exit(1);
    });
}

impl Configuration {
    /// Stops everything. With `again` the process starts again afterwards.
    pub(super) async fn shut_down(
        &self,
        server: JoinHandle<std::io::Result<()>>,
        drained: &CancellationToken,
        again: bool,
    ) -> Result<()> {
        tracing::info!("stopping: no new scrapes and requests, then everything is flushed");
        let started = Instant::now();
        if !again {
            notify::tell("STOPPING=1");
            start_watchdog();
        }
        self.notifications.set(STOPPING, true, self.clock.now_ms());
        let scrapes = async {
            // Others go on with its targets before it stops.
            self.scraper.leave().await;
            self.scraper.shutdown().await;
        };
        // Together: meanwhile this node must not take over the rule groups of others that stop.
        tokio::join!(
            step("scrapes", started + WORK, scrapes),
            self.statistics.shutdown(),
            step("rules and notifications", started + WORK, self.rules.shutdown())
        );
        self.notifications.close();
        drained.cancel();
        let served = step("requests", started + REQUESTS, server).await;
        step("remote write", started + REMOTE_WRITE, self.sending.shutdown()).await;
        let left = STORAGE.saturating_sub(started.elapsed());
        self.replication.shutdown_within(left).await.context("flushing and closing the node's groups")?;
        served.transpose().context("the HTTP server")?.transpose().context("the HTTP server")?;
        tracing::info!("stopped");
        Ok(())
    }
}

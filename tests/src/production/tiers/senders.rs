//! Remote write senders that queue their scrapes in an outage, and back off as the real ones do.

use std::sync::{Arc, Weak};

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::targets::instance_samples;
use super::timers::Timers;
use crate::production::client::{Api, Request};
use crate::production::wait::{now_ms, sleep_until_ms};
use crate::remote_write::Series;

/// The second tenant, and the job of its sender.
pub(super) const TENANT: &str = "team";
/// Makes a backlog arrive in several requests, as a large one does.
const SCRAPES_PER_REQUEST: usize = 3;

#[derive(Clone, Copy)]
enum Kind {
    Prometheus,
    Vmagent,
}

impl Kind {
    /// Returns the delay before a retry. Both double the previous delay, and prefer `Retry-After`:
    /// see `sendWriteRequestWithBackoff` in Prometheus and `getRetryDuration` in vmagent.
    fn backoff_ms(
        self,
        previous_ms: Option<i64>,
        retry_after_ms: Option<i64>,
        timers: Timers,
    ) -> i64 {
        let (first_ms, longest_ms) = match self {
            Self::Prometheus => (30, 5_000),
            // A minute, which shrinks with the other timers.
            Self::Vmagent => (2_000, timers.interval_ms),
        };
        retry_after_ms.unwrap_or(previous_ms.map_or(first_ms, |ms| (2 * ms).min(longest_ms)))
    }
}

#[derive(Default)]
pub(super) struct SenderState {
    /// Makes the gauge `workers` 0 instead of 1.
    pub(super) has_no_workers: bool,
    pub(super) failed_attempts: usize,
    error: Option<String>,
}

/// The handle of a sender's thread, which ends when the handle is dropped.
type Handle = Arc<Mutex<SenderState>>;

#[derive(Default)]
pub(super) struct Senders {
    /// A Prometheus pair with the job `checkout`.
    pair: [Handle; 2],
    /// A vmagent with the job `edge`. Its timestamps are multiples of the interval.
    pub(super) edge: Handle,
    /// The Prometheus of [`TENANT`].
    pub(super) tenant: Handle,
}

impl Senders {
    pub(super) fn start(&self, nodes: &[Api], timers: Timers) {
        let queue = |kind, job, instance| Queue {
            kind,
            labels: vec![("job", job), ("instance", instance)],
            nodes: nodes.to_vec(),
            next_scrape_ms: now_ms() / timers.interval_ms * timers.interval_ms,
            timers,
        };
        queue(Kind::Vmagent, "edge", "edge-0").spawn(&self.edge);

        for (handle, (replica, offset_ms)) in self.pair.iter().zip([("a", 0), ("b", 700)]) {
            let mut queue = queue(Kind::Prometheus, "checkout", "checkout-0");
            queue
                .labels
                .extend([("cluster", "checkout"), ("__replica__", replica)]);
            queue.next_scrape_ms += offset_ms;
            queue.spawn(handle);
        }

        let mut queue = queue(Kind::Prometheus, TENANT, "team-0");
        queue.nodes = nodes.iter().map(|node| node.with_tenant(TENANT)).collect();
        queue.spawn(&self.tenant);
    }

    pub(super) fn check_none_was_rejected(&self) -> Result<()> {
        let mut all = self.pair.iter().chain([&self.edge, &self.tenant]);
        let error = all.find_map(|sender| sender.lock().error.clone());
        error.map_or(Ok(()), |error| Err(anyhow::Error::msg(error)))
    }
}

struct Queue {
    kind: Kind,
    labels: Vec<(&'static str, &'static str)>,
    nodes: Vec<Api>,
    /// The time of the oldest scrape that is not in a request yet.
    next_scrape_ms: i64,
    timers: Timers,
}

impl Queue {
    fn spawn(mut self, handle: &Handle) {
        let state = Arc::downgrade(handle);
        std::thread::spawn(move || {
            if let Err(error) = self.run(&state)
                && let Some(state) = state.upgrade()
            {
                state.lock().error = Some(format!("{:?}: {error:#}", self.labels));
            }
        });
    }

    fn run(&mut self, state: &Weak<Mutex<SenderState>>) -> Result<()> {
        loop {
            sleep_until_ms(self.next_scrape_ms);
            let Some(has_no_workers) = state.upgrade().map(|it| it.lock().has_no_workers) else {
                return Ok(());
            };
            let request = self.next_request(if has_no_workers { 0.0 } else { 1.0 })?;
            self.deliver(&request, state)?;
        }
    }

    fn next_request(&mut self, workers: f64) -> Result<Request> {
        let interval_ms = self.timers.interval_ms;
        let due = (self.next_scrape_ms..=now_ms()).step_by(interval_ms as usize);
        let mut series = Vec::new();
        for time_ms in due.take(SCRAPES_PER_REQUEST) {
            for (name, value) in instance_samples(time_ms, workers)
                .into_iter()
                .chain([("up", 1.0)])
            {
                let labels = [&[("__name__", name)], self.labels.as_slice()].concat();
                series.push(Series::from_labels(&labels).with_float(time_ms, value));
            }
            self.next_scrape_ms = time_ms + interval_ms;
        }
        match self.kind {
            Kind::Prometheus => Request::remote_write(&series),
            Kind::Vmagent => Ok(Request::vmagent_remote_write(&series)),
        }
    }

    fn deliver(&mut self, request: &Request, state: &Weak<Mutex<SenderState>>) -> Result<()> {
        let mut previous_ms = None;
        while let Some(state) = state.upgrade() {
            // Like a load balancer, take the nodes in turn and skip those that are down.
            self.nodes.rotate_left(1);
            let response = self
                .nodes
                .iter()
                .find_map(|node| node.fetch_response(request).ok());
            if let Some(response) = response.as_ref().filter(|it| it.status < 500) {
                let body = String::from_utf8_lossy(&response.body);
                ensure!(
                    response.status < 300,
                    "I4 rejected: {} {body}",
                    response.status
                );
                break;
            }

            state.lock().failed_attempts += 1;
            let retry_after_ms = response
                .and_then(|it| it.header("retry-after")?.parse().ok())
                .map(|seconds: i64| seconds * 1000);
            let delay_ms = self
                .kind
                .backoff_ms(previous_ms, retry_after_ms, self.timers);
            previous_ms = Some(delay_ms);
            sleep_until_ms(now_ms() + delay_ms);
        }
        Ok(())
    }
}

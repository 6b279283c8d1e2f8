//! Models of the scraper and of senders, with their queues and backoffs.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use model::seam::{WriteBatch, WriteOrigin};
use model::{Labels, Sample, TenantId, stale_nan};
use testkit::Random;
use tokio::task::JoinHandle;

use super::cluster::{Cluster, Node, now};
use super::services::{Counters, Service, Transport};
use super::{HOUR, MINUTE, SECOND, START, note};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The samples of one time.
struct Scrape {
    taken_at: i64,
    samples: Vec<(Labels, f64)>,
}

pub(super) struct Sender<'a> {
    pub(super) service: &'a Service,
    /// The senders of a script have no jitter, and a fixed pace.
    random: Option<Random>,
    counters: Counters,
    next_sample_at: i64,
    /// The series of the previous scrape, which get staleness markers when they end.
    series: BTreeSet<Labels>,
    queue: VecDeque<Scrape>,
    /// The request in flight, and the number of its scrapes.
    request: Option<(JoinHandle<bool>, usize)>,
    next_request_at: i64,
    backoff: i64,
    /// How many ms of its backlog the sender delivers in each ms.
    pace: f64,
    /// The index and the start time of the node that scrapes the service.
    scraper: Option<(usize, i64)>,
    /// The periods from a failed request until the queue was empty. The last may end at `i64::MAX`.
    pub(super) backlogs: Vec<Range<i64>>,
}

impl<'a> Sender<'a> {
    pub(super) fn new(service: &'a Service, seed: Option<u64>) -> Self {
        Self {
            service,
            random: seed.map(Random::new),
            counters: Counters::new(),
            next_sample_at: service.first_sample_at,
            series: BTreeSet::new(),
            queue: VecDeque::new(),
            request: None,
            next_request_at: START,
            backoff: 0,
            pace: f64::INFINITY,
            scraper: None,
            backlogs: Vec::new(),
        }
    }

    /// Does all that is due.
    pub(super) fn act(&mut self, cluster: &Cluster) {
        let node = self.choose_node(cluster);
        while self.next_sample_at <= now() {
            self.take_samples(node);
            self.next_sample_at += self.service.interval;
        }
        if let Some((request, count)) = self.request.take_if(|it| it.0.is_finished()) {
            match request.now_or_never().unwrap() {
                Ok(true) => self.finish_request(count),
                _ => self.back_off(),
            }
        }
        if self.request.is_none() && !self.queue.is_empty() && self.next_request_at <= now() {
            match node {
                Some(node) => self.send_request(node),
                None => self.back_off(),
            }
        }
    }

    fn choose_node<'c>(&mut self, cluster: &'c Cluster) -> Option<&'c Node> {
        let ready = |index: usize| Some((index, cluster.machines[index].ready_node()?));
        let first_with = |role| cluster.with_role(role).into_iter().find_map(ready);
        if self.service.transport != Transport::Scrape {
            return first_with("store").map(|(_, node)| node);
        }
        let current = self.scraper.and_then(|(index, started_at)| {
            ready(index).filter(|(_, node)| node.started_at == started_at)
        });
        if current.is_none() {
            (self.request, self.backoff) = (None, 0);
            self.queue.clear();
            self.series.clear();
            self.backlogs.pop_if(|it| it.end == i64::MAX);
        }
        let chosen = current.or_else(|| first_with("scrape"));
        self.scraper = chosen.map(|(index, node)| (index, node.started_at));
        // A scrape with an earlier timestamp than the stored ones would rewrite the past.
        (chosen.map(|(_, node)| node))
            .filter(|node| node.running.clock.now_ms() > now() - 5 * SECOND)
    }

    fn take_samples(&mut self, node: Option<&Node>) {
        let (taken_at, transport) = (self.next_sample_at, self.service.transport);
        let samples = self.service.sample(taken_at, &mut self.counters);
        let is_reachable = node.is_some() && now() - taken_at < SECOND;
        if matches!(
            transport,
            Transport::Scrape | Transport::Otlp | Transport::Backfill
        ) && !is_reachable
        {
            return;
        }
        let previous = std::mem::replace(&mut self.series, samples.keys().cloned().collect());
        let mut samples = Vec::from_iter(samples);
        if transport != Transport::Otlp {
            samples.extend((previous.difference(&self.series)).map(|it| (it.clone(), stale_nan())));
        }
        if !samples.is_empty() {
            self.queue.push_back(Scrape { taken_at, samples });
        }
    }

    fn send_request(&mut self, node: &Node) {
        let transport = self.service.transport;
        let per_second = self.pace * SECOND as f64 / self.service.interval as f64;
        let count = (per_second.ceil() as usize).min(self.queue.len());
        let mut batch = WriteBatch::new(match transport {
            Transport::SlowOfOtherTenant => TenantId::new("team").unwrap(),
            _ => TenantId::anonymous(),
        });
        batch.is_remote_write = !matches!(transport, Transport::Scrape | Transport::Otlp);
        for Scrape { taken_at, samples } in self.queue.iter().take(count) {
            let timestamp = match transport {
                Transport::AlwaysLate => taken_at - 3 * MINUTE,
                Transport::Backfill => START - 48 * HOUR + (taken_at - START) * 3 / 2,
                _ => *taken_at,
            };
            for (labels, value) in samples {
                let value = *value;
                batch.push(labels, [Sample { timestamp, value }], []);
            }
        }
        let mut sink = Arc::clone(&node.sink);
        if transport == Transport::Scrape {
            (batch.origin, sink) = (WriteOrigin::Scrape, Arc::clone(&node.running.scrape_sink));
        }
        let write = async move {
            let result = tokio::time::timeout(REQUEST_TIMEOUT, sink.write(batch)).await;
            matches!(result, Ok(Ok(_)))
        };
        self.request = Some((node.process.runtime.spawn(write), count));
        self.next_request_at =
            now() + ((count as i64 * self.service.interval) as f64 / self.pace) as i64;
    }

    fn finish_request(&mut self, count: usize) {
        self.queue.drain(..count);
        self.backoff = 0;
        if self.queue.is_empty()
            && let Some(backlog) = self.backlogs.last_mut().filter(|it| it.end == i64::MAX)
        {
            note(
                now(),
                format!("the sender of {} has caught up", self.service.job),
            );
            backlog.end = now();
            (self.pace, self.next_request_at) = (f64::INFINITY, now());
        }
    }

    fn back_off(&mut self) {
        let (shortest, longest) = match self.service.transport {
            Transport::Otlp | Transport::Backfill => return self.queue.clear(),
            Transport::Vmagent => (SECOND, MINUTE),
            _ => (100, 5 * SECOND),
        };
        self.backoff = (2 * self.backoff).clamp(shortest, longest);
        let jitter = (self.random.as_mut()).map_or(0, |it| it.in_range(0..self.backoff / 10));
        self.next_request_at = now() + self.backoff + jitter;
        if self.backlogs.last().is_none_or(|it| it.end < i64::MAX) {
            self.backlogs.push(now()..i64::MAX);
        }
        let backlog = (self.queue.len() as i64 * self.service.interval) as f64;
        self.pace = match self.service.transport {
            it if it.is_slow() => 1.0 + (backlog / (13 * MINUTE) as f64).max(0.4),
            Transport::Scrape => 1000.0,
            // The backlog takes up to three minutes.
            _ => {
                let random = self.random.as_mut();
                3.0 + backlog
                    / random.map_or(10 * SECOND, |it| it.in_range(SECOND..3 * MINUTE)) as f64
            }
        };
    }
}

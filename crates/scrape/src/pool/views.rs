//! Views of a job's targets for the web UI and for peers.

use std::sync::Arc;

use http_client::redact_replacement;
use model::relabel::{NameScheme, RelabelConfig, Rule};
use model::seam::TargetStatus;
use model::{Labels, MetricMetadata, NodeId};

use super::{Active, DiscoveredTarget, Pool};
use crate::share::Ownership;
use crate::target::{Target, shown_labels};
use crate::target_loop::Health;

/// What a scrape costs beside its samples, in samples.
const SCRAPE: u64 = 50;
/// About how many samples a target has that was not scraped yet.
const USUAL: u64 = 500;

impl Pool {
    /// The job as other nodes know it.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// The node that finds the targets for this one.
    pub(crate) fn found_by(&self) -> Option<NodeId> {
        self.state.lock().finder
    }

    /// The active targets, by URL and labels.
    pub(crate) fn active(&self) -> Vec<TargetStatus> {
        let state = self.state.lock();
        let mut list: Vec<TargetStatus> = state.active.values().map(|active| self.status(active)).collect();
        list.sort_by(|a, b| (&a.scrape_url, &a.labels).cmp(&(&b.scrape_url, &b.labels)));
        list
    }

    /// The same with those that this node is about to scrape, and why each is its own.
    pub(crate) fn owned(&self) -> Vec<TargetStatus> {
        let (state, holds) = (self.state.lock(), self.shared.share.holds());
        let others = holds.holders(self.id).map(|holders| holders.len());
        let one = |(key, DiscoveredTarget { target, bucket, .. }): (&u64, &DiscoveredTarget)| {
            let status = match state.active.get(key) {
                Some(active) => self.status(active),
                None if bucket.is_some_and(|bucket| holds.whose(self.id, bucket) == Ownership::Unsettled) => {
                    self.status_of(target, &Health::default())
                }
                None => return None,
            };
            let why = match (bucket, others) {
                (None, _) => "loopback address: each node scrapes its own".to_owned(),
                (Some(bucket), None) => format!("owns bucket {bucket}"),
                (Some(bucket), Some(n)) => {
                    format!("owns bucket {bucket} among the {n} nodes that have the job")
                }
            };
            Some(TargetStatus { why, ..status })
        };
        state.known.iter().filter_map(one).collect()
    }

    /// The targets that discovery finds and other nodes scrape, with those nodes, as far as they are known.
    pub(crate) fn of_others(&self) -> Vec<(Option<NodeId>, TargetStatus)> {
        let (state, holds) = (self.state.lock(), self.shared.share.holds());
        let others = state.known.iter().filter(|(key, _)| !state.active.contains_key(*key));
        let one = |(_, DiscoveredTarget { target, bucket, .. }): (&u64, &DiscoveredTarget)| {
            let owner = holds.owner(self.id, (*bucket)?);
            Some((owner, self.status_of(target, &Health::default())))
        };
        others.filter_map(one).collect()
    }

    /// What the targets of each bucket cost that are scraped here, samples a minute; a guess while one was not scraped yet.
    pub(crate) fn loads(&self) -> Vec<(u16, Result<u64, u64>)> {
        let (state, holds) = (self.state.lock(), self.shared.share.holds());
        let one = |(key, DiscoveredTarget { target, bucket, .. }): (&u64, &DiscoveredTarget)| {
            let samples = match state.active.get(key) {
                Some(active) => active.health.lock().samples,
                // On its way here.
                None if holds.whose(self.id, (*bucket)?) == Ownership::Unsettled => None,
                None => return None,
            };
            let scrapes_an_hour = 3_600_000 / target.interval.as_millis().clamp(1, 3_600_000) as u64;
            let cost = |samples: u64| ((samples + SCRAPE) * scrapes_an_hour / 60).max(1);
            Some(((*bucket)?, samples.map(cost).ok_or_else(|| cost(USUAL))))
        };
        state.known.iter().filter_map(one).collect()
    }

    fn status(&self, active: &Active) -> TargetStatus {
        self.status_of(&active.target, &active.health.lock())
    }

    fn status_of(&self, target: &Target, health: &Health) -> TargetStatus {
        let ms = |d: std::time::Duration| i64::try_from(d.as_millis()).unwrap_or(i64::MAX);
        let never = health.last_scrape_ms == 0 && health.error.is_empty();
        TargetStatus {
            discovered_labels: shown_labels(&target.discovered.lock()),
            labels: target.labels.clone(),
            scrape_pool: self.common.name.clone(),
            global_url: self.shared.options.global_url(&target.shown_url()),
            scrape_url: target.shown_url(),
            health: match (never, health.error.is_empty()) {
                (true, _) => "unknown",
                (false, true) => "up",
                (false, false) => "down",
            },
            last_error: health.error.clone(),
            last_warning: health.warning.clone(),
            last_scrape_ms: health.last_scrape_ms,
            last_scrape_duration: health.duration,
            interval_ms: ms(target.interval),
            timeout_ms: ms(target.timeout),
            ..TargetStatus::default()
        }
    }

    /// Metadata of the active targets, by their labels.
    pub(crate) fn metadata(&self) -> Vec<(Labels, Vec<Arc<MetricMetadata>>)> {
        let state = self.state.lock();
        let one = |active: &Active| (active.target.labels.clone(), active.health.lock().metadata.clone());
        let mut list: Vec<_> = state.active.values().map(one).collect();
        list.sort_by(|a, b| a.0.cmp(&b.0));
        list
    }

    /// The rules for its targets, without secrets.
    pub(crate) fn relabel_rules(&self) -> Vec<Rule> {
        let shown = |rule: &Rule| {
            let config = rule.config();
            let replacement = redact_replacement(&config.target_label, &config.replacement).into_owned();
            if replacement == config.replacement {
                return Some(rule.clone());
            }
            Rule::new(RelabelConfig { replacement, ..config.clone() }, NameScheme::Utf8).ok()
        };
        self.job().relabel.iter().filter_map(shown).collect()
    }

    /// The dropped targets that were kept, and how many there are.
    pub(crate) fn dropped(&self) -> (Vec<TargetStatus>, usize) {
        let state = self.state.lock();
        let status = |labels: &Labels| TargetStatus {
            discovered_labels: shown_labels(labels),
            scrape_pool: self.common.name.clone(),
            health: "unknown",
            ..TargetStatus::default()
        };
        (state.dropped.iter().map(status).collect(), state.dropped_count)
    }
}

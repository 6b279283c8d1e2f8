//! Views of a job's targets for the web UI and for peers.

use std::sync::Arc;

use http_client::redact_relabel_replacement;
use model::relabel::{NameScheme, RelabelConfig, Rule};
use model::seam::TargetStatus;
use model::{Labels, MetricMetadata, NodeId};

use super::{ActiveTarget, DiscoveredTarget, Pool};
use crate::sharding::Ownership;
use crate::target::{Target, redact_secrets_in_labels};
use crate::target_loop::Health;

/// The fixed cost of a scrape for balancing load between nodes, expressed as a number of samples.
const SCRAPE_OVERHEAD_SAMPLES: u64 = 50;
/// The estimated number of samples of a target that has not been scraped yet.
const ESTIMATED_SAMPLES: u64 = 500;

impl Pool {
    /// Returns the job's ID, which is the same on all nodes.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns the other node that runs this job's service discovery on behalf of this node, if
    /// any.
    pub(crate) fn discovery_node(&self) -> Option<NodeId> {
        self.state.lock().discovery_node
    }

    /// Returns how many of the targets that nodes share this node knows, and how many it scrapes.
    pub(crate) fn shared_target_counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        let known = state
            .discovered
            .values()
            .filter(|entry| !entry.target.is_node_local);
        let scraped = state
            .active
            .values()
            .filter(|entry| !entry.target.is_node_local);
        (known.count(), scraped.count())
    }

    /// Returns the active targets, sorted by URL and labels.
    pub(crate) fn active_targets(&self) -> Vec<TargetStatus> {
        let state = self.state.lock();
        let mut list: Vec<TargetStatus> = state
            .active
            .values()
            .map(|active| self.active_target_status(active))
            .collect();
        list.sort_by(|a, b| (&a.scrape_url, &a.labels).cmp(&(&b.scrape_url, &b.labels)));
        list
    }

    /// Returns the targets that this node scrapes or is about to scrape, each with the reason why
    /// it owns them.
    pub(crate) fn owned_targets(&self) -> Vec<TargetStatus> {
        let state = self.state.lock();
        let owned_buckets = self.shared.share.owned_buckets();
        let job_node_count = owned_buckets
            .nodes_with_job(self.id)
            .map(|nodes| nodes.len());

        let to_status =
            |(key, DiscoveredTarget { target, bucket, .. }): (&u64, &DiscoveredTarget)| {
                let status = match state.active.get(key) {
                    Some(active) => self.active_target_status(active),
                    None if bucket.is_some_and(|bucket| {
                        owned_buckets.target_ownership(self.id, bucket) == Ownership::Pending
                    }) =>
                    {
                        self.target_status(target, &Health::default())
                    }
                    None => return None,
                };

                let reason = match (bucket, job_node_count) {
                    (None, _) => "loopback address: each node scrapes its own".to_owned(),
                    (Some(bucket), None) => format!("owns bucket {bucket}"),
                    (Some(bucket), Some(n)) => {
                        format!("owns bucket {bucket} among the {n} nodes that have the job")
                    }
                };
                Some(TargetStatus {
                    node_reason: reason,
                    ..status
                })
            };

        state.discovered.iter().filter_map(to_status).collect()
    }

    /// Returns the discovered targets that other nodes scrape, each with its owner if known.
    pub(crate) fn targets_of_other_nodes(&self) -> Vec<(Option<NodeId>, TargetStatus)> {
        let state = self.state.lock();
        let owned_buckets = self.shared.share.owned_buckets();
        let others = state
            .discovered
            .iter()
            .filter(|(key, _)| !state.active.contains_key(*key));
        let with_owner =
            |(_, DiscoveredTarget { target, bucket, .. }): (&u64, &DiscoveredTarget)| {
                let owner = owned_buckets.target_owner(self.id, (*bucket)?);
                Some((owner, self.target_status(target, &Health::default())))
            };
        others.filter_map(with_owner).collect()
    }

    /// Returns the hash bucket (the unit of assignment to nodes) and the load in samples per minute
    /// of each target scraped here. The load is an estimate (`Err`) until the target has been
    /// scraped.
    pub(crate) fn samples_per_minute_by_target(&self) -> Vec<(u16, Result<u64, u64>)> {
        let state = self.state.lock();
        let owned_buckets = self.shared.share.owned_buckets();
        let target_load =
            |(key, DiscoveredTarget { target, bucket, .. }): (&u64, &DiscoveredTarget)| {
                let samples = match state.active.get(key) {
                    Some(active) => active.health.lock().samples,
                    // The target is being reassigned to this node, and has no measured sample count
                    // yet.
                    None if owned_buckets.target_ownership(self.id, (*bucket)?)
                        == Ownership::Pending =>
                    {
                        None
                    }
                    None => return None,
                };
                let scrapes_per_hour =
                    3_600_000 / target.interval.as_millis().clamp(1, 3_600_000) as u64;
                let cost = |samples: u64| {
                    ((samples + SCRAPE_OVERHEAD_SAMPLES) * scrapes_per_hour / 60).max(1)
                };
                Some((
                    (*bucket)?,
                    samples.map(cost).ok_or_else(|| cost(ESTIMATED_SAMPLES)),
                ))
            };
        state.discovered.iter().filter_map(target_load).collect()
    }

    fn active_target_status(&self, active: &ActiveTarget) -> TargetStatus {
        self.target_status(&active.target, &active.health.lock())
    }

    fn target_status(&self, target: &Target, health: &Health) -> TargetStatus {
        let ms = |d: std::time::Duration| i64::try_from(d.as_millis()).unwrap_or(i64::MAX);
        let never_scraped = health.last_scrape_ms == 0 && health.error.is_empty();

        TargetStatus {
            discovered_labels: redact_secrets_in_labels(&target.discovered.lock()),
            labels: target.labels.clone(),
            scrape_pool: self.pool_shared.name.clone(),
            global_url: self
                .shared
                .options
                .externally_reachable_url(&target.redacted_url()),
            scrape_url: target.redacted_url(),
            health: match (never_scraped, health.error.is_empty()) {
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

    /// Returns the metric metadata of the active targets, sorted by target labels.
    pub(crate) fn target_metadata(&self) -> Vec<(Labels, Vec<Arc<MetricMetadata>>)> {
        let state = self.state.lock();
        let with_metadata = |active: &ActiveTarget| {
            (
                active.target.labels.clone(),
                active.health.lock().metadata.clone(),
            )
        };
        let mut list: Vec<_> = state.active.values().map(with_metadata).collect();
        list.sort_by(|a, b| a.0.cmp(&b.0));
        list
    }

    /// Returns the job's target relabelling rules, with secrets redacted.
    pub(crate) fn relabel_rules(&self) -> Vec<Rule> {
        let redact = |rule: &Rule| {
            let config = rule.config();
            let replacement =
                redact_relabel_replacement(&config.target_label, &config.replacement).into_owned();
            if replacement == config.replacement {
                return Some(rule.clone());
            }
            Rule::new(
                RelabelConfig {
                    replacement,
                    ..config.clone()
                },
                NameScheme::Utf8,
            )
            .ok()
        };
        self.job_config()
            .relabel
            .iter()
            .filter_map(redact)
            .collect()
    }

    /// Returns the retained dropped targets, and the total number of dropped targets.
    pub(crate) fn dropped_targets(&self) -> (Vec<TargetStatus>, usize) {
        let state = self.state.lock();
        let status = |labels: &Labels| TargetStatus {
            discovered_labels: redact_secrets_in_labels(labels),
            scrape_pool: self.pool_shared.name.clone(),
            health: "unknown",
            ..TargetStatus::default()
        };
        (
            state.dropped.iter().map(status).collect(),
            state.dropped_count,
        )
    }
}

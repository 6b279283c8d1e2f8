//! An incoming alert, and the merging of two updates of the same alert.

use std::collections::{BTreeMap, BTreeSet};

use model::{LabelError, Labels};
use serde::{Deserialize, Serialize};

use crate::encoding::{self, labels};

/// The names of the alerts that feed a dead man's switch: Isobar's own and those of kube-prometheus.
/// They always expire, so that the switch trips when rules are no longer evaluated.
pub const WATCHDOG_NAMES: &[&str] = &["IsobarWatchdog", "Watchdog", "DeadMansSwitch"];

/// The maximum size in bytes of an alert's labels and generator URL together.
const MAX_LABELS_BYTES: usize = 64 << 10;
/// The maximum size in bytes of one annotation; a longer one is truncated.
pub(crate) const MAX_ANNOTATION_BYTES: usize = 64 << 10;
/// The maximum size in bytes of the note appended to a truncated annotation.
const MAX_TRUNCATION_NOTE_BYTES: usize = 80;
/// The maximum total size in bytes of an alert's annotations; further ones are omitted.
pub(crate) const MAX_TOTAL_ANNOTATION_BYTES: usize = 256 << 10;

/// How to interpret an alert's end time. A resend that only extends the end time is not persisted,
/// so the persisted value may be stale. From this state, the next node that holds the alerting
/// lease can determine whether the alert was still firing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// The meaning of the end time is unknown: the alert was just posted, or its record has no such
    /// field.
    #[default]
    Unknown,
    /// The alert fires until its end time. The field is the end time that was last persisted, which
    /// a resend may have extended since.
    Open(i64),
    /// The alert fires until its end time, which its sender keeps extending.
    Renewed,
    /// An alerting rule of this cluster reported the alert as firing. The alert does not expire at
    /// its end time while a lost quorum keeps the rule from being evaluated.
    Held,
    /// The alert was resolved, or its end time has passed.
    Ended,
}

/// The rule evaluation that last established the state of a global (multi-region) alert.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Evidence {
    /// The evaluation time in milliseconds.
    pub at: i64,
    /// The regions that have returned data to the alert's multi-region rule while the alert was
    /// active.
    pub regions: BTreeSet<String>,
    /// The regions whose data the rule evaluation could not read.
    pub missing: BTreeSet<String>,
    /// Whether this rule evaluation still confirms the alert's state; false once a later evaluation
    /// has failed or could not read one of `regions`.
    pub is_current: bool,
}

/// An alert. All times are in milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    /// The labels that identify the alert.
    #[serde(with = "labels")]
    pub labels: Labels,
    /// The alert's annotations. Unlike labels, they may have empty values; see
    /// [`build_annotations`].
    #[serde(
        serialize_with = "labels::serialize",
        deserialize_with = "encoding::deserialize_annotations"
    )]
    pub annotations: Labels,
    /// The time at which the alert started firing.
    pub starts_at: i64,
    /// The time at which the alert ended, or will end unless it is resent.
    pub ends_at: i64,
    /// The time at which the alert was last received, or since which it has had this state.
    pub updated_at: i64,
    /// Whether `ends_at` was derived from `resolve_timeout` because the sender gave no end time.
    pub timeout: bool,
    /// A link to the source of the alert.
    pub generator_url: String,
    /// How to interpret `ends_at`, whose persisted value may be stale.
    #[serde(default)]
    pub expiry: Expiry,
    /// The tenant whose rule or request raised the alert. Without it, the label `tenant` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// For an alert of a global (multi-region) rule, the time of the rule evaluation that last
    /// established its state, and the regions that it read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Box<Evidence>>,
    /// Whether a rule of this cluster raised the alert, and no client posted it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_from_rule: bool,
}

impl Alert {
    /// Whether the alert is known to be that of a rule of this cluster. Only those are ever held.
    pub(crate) fn belongs_to_rule(&self) -> bool {
        self.is_from_rule || self.expiry == Expiry::Held
    }

    /// Returns whether the alert has ended by `now`.
    pub fn is_resolved(&self, now: i64) -> bool {
        self.ends_at <= now && self.expiry != Expiry::Held
    }

    /// Whether the alert has resolved, and only a node that is sure of its lease may report that.
    /// The end of a watchdog is bad news, and so never waits.
    pub(crate) fn is_resolved_and_needs_lease(&self, now: i64) -> bool {
        let name = self.labels.get("alertname").unwrap_or_default();
        self.is_resolved(now) && !WATCHDOG_NAMES.contains(&name)
    }

    /// Returns when an evaluation last confirmed the alert's state, in milliseconds. A resend does
    /// not change it.
    pub(crate) fn last_confirmation_time(&self) -> i64 {
        self.evidence
            .as_ref()
            .map_or(self.updated_at, |evidence| evidence.at)
    }

    /// Returns how long the last update of the alert is valid, in milliseconds.
    pub(crate) fn validity_ms(&self) -> i64 {
        self.ends_at.saturating_sub(self.updated_at)
    }

    /// Returns the alert with oversized annotations truncated.
    pub fn with_truncated_annotations(mut self) -> Self {
        let size: usize = self
            .annotations
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        if size <= MAX_ANNOTATION_BYTES {
            return self;
        }

        let mut kept = BTreeMap::new();
        let mut remaining = MAX_TOTAL_ANNOTATION_BYTES;
        for (name, value) in &self.annotations {
            let limit = MAX_ANNOTATION_BYTES.min(remaining);
            if name.len() > limit {
                continue;
            }

            remaining -= name.len() + value.len().min(limit - name.len());
            // An annotation that the sending node already truncated exceeds the limit by the length
            // of the truncation note; keep it unchanged.
            if value.len() <= limit
                || value.len() <= limit + MAX_TRUNCATION_NOTE_BYTES
                    && value.ends_with(&format!("the limit is {limit})"))
            {
                kept.insert(name.to_owned(), value.to_owned());
                continue;
            }

            let truncated = &value[..value.floor_char_boundary(limit)];
            kept.insert(
                name.to_owned(),
                format!(
                    "{truncated}… (cut: it has {} bytes, the limit is {limit})",
                    value.len()
                ),
            );
        }

        self.annotations = build_annotations(&kept).unwrap_or_default();
        self
    }

    /// Returns the fingerprint of the alert's labels, as upstream computes it.
    pub fn fingerprint(&self) -> u64 {
        fingerprint_alert_labels(&self.labels)
    }

    /// Merges an update with the same labels into this alert. `other` may be the older one, such as
    /// the last update from a node that was replaced.
    pub fn merge_update(self, other: Self) -> Self {
        let overlaps = other.ends_at > self.starts_at && other.ends_at < self.ends_at
            || other.starts_at > self.starts_at && other.starts_at < self.ends_at;
        let owner = other.owner.clone().or_else(|| self.owner.clone());
        let (old, mut new) = if other.updated_at < self.updated_at {
            (other, self)
        } else {
            (self, other)
        };
        new.owner = owner;
        if !overlaps {
            return new;
        }

        new.starts_at = new.starts_at.min(old.starts_at);
        let old_resolved = old.is_resolved(new.updated_at);
        let new_resolved = new.is_resolved(new.updated_at);
        let may_keep_old_end = if new_resolved {
            old_resolved
        } else {
            !old.timeout
        };
        if may_keep_old_end && old.ends_at > new.ends_at {
            new.ends_at = old.ends_at;
        }
        new
    }

    /// Validates the alert, with upstream's error messages.
    pub fn validate_times_and_labels(&self) -> Result<(), &'static str> {
        if self.ends_at < self.starts_at {
            return Err("start time must be before end time");
        }
        if self.labels.is_empty() {
            return Err("at least one label pair required");
        }
        if self.labels.as_bytes().len() + self.generator_url.len() > MAX_LABELS_BYTES {
            return Err("the labels are longer than 64 KiB");
        }
        Ok(())
    }
}

/// Builds the annotations of an alert, including those with empty values. Fails on an empty name.
pub fn build_annotations(pairs: &BTreeMap<String, String>) -> Result<Labels, LabelError> {
    let mut bytes = Vec::new();
    pairs
        .iter()
        .for_each(|(name, value)| model::labels::push_label_pair(&mut bytes, name, value));
    Labels::from_canonical_bytes(&bytes)
}

/// Returns upstream's `LabelSet.Fingerprint`: FNV-1a over names and values, each followed by a byte
/// that is invalid in UTF-8.
pub fn fingerprint_alert_labels(labels: &Labels) -> u64 {
    let mut hash = 14_695_981_039_346_656_037u64;
    let mut add = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(1_099_511_628_211);
        }
    };
    for (name, value) in labels {
        for text in [name, value] {
            add(text.as_bytes());
            add(&[255]);
        }
    }
    hash
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_match_those_of_alertmanager() {
        // The expected fingerprints were computed by github.com/prometheus/common/model.
        let labels = Labels::from_pairs([("alertname", "HighLoad"), ("instance", "a:1")]).unwrap();
        assert_eq!(
            format!("{:016x}", fingerprint_alert_labels(&labels)),
            "ac40b0d4919871fb"
        );
        assert_eq!(
            format!("{:016x}", fingerprint_alert_labels(&Labels::empty())),
            "cbf29ce484222325"
        );
    }

    #[test]
    fn merging_alerts_prefers_the_later_update_but_keeps_the_earlier_start_time() {
        let alert = |starts_at, ends_at, updated_at, timeout| Alert {
            labels: Labels::empty(),
            annotations: Labels::empty(),
            starts_at,
            ends_at,
            updated_at,
            timeout,
            expiry: Expiry::Unknown,
            owner: None,
            evidence: None,
            is_from_rule: false,
            generator_url: String::new(),
        };
        let merged_span = |old: Alert, new: Alert| {
            let merged = old.merge_update(new);
            (merged.starts_at, merged.ends_at)
        };

        assert_eq!(
            merged_span(alert(10, 50, 20, false), alert(20, 60, 30, false)),
            (10, 60)
        );
        // An explicit end time takes precedence over one derived from the timeout.
        assert_eq!(
            merged_span(alert(10, 90, 20, true), alert(10, 60, 30, false)),
            (10, 60)
        );
        assert_eq!(
            merged_span(alert(10, 90, 20, false), alert(10, 60, 30, false)),
            (10, 90)
        );
        // The update resolves the alert.
        assert_eq!(
            merged_span(alert(10, 90, 20, false), alert(10, 30, 30, false)),
            (10, 30)
        );
        // The alert fires again after it has ended.
        assert_eq!(
            merged_span(alert(10, 20, 20, false), alert(30, 60, 30, false)),
            (30, 60)
        );
        // Outdated updates change neither the start nor the end: first a still-firing update of a
        // resolved alert, then an update from the previous firing period.
        assert_eq!(
            merged_span(alert(10, 30, 30, false), alert(10, 90, 20, false)),
            (10, 30)
        );
        assert_eq!(
            merged_span(alert(30, 60, 30, false), alert(10, 20, 20, false)),
            (30, 60)
        );
    }
}

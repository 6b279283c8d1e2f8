//! An incoming alert, and the merging of two updates of the same alert.

use std::collections::{BTreeMap, BTreeSet};

use model::{LabelError, Labels};
use serde::{Deserialize, Serialize};

use crate::encoding::{self, labels};

/// Bytes of an alert's labels, with its link.
const MAX_LABELS: usize = 64 << 10;
/// The most bytes of an annotation; the rest is cut.
pub(crate) const MAX_ANNOTATION: usize = 64 << 10;
/// The most bytes of the note that follows a cut.
const MAX_NOTE: usize = 80;
/// The most bytes of all annotations of an alert; those beyond are left out.
pub(crate) const MAX_ANNOTATIONS: usize = 256 << 10;

/// How an alert's end is to be read. A resend that only moves the end is not recorded, so the end in a record may be stale:
/// this tells the next lease holder whether the alert was still firing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expiry {
    /// Just posted, or recorded by a version that recorded every resend.
    #[default]
    Unknown,
    /// It fires until its end; the value is the end that its record has.
    Open(i64),
    /// It fires until its end, which its sender keeps moving.
    Renewed,
    /// A rule of this cluster reported it as firing. Its end counts only while rules can be evaluated.
    Held,
    /// It was resolved, or its end has passed.
    Ended,
}

/// The evaluation that last established the state of a global alert.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Evidence {
    /// Its evaluation time, ms.
    pub at: i64,
    /// The regions that have returned data while the alert held.
    pub regions: BTreeSet<String>,
    /// The regions that it lacked.
    pub missing: BTreeSet<String>,
    /// False once a later evaluation has failed or lacked one of `regions`.
    pub is_current: bool,
}

/// An alert. Times in ms.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Alert {
    /// What it is known by.
    #[serde(with = "labels")]
    pub labels: Labels,
    /// Further information. Unlike labels, these may have empty values; see [`annotations`].
    #[serde(serialize_with = "labels::serialize", deserialize_with = "encoding::annotations")]
    pub annotations: Labels,
    /// Since when it fires.
    pub starts_at: i64,
    /// When it ended, or counts as ended unless it comes again.
    pub ends_at: i64,
    /// When it last came, or since when it is as it says.
    pub updated_at: i64,
    /// Its end was not stated, but follows from `resolve_timeout`.
    pub timeout: bool,
    /// A link to where it comes from.
    pub generator_url: String,
    /// How `ends_at` is to be read.
    #[serde(default)]
    pub expiry: Expiry,
    /// The tenant whose rule or request raised it. Earlier versions do not state it; the label `tenant` then decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// For an alert of a global rule. Earlier versions do not state it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Box<Evidence>>,
}

impl Alert {
    /// Whether it has ended.
    pub fn is_resolved(&self, now: i64) -> bool {
        self.ends_at <= now && self.expiry != Expiry::Held
    }

    /// When an evaluation last found it in its state, ms. A resend does not change that.
    pub(crate) fn confirmed_at(&self) -> i64 {
        self.evidence.as_ref().map_or(self.updated_at, |evidence| evidence.at)
    }

    /// For how long a message about it is valid, ms.
    pub(crate) fn validity(&self) -> i64 {
        self.ends_at.saturating_sub(self.updated_at)
    }

    /// The alert with over-long annotations cut.
    pub fn bounded(mut self) -> Self {
        let size: usize = self.annotations.iter().map(|(name, value)| name.len() + value.len()).sum();
        if size <= MAX_ANNOTATION {
            return self;
        }
        let (mut kept, mut left) = (BTreeMap::new(), MAX_ANNOTATIONS);
        for (name, value) in &self.annotations {
            let most = MAX_ANNOTATION.min(left);
            if name.len() > most {
                continue;
            }
            left -= name.len() + value.len().min(most - name.len());
            // One that the sending node has cut exceeds the limit by its note.
            if value.len() <= most
                || value.len() <= most + MAX_NOTE && value.ends_with(&format!("the limit is {most})"))
            {
                kept.insert(name.to_owned(), value.to_owned());
                continue;
            }
            let cut = &value[..value.floor_char_boundary(most)];
            kept.insert(
                name.to_owned(),
                format!("{cut}… (cut: it has {} bytes, the limit is {most})", value.len()),
            );
        }
        self.annotations = annotations(&kept).unwrap_or_default();
        self
    }

    /// Upstream's number for its labels.
    pub fn fingerprint(&self) -> u64 {
        fingerprint(&self.labels)
    }

    /// What is known after `other` came, which has the same labels. It may be older: the last word of a node that was replaced.
    pub fn merged(self, other: Self) -> Self {
        let overlaps = other.ends_at > self.starts_at && other.ends_at < self.ends_at
            || other.starts_at > self.starts_at && other.starts_at < self.ends_at;
        let owner = other.owner.clone().or_else(|| self.owner.clone());
        let (old, mut new) = if other.updated_at < self.updated_at { (other, self) } else { (self, other) };
        new.owner = owner;
        if !overlaps {
            return new;
        }
        new.starts_at = new.starts_at.min(old.starts_at);
        let (old_resolved, new_resolved) = (old.is_resolved(new.updated_at), new.is_resolved(new.updated_at));
        let longer = if new_resolved { old_resolved } else { !old.timeout };
        if longer && old.ends_at > new.ends_at {
            new.ends_at = old.ends_at;
        }
        new
    }

    /// What is wrong with it, in upstream's words.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.ends_at < self.starts_at {
            return Err("start time must be before end time");
        }
        if self.labels.is_empty() {
            return Err("at least one label pair required");
        }
        if self.labels.as_bytes().len() + self.generator_url.len() > MAX_LABELS {
            return Err("the labels are longer than 64 KiB");
        }
        Ok(())
    }
}

/// The annotations of an alert, including those with empty values. Fails on an empty name.
pub fn annotations(pairs: &BTreeMap<String, String>) -> Result<Labels, LabelError> {
    let mut bytes = Vec::new();
    pairs.iter().for_each(|(name, value)| model::labels::push_pair(&mut bytes, name, value));
    Labels::from_canonical(&bytes)
}

/// FNV-1a over names and values, each followed by a byte that is in no text: `LabelSet.Fingerprint`.
pub fn fingerprint(labels: &Labels) -> u64 {
    let mut sum = 14_695_981_039_346_656_037u64;
    let mut add = |bytes: &[u8]| {
        for byte in bytes {
            sum = (sum ^ u64::from(*byte)).wrapping_mul(1_099_511_628_211);
        }
    };
    for (name, value) in labels {
        for text in [name, value] {
            add(text.as_bytes());
            add(&[255]);
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_match_those_of_alertmanager() {
        // Computed by github.com/prometheus/common/model.
        let labels = Labels::from_pairs([("alertname", "HighLoad"), ("instance", "a:1")]).unwrap();
        assert_eq!(format!("{:016x}", fingerprint(&labels)), "ac40b0d4919871fb");
        assert_eq!(format!("{:016x}", fingerprint(&Labels::empty())), "cbf29ce484222325");
    }

    #[test]
    fn a_later_update_wins_but_keeps_the_earlier_start() {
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
            generator_url: String::new(),
        };
        let span = |old: Alert, new: Alert| {
            let merged = old.merged(new);
            (merged.starts_at, merged.ends_at)
        };
        assert_eq!(span(alert(10, 50, 20, false), alert(20, 60, 30, false)), (10, 60));
        // A stated end counts for more than one that follows from a timeout.
        assert_eq!(span(alert(10, 90, 20, true), alert(10, 60, 30, false)), (10, 60));
        assert_eq!(span(alert(10, 90, 20, false), alert(10, 60, 30, false)), (10, 90));
        // Resolved now.
        assert_eq!(span(alert(10, 90, 20, false), alert(10, 30, 30, false)), (10, 30));
        // Another episode.
        assert_eq!(span(alert(10, 20, 20, false), alert(30, 60, 30, false)), (30, 60));
        // Old news: that it fires, and of the episode before.
        assert_eq!(span(alert(10, 30, 30, false), alert(10, 90, 20, false)), (10, 30));
        assert_eq!(span(alert(30, 60, 30, false), alert(10, 20, 20, false)), (30, 60));
    }
}

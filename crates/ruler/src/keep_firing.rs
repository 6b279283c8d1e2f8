//! Alerts that fire only because of `keep_firing_for`, recorded in the cluster's table.
//!
//! Their deadline, value and annotations come from an evaluation that is past, so the node that resumes a group cannot compute
//! them. A record is written when an alert's expression stops holding, and deleted when it holds again or the alert is resolved.
//! The key is `kept/GROUP/RULE-ALERT` (hashes); the value is an [`AlertView`].

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use futures::future::join_all;
use model::{Failure, Labels};

use crate::group::RunningGroup;
use crate::rule::{Group, Rule};
use crate::step::{Alert, AlertState};
use crate::view::AlertView;
use crate::wire;

/// How long an evaluation waits for its records; what is not written by then is tried again after the next one.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

fn prefix(group: &Group) -> String {
    format!("kept/{:032x}/", group.hash())
}

/// The beginning of the keys under `prefix` of each rule that `has_records`, by its index. Rules are identified as a reload identifies them:
/// by name and labels, and in order where several are alike.
pub(crate) fn rule_prefixes(
    group: &Group,
    prefix: &str,
    has_records: fn(&Rule) -> bool,
) -> Vec<(usize, String)> {
    let mut seen: HashMap<u128, usize> = HashMap::new();
    let rules = group.rules.iter().enumerate().filter(|(_, rule)| has_records(rule)).map(|(index, rule)| {
        let labels = Labels::from_pairs(rule.written_labels()).unwrap_or_default();
        let hash = labels.with("alertname", &rule.name).hash128();
        let nth = seen.entry(hash).and_modify(|nth| *nth += 1).or_default();
        (index, format!("{prefix}{hash:032x}.{nth}-"))
    });
    rules.collect()
}

impl RunningGroup {
    /// The alerts that were kept firing after the slot `last`, for each rule.
    pub(crate) fn kept_alerts(&self, last: i64) -> Vec<BTreeMap<Labels, Alert>> {
        let mut kept = vec![BTreeMap::new(); self.group.rules.len()];
        for (index, prefix) in rule_prefixes(&self.group, &prefix(&self.group), |rule| rule.keep_firing() > 0)
        {
            let records = self.shared.board.read(&prefix).unwrap_or_else(|error| {
                tracing::error!(group = %self.group.name, %error, "failed to restore keep_firing_for deadlines; they restart");
                Vec::new()
            });
            let views = records.iter().filter_map(|(_, value)| wire::decode::<AlertView>(value));
            for view in views.filter(|view| view.keep_firing_since <= Some(last)) {
                let AlertView { labels, annotations, state, active_at, keep_firing_since, value } = view;
                let fired_at = Some(self.group.fired_at(&self.group.rules[index], active_at).min(last));
                let (resolved_at, last_sent_at) = (None, None);
                let alert = Alert {
                    state,
                    annotations,
                    value,
                    active_at,
                    fired_at,
                    resolved_at,
                    last_sent_at,
                    keep_firing_since,
                    evidence: None,
                };
                kept[index].insert(labels, alert);
            }
        }
        kept
    }

    /// Brings the records up to date with the state of the rules.
    pub(crate) async fn record_kept_alerts(&self) {
        let mut wanted = BTreeMap::new();
        for (index, prefix) in rule_prefixes(&self.group, &prefix(&self.group), |rule| rule.keep_firing() > 0)
        {
            let rule = self.rules[index].lock();
            for (labels, alert) in &rule.0.alerts {
                if alert.state == AlertState::Firing && alert.keep_firing_since.is_some() {
                    let key = format!("{prefix}{:032x}", labels.hash128());
                    wanted.insert(key, wire::encode(&AlertView::of(labels, alert)));
                }
            }
        }
        self.replace_records(&prefix(&self.group), wanted, <[u8]>::eq).await;
    }

    /// Deletes the records of a group that is gone.
    pub(crate) async fn delete_kept_alerts(&self) {
        self.replace_records(&prefix(&self.group), BTreeMap::new(), <[u8]>::eq).await;
    }

    /// Makes `wanted` the records under `prefix`. One that `is_same` as the stored one is not written.
    pub(crate) async fn replace_records(
        &self,
        prefix: &str,
        mut wanted: BTreeMap<String, Vec<u8>>,
        is_same: fn(&[u8], &[u8]) -> bool,
    ) {
        let board = &self.shared.board;
        let write = async {
            let mut changes = Vec::new();
            for (key, value) in board.read(prefix)? {
                let after = wanted.remove(&key);
                if after.as_ref().is_none_or(|after| !is_same(after, &value)) {
                    changes.push(board.change(key, Some(value), after));
                }
            }
            changes.extend(wanted.into_iter().map(|(key, value)| board.change(key, None, Some(value))));
            // A change whose condition fails was computed from a table that lagged: the next evaluation repeats it.
            join_all(changes).await.into_iter().try_for_each(|changed| changed.map(drop))
        };
        let late = |_| Err(Failure::unavailable("no quorum responded in time", WRITE_TIMEOUT));
        if let Err(error) = tokio::time::timeout(WRITE_TIMEOUT, write).await.unwrap_or_else(late) {
            tracing::warn!(group = %self.group.name, %error, "the state of firing alerts is not recorded yet");
        }
    }
}

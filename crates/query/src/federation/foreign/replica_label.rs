//! Distinguishes the replica label that Prometheus adds in remote read from a series' own label of
//! that name.
//!
//! A response does not show which of the two a label is, so series with and without their own label
//! are read separately. That does not work on a server that reads from a remote store; its list of
//! series is consulted instead ([`StoredLabels`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::{Code, Failure, Labels, MatchOp, Matcher, TimeRange};

use super::Store;
use super::session::Session;
use crate::Warnings;
use crate::federation::external_labels::{ExternalLabels, labels_match_all};

/// The matchers of one remote read request, and the replica labels that Prometheus adds to its
/// results.
pub(super) struct ReplicaRead {
    pub(super) matchers: Vec<Matcher>,
    /// The replica labels that Prometheus adds to the returned series.
    pub(super) added: Labels,
}

impl ReplicaRead {
    pub(super) fn strip_added_replica_labels(&self, labels: &Labels) -> Labels {
        remove_matching_label_pairs(labels, &self.added)
    }
}

/// Returns `labels` without those that `added` has with the same value.
fn remove_matching_label_pairs(labels: &Labels, added: &Labels) -> Labels {
    labels.filter_labels_by_name(|name| {
        added
            .get(name)
            .is_none_or(|value| labels.get(name) != Some(value))
    })
}

/// Splits `matchers` into remote read requests that together return each selected series exactly
/// once, and possibly other series. `replica` holds the server's external labels that name the
/// replica.
pub(super) fn split_remote_read_by_replica_label(
    matchers: &[Matcher],
    replica: &Labels,
) -> Vec<ReplicaRead> {
    let mut reads = vec![ReplicaRead {
        matchers: matchers.to_vec(),
        added: Labels::empty(),
    }];
    for (name, value) in replica.iter() {
        let selects_absent = matchers
            .iter()
            .all(|matcher| matcher.name() != name || matcher.matches_empty());

        for mut read in std::mem::take(&mut reads) {
            if selects_absent {
                let mut matchers = read.matchers.clone();
                matchers.push(Matcher::equal(name, ""));
                reads.push(ReplicaRead {
                    matchers,
                    added: read.added.with_label(name, value),
                });
            }

            // In remote read, Prometheus interprets an equality matcher on its own external label
            // as selecting the series without that label. Remove such a matcher, because this
            // request is for the series that have the label.
            read.matchers.retain(|matcher| {
                (matcher.name(), matcher.match_op(), matcher.value())
                    != (name, MatchOp::Equal, value)
            });
            read.matchers
                .extend(Matcher::new(name, MatchOp::NotEqual, ""));
            reads.push(read);
        }
    }
    reads
}

/// The labels that series have on a server, without the replica labels that remote read adds.
pub(super) struct StoredLabels {
    replica: Labels,
    /// Maps each label set that a remote read may return, after Prometheus has added its replica
    /// label, to the stored label sets that produce it. Empty if no stored series has a replica
    /// label with the server's value.
    by_returned: BTreeMap<Labels, BTreeSet<Labels>>,
}

impl StoredLabels {
    fn new(replica: &Labels, series: Vec<Labels>) -> Self {
        let added = ExternalLabels(Some(replica.clone()));
        let mut by_returned = BTreeMap::<_, BTreeSet<_>>::new();
        for labels in series {
            by_returned
                .entry(added.add_missing_external_labels(labels.clone()))
                .or_default()
                .insert(labels);
        }
        Self {
            replica: replica.clone(),
            by_returned,
        }
    }

    /// Returns the stored labels of a series that remote read `returned`, if `matchers` select it.
    /// Fails if two stored series produce the returned labels.
    pub(super) fn restore_stored_labels(
        &self,
        returned: &Labels,
        matchers: &[Matcher],
    ) -> Result<Option<Labels>, Failure> {
        let is_selected = |labels: &Labels| labels_match_all(matchers, labels);
        let Some(stored) = self.by_returned.get(returned) else {
            return Ok(
                Some(remove_matching_label_pairs(returned, &self.replica)).filter(is_selected)
            );
        };

        let selected = stored.iter().find(|labels| is_selected(labels));
        if selected.is_some() && stored.len() > 1 {
            let reason = format!(
                "a Prometheus with remote_read has the series {returned:?} both with and without its external label {:?}, and \
                 returns them alike: give that label a name or value that no target uses",
                self.replica
            );
            return Err(Failure::new(Code::Execution, reason));
        }
        Ok(selected.cloned())
    }
}

impl Session<'_> {
    /// Fetches the stored labels of the series of `matchers`, which must not include a matcher on a
    /// replica label.
    pub(super) async fn fetch_stored_labels(
        &self,
        matchers: &[Matcher],
        range: TimeRange,
    ) -> Result<StoredLabels, Failure> {
        let replica = &self.profile.replica;
        let own_label_selectors = replica
            .iter()
            .map(|(name, value)| [matchers, &[Matcher::equal(name, value)]].concat());
        let own_label_selectors: Vec<_> = own_label_selectors.collect();

        // Prometheus looks up label names in its local storage only, which is cheap. It always
        // warns about that, so these warnings are discarded.
        let store = Store {
            warnings: Some(Warnings::default()),
            ..self.store.clone()
        };
        let local = Session {
            store: &store,
            profile: Arc::clone(&self.profile),
            ..*self
        };
        // If Prometheus itself reads from a `remote_read` store, its label name lookup misses the
        // replica labels of the series there, and the responses of the two servers of an HA pair
        // would have them removed from different series. In that case the full list of series is
        // needed.
        let needs_series_list =
            self.profile.has_unfiltered_remote_read && self.store.servers.len() > 1;
        let may_have_own_replica_label = !own_label_selectors.is_empty()
            && (needs_series_list
                || !local
                    .fetch_stored_label_names(&own_label_selectors, range)
                    .await?
                    .is_empty());

        let series = if may_have_own_replica_label {
            self.fetch_series(matchers, range).await?
        } else {
            Vec::new()
        };
        Ok(StoredLabels::new(replica, series))
    }
}

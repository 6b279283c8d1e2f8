//! Tells the replica label that Prometheus adds in remote read from a series' own label of that name.
//!
//! A response does not show which of the two a label is. So series with and without their own are read separately.

use model::{Labels, MatchOp, Matcher};

/// One remote read.
pub(super) struct ReplicaRead {
    pub(super) matchers: Vec<Matcher>,
    /// The replica labels that Prometheus adds to its series.
    pub(super) added: Labels,
}

impl ReplicaRead {
    pub(super) fn without_added(&self, labels: &Labels) -> Labels {
        labels.filtered(|name| self.added.get(name).is_none_or(|value| labels.get(name) != Some(value)))
    }
}

/// Reads that together find each series of `matchers` once, and perhaps more, on a server with the external labels `replica`.
pub(super) fn split_by_replica_label(matchers: &[Matcher], replica: &Labels) -> Vec<ReplicaRead> {
    let mut reads = vec![ReplicaRead { matchers: matchers.to_vec(), added: Labels::empty() }];
    for (name, value) in replica.iter() {
        let selects_absent = matchers.iter().all(|one| one.name() != name || one.matches_empty());

        for mut read in std::mem::take(&mut reads) {
            if selects_absent {
                let mut matchers = read.matchers.clone();
                matchers.push(Matcher::equal(name, ""));
                reads.push(ReplicaRead { matchers, added: read.added.with(name, value) });
            }

            // Prometheus takes an equality with its external label to mean the series without that label.
            read.matchers.retain(|one| (one.name(), one.op(), one.value()) != (name, MatchOp::Equal, value));
            read.matchers.extend(Matcher::new(name, MatchOp::NotEqual, ""));
            reads.push(read);
        }
    }
    reads
}

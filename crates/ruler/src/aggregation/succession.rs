//! The first checkpoint of an entry. An edit makes a new entry, which continues the outputs of the one before it.

use model::{Failure, Matcher, TenantId, TimeRange};
use promql::ParseOptions;

use super::checkpoint::{Bucket, Checkpoint, Tally};
use super::store::Store;
use super::{Aggregation, DAY, hash_of, may_overlap, without_outputs};

/// The matchers of a selector in a checkpoint.
pub(super) fn parse(selector: &str) -> Result<Vec<Matcher>, Failure> {
    let matchers = promql::parse_selector(selector, &ParseOptions::default());
    let invalid = |error| Failure::internal(format!("invalid selector in a checkpoint: {error}"));
    Ok(without_outputs(&matchers.map_err(invalid)?))
}

fn key_prefix(tenant: &TenantId, suffix: &str) -> String {
    format!("aggregations/{}/", hash_of(&format!("{tenant} {suffix}")))
}

impl Aggregation {
    /// Whether the entries whose outputs it reads have written their history.
    pub(super) fn has_input_history(&self, store: &dyn Store, tenant: &TenantId) -> Result<bool, Failure> {
        for (suffix, id) in &self.upstream {
            let stored = store.get(&(key_prefix(tenant, suffix) + id))?;
            if stored
                .as_deref()
                .map(Checkpoint::decode)
                .transpose()?
                .is_none_or(|other| other.history_until.is_some())
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Shared by the checkpoints of all entries whose outputs may have the same names.
    fn key_prefix(&self, tenant: &TenantId) -> String {
        key_prefix(tenant, &self.suffix())
    }

    pub(super) fn checkpoint_key(&self, tenant: &TenantId) -> String {
        self.key_prefix(tenant) + &self.id()
    }

    /// The checkpoints of the entries that are no longer configured and may have written its outputs.
    pub(super) fn predecessors(
        &self,
        store: &dyn Store,
        tenant: &TenantId,
    ) -> Result<Vec<Checkpoint>, Failure> {
        let (id, inputs) = (self.id(), self.inputs());
        let kept = |matchers: &[Matcher]| {
            Vec::from_iter(matchers.iter().filter(|matcher| self.keeps(matcher.name())).cloned())
        };
        let mut found = Vec::new();
        for (key, bytes) in store.list(&self.key_prefix(tenant))? {
            if self.siblings.iter().chain([&id]).any(|configured| key.ends_with(configured)) {
                continue;
            }
            let checkpoint = Checkpoint::decode(&bytes)?;
            let selectors =
                checkpoint.selectors.iter().map(|text| parse(text)).collect::<Result<Vec<_>, _>>()?;
            if selectors.iter().any(|theirs| inputs.iter().any(|own| may_overlap(&kept(own), &kept(theirs))))
            {
                found.push(checkpoint);
            }
        }
        Ok(found)
    }

    /// What stands for the checkpoint of an earlier version, which has only the time up to which the totals were final.
    pub(super) fn legacy_predecessor(&self, bytes: &[u8], time: i64) -> Result<Checkpoint, Failure> {
        let (settled_until, _): (i64, serde_json::Value) = serde_json::from_slice(bytes)
            .map_err(|error| Failure::internal(format!("invalid checkpoint: {error}")))?;
        Ok(Checkpoint {
            selectors: self.selectors.iter().map(|(text, _)| text.clone()).collect(),
            relabeling: self.encode_relabeling(),
            done: time - self.interval,
            settled: time,
            frozen: if self.has_totals() { self.align(settled_until) } else { 0 },
            ..Checkpoint::default()
        })
    }

    /// The checkpoint before the first evaluation, which is at `time`.
    pub(super) fn first_checkpoint(&self, predecessors: &[Checkpoint], time: i64) -> Checkpoint {
        let relabeling = self.encode_relabeling();
        let done = predecessors.iter().map(|other| other.done).fold(time - self.interval, i64::max);
        let is_succeeded = |old: &Checkpoint| {
            let has_run_after = |new: &Checkpoint| {
                old.selectors.iter().all(|text| new.earlier.iter().any(|(own, _)| own == text))
            };
            predecessors.iter().any(|new| new.done > old.done && has_run_after(new))
        };
        let latest = || predecessors.iter().filter(|other| !is_succeeded(other));

        // What they have not settled stays open, unless they ended long ago.
        let bound = self.align(time - self.settle);
        let open = latest().map(|other| other.settled).fold(bound, i64::min).max(self.align(bound - DAY));
        // Outputs stay as they are unless one relabeling explains them all, which it may not where entries are merged.
        let is_explained = |other: &Checkpoint| {
            !other.relabeling.is_null() && latest().all(|third| third.relabeling == other.relabeling)
        };
        let fixed = latest().map(|other| if is_explained(other) { other.frozen } else { other.done });
        let start = fixed.fold(open, i64::max).min(done);

        let mut earlier_relabeling = Vec::new();
        if let Some(last) = latest().filter(|other| is_explained(other)).max_by_key(|other| other.done) {
            earlier_relabeling.push((last.relabeling.clone(), last.done));
            earlier_relabeling
                .extend(last.earlier_relabeling.iter().filter(|(_, until)| *until > start).cloned());
            if last.relabeling == relabeling {
                earlier_relabeling.remove(0);
            }
        }

        let selectors = |other: &Checkpoint| {
            let own = other.selectors.iter().map(|text| (text.clone(), other.done));
            Vec::from_iter(own.chain(other.earlier.iter().filter(|(_, until)| *until > start).cloned()))
        };
        let mut earlier: Vec<(String, i64)> = predecessors.iter().flat_map(selectors).collect();
        earlier.sort_by(|a, b| b.cmp(a));
        earlier.dedup_by(|older, newer| older.0 == newer.0);

        let gaps = latest().flat_map(|other| {
            let buckets =
                other.buckets.iter().filter(|bucket| bucket.lacks_outputs() && bucket.range.after < start);
            let unfinished = (other.history_until.is_some() && other.start < start).then_some(other.start);
            buckets.map(|bucket| bucket.range.until).chain(unfinished)
        });
        let ranges = self.bucket_ranges(TimeRange { after: start, until: done }, done);
        let dirty = |range| {
            let mut bucket = Bucket::new(range, Tally::default());
            bucket.is_dirty = true;
            bucket
        };
        Checkpoint {
            selectors: self.selectors.iter().map(|(text, _)| text.clone()).collect(),
            relabeling,
            earlier,
            earlier_relabeling,
            inherited_gap_until: gaps.max().unwrap_or(0),
            start,
            history_until: Some(0),
            done,
            settled: start,
            frozen: if predecessors.is_empty() { 0 } else { start },
            unread_until: 0,
            staleness_interval: self.staleness_interval,
            buckets: ranges.into_iter().map(dirty).collect(),
        }
    }
}

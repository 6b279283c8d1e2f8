//! The metrics of the write router.
//!
//! | metric | meaning |
//! |---|---|
//! | `isobar_ingest_samples_total{kind}` | floats, histograms and exemplars that were stored |
//! | `isobar_ingest_rejected_total{reason}` | rejected samples, by reason |
//! | `isobar_ingest_reduced_histograms_total` | histograms whose resolution was reduced |
//! | `isobar_ingest_writes_total{result}` | write requests and scrapes: `ok`, `partial`, `failed` |
//! | `isobar_ingest_cache_lookups_total{result}` | series looked up: `predicted`, `found`, `missing` |
//! | `isobar_ingest_cache_entries` | cache entries, one per label encoding of a series |
//! | `isobar_ingest_cache_evictions` | entries evicted since startup |
//! | `isobar_ingest_retries_total{cause}` | parts sent again: `unknown_refs`, `wrong_owner`, `unavailable`, `ha_standby` |
//! | `isobar_ingest_deferred_parts_total` | marks and metadata of scrapes that an unavailable shard gets later |

use std::sync::Arc;

use model::TenantId;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::cache::{Cache, LookupStats};
use crate::report::WriteOutcome;
use crate::tenant_usage::TenantUsage;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabels {
    kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabels {
    reason: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    result: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CauseLabels {
    cause: RetryCause,
}

/// The reason why a write to a shard is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RetryCause {
    UnknownRefs,
    WrongOwner,
    Unavailable,
    NotCovered,
}

impl EncodeLabelValue for RetryCause {
    fn encode(
        &self,
        encoder: &mut prometheus_client::encoding::LabelValueEncoder<'_>,
    ) -> Result<(), std::fmt::Error> {
        let text = match self {
            Self::UnknownRefs => "unknown_refs",
            Self::WrongOwner => "wrong_owner",
            Self::Unavailable => "unavailable",
            Self::NotCovered => "ha_standby",
        };
        EncodeLabelValue::encode(&text, encoder)
    }
}

pub(crate) struct Metrics {
    floats: Counter,
    histograms: Counter,
    exemplars: Counter,
    rejected: Family<ReasonLabels, Counter>,
    reduced_histograms: Counter,
    ok: Counter,
    partial: Counter,
    failed: Counter,
    predicted: Counter,
    found: Counter,
    missing: Counter,
    entries: Gauge,
    evictions: Gauge,
    retries: Family<CauseLabels, Counter>,
    pub(crate) deferred: Counter,
    pub(crate) tenant_usage: Arc<TenantUsage>,
}

impl Metrics {
    pub(crate) fn stored_sample_count(&self) -> u64 {
        self.floats.get() + self.histograms.get()
    }

    pub(crate) fn register_ingest_metrics(registry: &mut Registry) -> Self {
        let samples = Family::<KindLabels, Counter>::default();
        let rejected = Family::<ReasonLabels, Counter>::default();
        let writes = Family::<ResultLabels, Counter>::default();
        let lookups = Family::<ResultLabels, Counter>::default();
        let retries = Family::<CauseLabels, Counter>::default();
        let entries = Gauge::default();
        let evictions = Gauge::default();

        registry.register("isobar_ingest_samples", "Samples stored", samples.clone());
        registry.register(
            "isobar_ingest_rejected",
            "Samples rejected",
            rejected.clone(),
        );
        registry.register(
            "isobar_ingest_writes",
            "Write requests and scrapes",
            writes.clone(),
        );
        registry.register(
            "isobar_ingest_cache_lookups",
            "Series looked up in the router's cache",
            lookups.clone(),
        );
        registry.register(
            "isobar_ingest_cache_entries",
            "Entries of the router's cache",
            entries.clone(),
        );
        registry.register(
            "isobar_ingest_cache_evictions",
            "Entries evicted from the router's cache",
            evictions.clone(),
        );
        registry.register(
            "isobar_ingest_retries",
            "Write parts that were retried",
            retries.clone(),
        );

        let deferred = Counter::default();
        registry.register(
            "isobar_ingest_deferred_parts",
            "Parts of scrapes without samples that were deferred because their shard was unavailable",
            deferred.clone(),
        );

        let reduced_histograms = Counter::default();
        registry.register(
            "isobar_ingest_reduced_histograms",
            "Native histograms whose resolution was reduced to fit the bucket limit or a supported schema",
            reduced_histograms.clone(),
        );

        let kind = |kind| samples.get_or_create(&KindLabels { kind }).clone();
        let write = |result| writes.get_or_create(&ResultLabels { result }).clone();
        let lookup = |result| lookups.get_or_create(&ResultLabels { result }).clone();
        Self {
            floats: kind("float"),
            histograms: kind("histogram"),
            exemplars: kind("exemplar"),
            ok: write("ok"),
            partial: write("partial"),
            failed: write("failed"),
            predicted: lookup("predicted"),
            found: lookup("found"),
            missing: lookup("missing"),
            rejected,
            reduced_histograms,
            entries,
            evictions,
            retries,
            deferred,
            tenant_usage: TenantUsage::register(registry),
        }
    }

    pub(crate) fn record_cache_lookups(&self, stats: &LookupStats, cache: &Cache) {
        self.predicted.inc_by(stats.predicted);
        self.found.inc_by(stats.probed);
        self.missing.inc_by(stats.missed);
        self.entries.set(cache.len() as i64);
        self.evictions
            .set(i64::try_from(cache.eviction_count()).unwrap_or(i64::MAX));
    }

    /// Adds `series` to the cache lookup metric with the result `predicted`. That result means that
    /// a scrape reused its cached routing of series to shards.
    pub(crate) fn count_predicted_series_lookups(&self, series: usize) {
        self.predicted.inc_by(series as u64);
    }

    pub(crate) fn record_retry(&self, cause: RetryCause) {
        self.retries.get_or_create(&CauseLabels { cause }).inc();
    }

    pub(crate) fn record_write(&self, tenant: &TenantId, outcome: &WriteOutcome, committed: bool) {
        self.tenant_usage.count_write(tenant, outcome);
        self.floats.inc_by(outcome.written.samples);
        self.histograms.inc_by(outcome.written.histograms);
        self.exemplars.inc_by(outcome.written.exemplars);
        self.reduced_histograms.inc_by(outcome.reduced_histograms);
        for (reason, n) in &outcome.rejected {
            self.rejected
                .get_or_create(&ReasonLabels {
                    reason: reason.as_str(),
                })
                .inc_by(*n);
        }
        match (committed, outcome.rejected.is_empty()) {
            (false, _) => self.failed.inc(),
            (true, false) => self.partial.inc(),
            (true, true) => self.ok.inc(),
        };
    }

    /// Returns the number of cache lookups with the given `result`.
    #[cfg(test)]
    pub(crate) fn series_cache_lookup_count(&self, result: &str) -> u64 {
        match result {
            "predicted" => self.predicted.get(),
            "found" => self.found.get(),
            _ => self.missing.get(),
        }
    }
}

//! Judges the samples that a batch has of one HA pair. They are taken in time order, whichever replica sent them, so the
//! result does not depend on how a relay has composed the request.
//!
//! | a standby's sample that is newer than its series, and not covered | is |
//! |---|---|
//! | of a series that the active replica has ended or left behind | stored |
//! | overdue, while the active replica is not writing | stored, and the standby becomes active |
//! | of a pair that writes directly | held: the whole batch is sent again |
//! | of a pair behind a relay | dropped if the standby's next sample is soon enough, and stored otherwise |

use hashbrown::HashSet;
use model::TenantId;
use model::seam::HaReplica;

use super::ha_batch::{Offer, PairBatch, ReplicaPart, SeriesKey};
use super::ha_churn::{DeferredMarker, FirstSamples};
use super::ha_failed_scrapes::ScrapesAt;
use super::ha_pair::{FAILOVER_MS, PairState};
use super::ha_scrapes::ReplicaHash;
use super::ha_series::Verdict;
use super::lookup::SampleLookup;
use super::planner::PlanWork;

/// A series may leave the head this soon after its end, ms. Its samples can then no longer be compared with a standby's.
const EVICTED_MS: i64 = 120_000;
/// Series whose schedule shows a new leader whether their sender was the active replica.
const SCHEDULE_VOTES: usize = 32;

/// A sample has to wait, and its batch with it.
pub(super) struct MustWait;

/// One pair while its samples are judged.
pub(super) struct PairJudge<'a, 'b> {
    work: &'a PlanWork<'a>,
    batch: &'a mut PairBatch<'b>,
    pair: &'a mut PairState,
    firsts: &'a mut FirstSamples,
    /// A standby's samples before this may belong to series that have left the head.
    evicted_before: i64,
    /// Replica and timestamp of the standbys' scrapes that have a covered sample.
    covered: HashSet<(ReplicaHash, i64)>,
}

impl<'a, 'b> PairJudge<'a, 'b> {
    pub(super) fn new(
        work: &'a PlanWork<'a>,
        batch: &'a mut PairBatch<'b>,
        pair: &'a mut PairState,
        firsts: &'a mut FirstSamples,
    ) -> Self {
        let evicted_before = pair.watermark.saturating_sub(EVICTED_MS);
        Self { work, batch, pair, firsts, evicted_before, covered: HashSet::new() }
    }

    /// Records a verdict for each sample of `parts`, which are those of this pair.
    pub(super) fn judge(
        mut self,
        parts: &[ReplicaPart<'b>],
        look_up: &mut SampleLookup<'_>,
    ) -> Result<(), MustWait> {
        let mut offers = self.observe(parts);
        // Within a scrape, live series come first, because they show whether it is covered.
        offers.sort_by_key(|offer| {
            let is_live = self.batch.series[offer.series].series.is_live();
            (offer.timestamp, parts.len() > 1 && !self.pair.is_active(&offer.replica.name), !is_live)
        });
        for of_timestamp in offers.chunk_by(|a, b| a.timestamp == b.timestamp) {
            let mut scrapes = ScrapesAt::new(of_timestamp);
            for offer in of_timestamp {
                self.judge_sample(offer, &mut scrapes, look_up)?;
            }
        }
        for part in parts {
            let is_active = self.pair.is_active(&part.replica.name);
            for entry in &part.entries {
                let Some(series) = self.batch.series_at(*entry) else { continue };
                let is_own = if series.is_empty() { is_active } else { series.is_written_by(part.hash) };
                self.batch.is_foreign[*entry] = !is_own;
            }
        }
        Ok(())
    }

    /// Records who has written, chooses an active replica if there is none, and returns all samples.
    fn observe(&mut self, parts: &[ReplicaPart<'b>]) -> Vec<Offer<'b>> {
        let now_ms = self.work.now_ms;
        if self.batch.is_relayed {
            self.pair.note_relay(now_ms);
        }
        let mut by_replica: Vec<_> =
            parts.iter().map(|part| (part.replica, self.batch.offers(part))).collect();
        // The first to scrape creates the series of a new pair, so it should be the active one.
        by_replica.sort_by_cached_key(|(_, offers)| {
            offers.iter().map(|offer| offer.timestamp).min().unwrap_or(i64::MAX)
        });
        for (replica, offers) in &by_replica {
            if self.pair.active.is_none() && self.is_on_schedule(offers) {
                self.pair.activate(&replica.name, now_ms);
            }
            let newest = offers.iter().map(|offer| offer.timestamp).max();
            self.pair.observe(&replica.name, newest.unwrap_or(i64::MIN), now_ms);
        }
        by_replica.into_iter().flat_map(|(_, offers)| offers).collect()
    }

    /// Whether these samples may be from the replica that wrote the stored ones.
    fn is_on_schedule(&self, offers: &[Offer<'_>]) -> bool {
        let votes = offers
            .iter()
            .filter_map(|offer| self.batch.series[offer.series].series.is_on_schedule(offer.timestamp));
        votes.take(SCHEDULE_VOTES).map(|vote| if vote { 1 } else { -1 }).sum::<i32>() >= 0
    }

    fn judge_sample(
        &mut self,
        offer: &Offer<'b>,
        scrapes: &mut ScrapesAt<'_, 'b>,
        look_up: &mut SampleLookup<'_>,
    ) -> Result<(), MustWait> {
        let (head, timestamp) = (self.work.head, offer.timestamp);
        let is_active = self.pair.is_active(&offer.replica.name);
        if self.begins_too_early(offer) {
            self.batch.drop_sample(offer);
            return Ok(());
        }
        let listed = &mut self.batch.series[offer.series];
        let is_new = matches!(listed.key, SeriesKey::New(_)) && listed.series.is_empty();
        if is_new && !is_active && timestamp < self.evicted_before {
            self.batch.drop_too_late(offer);
            return Ok(());
        }
        let verdict = listed.series.judge((offer.hash, is_active), (timestamp, offer.value), head, look_up);
        let newest = listed.series.newest;
        match verdict {
            // Behind a relay, a standby can take over every series before the pair fails over.
            Verdict::Store
                if !is_active && self.pair.is_stalled() && self.pair.is_relayed(self.work.now_ms) =>
            {
                self.fails_over(offer);
            }
            Verdict::Store => {}
            Verdict::EndAt(end) => self.batch.move_sample(offer, end),
            Verdict::Fill if self.batch.order.window.accepts(timestamp, newest) => self.batch.filled += 1,
            Verdict::Fill => self.batch.drop_too_late(offer),
            Verdict::Drop => self.drop_covered(offer, is_active),
            Verdict::Disputed => self.judge_disputed(offer, scrapes),
            Verdict::Undecided => return Err(MustWait),
            Verdict::Uncovered if is_active => self.take_over(offer),
            Verdict::Uncovered => return self.judge_uncovered(offer, scrapes),
        }
        Ok(())
    }

    /// Whether this is a standby's first sample of a series, in a scrape that is otherwise covered.
    fn begins_too_early(&mut self, offer: &Offer<'_>) -> bool {
        let listed = &self.batch.series[offer.series];
        let identity = (offer.hash, &self.batch.batch.tenant, listed.key, listed.series.newest);
        (listed.series.is_empty() || listed.series.begins_again(offer.timestamp))
            && self.covered.contains(&(offer.hash, offer.timestamp))
            && self.firsts.is_first(identity, offer.timestamp, self.work.now_ms)
    }

    /// Judges a standby's sample that is newer than its series and not covered.
    fn judge_uncovered(
        &mut self,
        offer: &Offer<'b>,
        scrapes: &mut ScrapesAt<'_, 'b>,
    ) -> Result<(), MustWait> {
        let series = &self.batch.series[offer.series].series;
        let (is_abandoned, can_skip) = (series.is_abandoned(), series.can_skip(offer.timestamp));
        let is_disputed = offer.value.is_marker() && series.is_scraped_at(offer.timestamp);
        // The active replica has moved on without this series.
        let is_left_behind = offer.timestamp + FAILOVER_MS <= self.pair.watermark;
        let may_take_over = is_abandoned || !is_left_behind && self.fails_over(offer);
        let is_relayed = self.pair.is_relayed(self.work.now_ms);
        if !may_take_over && !is_relayed && !is_left_behind {
            return Err(MustWait);
        }
        if !may_take_over && is_relayed && can_skip {
            self.drop_covered(offer, false);
        } else if is_disputed {
            self.judge_disputed(offer, scrapes);
        } else {
            self.take_over(offer);
        }
        Ok(())
    }

    /// Judges a marker that would end a series which another replica still scrapes.
    fn judge_disputed(&mut self, marker: &Offer<'b>, scrapes: &mut ScrapesAt<'_, 'b>) {
        if scrapes.has_succeeded(marker, self.batch, self.work.head) {
            return self.take_over(marker);
        }
        let due = self.batch.series[marker.series].series.before_next_scrape(marker.timestamp);
        self.batch.drop_sample(marker);
        self.defer_marker(marker, due, marker.timestamp);
    }

    /// Records that the active replica has not covered `offer`; returns whether its sender has become active.
    fn fails_over(&mut self, offer: &Offer<'_>) -> bool {
        let fails_over = self.pair.stall(&offer.replica.name, offer.timestamp, self.work.now_ms);
        if fails_over {
            self.report_failover(offer.replica);
        }
        fails_over
    }

    fn take_over(&mut self, offer: &Offer<'b>) {
        self.batch.series[offer.series].series.take_over(offer.hash, offer.timestamp, offer.value);
    }

    fn drop_covered(&mut self, offer: &Offer<'b>, is_active: bool) {
        self.batch.drop_sample(offer);
        if !is_active {
            self.covered.insert((offer.hash, offer.timestamp));
        }
        let series = &self.batch.series[offer.series].series;
        if offer.value.is_marker() && offer.timestamp > series.newest && series.is_live() {
            // A successor begins with the standby's next scrape.
            let end = series.before_next_scrape(offer.timestamp);
            self.defer_marker(offer, end, end);
        }
    }

    fn defer_marker(&mut self, offer: &Offer<'b>, due: i64, timestamp: i64) {
        let listed = &self.batch.series[offer.series];
        let (entry, newest) = (listed.entry, listed.series.newest);
        let marker = DeferredMarker { due, timestamp, reference: 0, newest, replica: offer.hash };
        self.batch.deferred.push((&offer.replica.pair, entry, marker));
    }

    fn report_failover(&self, replica: &HaReplica) {
        self.work.metrics.ha_failovers.inc();
        tracing::info!(
            tenant = self.batch.batch.tenant.as_ref().map(TenantId::as_str),
            pair = ?replica.pair,
            from = self.pair.last_failover.as_ref().and_then(|failover| failover.from.as_deref()),
            to = replica.name,
            "HA pair failed over in a shard: the active replica has stopped writing, or lags"
        );
    }
}

//! Delivers the changes of silences that a region has missed, and copies silences to the regions that evaluate global rules.
//!
//! Every standalone frontend does this, and the alerting lease holder of every cluster that lists regions.
//! [`alert::LatestSilences`] decides what is missing.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use alert::{LatestSilences, RegionSilences, RegionSilencesResponse, Silence};
use futures::future::join_all;
use http::StatusCode;
use model::TenantId;
use model::text::first_chars;

use super::alerting_call::AlertingCall;
use super::sources::{self, ListSource};
use crate::state::ApiState;

const INTERVAL: Duration = Duration::from_secs(3);
/// A slow region delays the repair of the others by no more than this.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Silences per request, which keeps the largest ones within the limit of a body.
const BATCH: usize = 32;

/// The last polled state of one region.
#[derive(Default)]
struct PolledRegion {
    last: RegionSilencesResponse,
    /// The failure that was logged last.
    error: Option<String>,
}

impl PolledRegion {
    /// Polls the region's silences and returns whether it responded with them. A failure is not
    /// logged, because every list of silences reports the missing regions.
    async fn poll_silences(&mut self, state: &Arc<ApiState>, source: &ListSource) -> bool {
        let call = AlertingCall::ListRegionSilences { known_version: Some(self.last.version.clone()) };
        let request = source.call_alerting(state, None, call);
        let Ok(Ok(response)) = tokio::time::timeout(POLL_TIMEOUT, request).await else { return false };
        // An earlier version responds with 404.
        let Ok(latest) = serde_json::from_slice::<RegionSilencesResponse>(response.body()) else {
            return false;
        };
        if latest.version != self.last.version {
            self.last = latest;
        }
        self.last.state.is_some()
    }

    fn log_outcome(&mut self, region: &str, outcome: Result<usize, String>) {
        match &outcome {
            Ok(0) => {}
            Ok(count) => tracing::debug!(region, count, "updated silences in a region"),
            Err(error) if self.error.as_ref() == Some(error) => {}
            Err(error) => tracing::warn!(region, %error, "failed to update silences in a region; retrying"),
        }
        self.error = outcome.err();
    }
}

/// Sends a region the silences of `latest` that it lacks, and returns their number.
async fn repair_region(
    state: &Arc<ApiState>,
    source: &ListSource,
    stored: &RegionSilences,
    latest: &LatestSilences,
) -> Result<usize, String> {
    let default_tenant = state.settings.default_tenant.as_str();
    let mut outcome = Ok(0);
    for (tenant, mut silences) in latest.missed_by(&source.name, stored, default_tenant, state.clock.now_ms())
    {
        // All unnamed clusters use the same default name, so the scope of a silence may refer to
        // another cluster.
        if source.link.is_none() && state.settings.region.is_none() {
            let is_stored =
                |id: &str| stored.silences.iter().any(|silence| silence.id == id && !silence.is_copy());
            silences.retain(|silence| silence.is_copy() || is_stored(&silence.id));
        }
        for batch in silences.chunks(BATCH) {
            let sent = send_batch(state, source, tenant.as_deref(), batch).await;
            outcome = outcome.and_then(|count| sent.map(|()| count + batch.len()));
        }
    }
    outcome
}

/// Sends a region the silences of `trusted` that it lacks. Fails if the only ones that it lacks are
/// untrusted silences of `all`.
async fn repair_from_trusted(
    state: &Arc<ApiState>,
    source: &ListSource,
    stored: &RegionSilences,
    (all, trusted): (&LatestSilences, &LatestSilences),
) -> Result<usize, String> {
    let sent = repair_region(state, source, stored, trusted).await?;
    let missed =
        all.missed_by(&source.name, stored, state.settings.default_tenant.as_str(), state.clock.now_ms());
    match missed.values().map(Vec::len).sum::<usize>() {
        count if sent == 0 && count > 0 => Err(format!(
            "it lacks {count} silences that only regions without trust_silences have; set that key, or create them again"
        )),
        _ => Ok(sent),
    }
}

async fn send_batch(
    state: &Arc<ApiState>,
    source: &ListSource,
    tenant: Option<&str>,
    silences: &[Silence],
) -> Result<(), String> {
    let tenant = tenant.map(TenantId::new).transpose()?;
    let call = AlertingCall::StoreMissedSilences(silences.to_vec());
    let response = source.call_alerting(state, tenant.as_ref(), call).await;
    let response = response.map_err(|failure| failure.message)?;
    match response.status() {
        StatusCode::OK => Ok(()),
        status => Err(format!(
            "HTTP status {status}: {}",
            first_chars(&String::from_utf8_lossy(response.body()), 300)
        )),
    }
}

/// Repairs the silences of a frontend's regions. Holds the last polled state of each region by
/// name.
#[derive(Default)]
pub(super) struct SilenceRepair(BTreeMap<String, PolledRegion>);

impl SilenceRepair {
    /// Brings all reachable `sources` up to date with each other and with `latest`. Returns those that were updated.
    pub(super) async fn repair_regions<'s>(
        &mut self,
        state: &Arc<ApiState>,
        sources: &'s [ListSource],
        mut latest: LatestSilences,
    ) -> Vec<&'s ListSource> {
        // A federation repairs its own regions.
        let direct = sources.iter().filter(|source| source.is_isobar && !source.is_federation);
        let mut previous = std::mem::take(&mut self.0);
        let mut polls = Vec::new();
        for source in direct {
            let mut region = previous.remove(&source.name).unwrap_or_default();
            polls.push(async move { (source, region.poll_silences(state, source).await, region) });
        }
        let polled = join_all(polls).await;

        // Only `trusted` may be sent with credentials: a region's administrators must not gain this
        // node's permissions in other regions.
        let mut trusted = latest.clone();
        let now = state.clock.now_ms();
        for (source, _, region) in polled.iter().filter(|(_, has_responded, _)| *has_responded) {
            let mut silences =
                region.last.state.as_ref().map(|stored| stored.silences.clone()).unwrap_or_default();
            latest.add_region(&source.name, &silences, state.settings.tenancy);
            silences.retain(|silence| source.is_trusted || silence.is_harmless_from(&source.name, now));
            trusted.add_region(&source.name, &silences, state.settings.tenancy);
        }

        let latest = &latest;
        let trusted = &trusted;
        let mut repairs = Vec::new();
        for (source, has_responded, region) in polled {
            repairs.push(async move {
                let outcome = match region.last.state.as_ref().filter(|_| has_responded) {
                    Some(stored) if source.has_credentials => {
                        repair_from_trusted(state, source, stored, (latest, trusted)).await
                    }
                    Some(stored) => repair_region(state, source, stored, latest).await,
                    None => Ok(0),
                };
                (source, region, outcome)
            });
        }

        let mut updated = Vec::new();
        for (source, mut region, outcome) in join_all(repairs).await {
            updated.extend(outcome.as_ref().is_ok_and(|count| *count > 0).then_some(source));
            region.log_outcome(&source.name, outcome);
            self.0.insert(source.name.clone(), region);
        }
        updated
    }
}

/// Repairs the silences of all regions for as long as the API is served.
pub(crate) async fn run_repair_loop(state: Weak<ApiState>) {
    let mut repair = SilenceRepair::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(state) = state.upgrade() else { return };
        if state.rules.as_ref().is_none_or(|rules| rules.alerting.holds_lease()) {
            repair
                .repair_regions(&state, &sources::sources_including_local(&state), LatestSilences::default())
                .await;
        }
    }
}

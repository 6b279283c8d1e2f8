//! Delivers the changes of silences that a region has missed, and copies silences to the regions
//! that evaluate global rules.
//!
//! This runs on every standalone frontend, and on the alerting lease holder of every cluster that
//! has regions configured. [`alert::LatestSilences`] determines which silences a region lacks.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use alert::{LatestSilences, RegionSilences, RegionSilencesResponse, Silence};
use futures::future::join_all;
use http::StatusCode;
use model::TenantId;
use model::text::first_chars;

use super::alerting_call::AlertingCall;
use super::sources::{self, RegionSource};
use crate::state::ApiState;

const REPAIR_INTERVAL: Duration = Duration::from_secs(3);
/// The timeout for polling a region's silences, which bounds how long a slow region delays the
/// repair of the others.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of silences per repair request. Even this many of the largest silences stay within
/// the size limit of a request body.
const SILENCES_PER_REQUEST: usize = 32;

/// The silences of one region as of the last poll, and the last error in repairing them.
#[derive(Default)]
struct PolledRegion {
    last: RegionSilencesResponse,
    /// The last logged error in updating the region's silences, so that it is not logged
    /// repeatedly.
    error: Option<String>,
}

impl PolledRegion {
    /// Polls the region's silences and returns whether it responded with them. A failure is not
    /// logged, because every list of silences reports the missing regions.
    async fn poll_silences(&mut self, state: &Arc<ApiState>, source: &RegionSource) -> bool {
        let call = AlertingCall::ListRegionSilences {
            known_version: Some(self.last.version.clone()),
        };
        let request = source.send_alertmanager_call(state, None, call);
        let Ok(Ok(response)) = tokio::time::timeout(POLL_TIMEOUT, request).await else {
            return false;
        };
        // The body of an error response does not parse.
        let Ok(latest) = serde_json::from_slice::<RegionSilencesResponse>(response.body()) else {
            return false;
        };
        if latest.version != self.last.version {
            self.last = latest;
        }
        self.last.state.is_some()
    }

    fn log_repair_outcome(&mut self, region: &str, outcome: Result<usize, String>) {
        match &outcome {
            Ok(0) => {}
            Ok(count) => tracing::debug!(region, count, "updated silences in a region"),
            Err(error) if self.error.as_ref() == Some(error) => {}
            Err(error) => {
                tracing::warn!(region, %error, "failed to update silences in a region; retrying")
            }
        }
        self.error = outcome.err();
    }
}

/// Sends a region the silences of `latest` that it lacks, and returns their number.
async fn send_missed_silences(
    state: &Arc<ApiState>,
    source: &RegionSource,
    stored: &RegionSilences,
    latest: &LatestSilences,
) -> Result<usize, String> {
    let default_tenant = state.settings.default_tenant.as_str();
    let mut outcome = Ok(0);
    for (tenant, mut silences) in latest.silence_updates_missed_by_region(
        &source.name,
        stored,
        default_tenant,
        state.clock.now_ms(),
    ) {
        // All clusters without a configured region name use the same default name, so a silence
        // scoped to that name may be meant for another cluster. Such a cluster therefore gets only
        // copies of other regions' silences, and updates of silences that it already has.
        if source.link.is_none() && state.settings.region.is_none() {
            let is_stored = |id: &str| {
                stored
                    .silences
                    .iter()
                    .any(|silence| silence.id == id && !silence.is_copy_from_peer_region())
            };
            silences.retain(|silence| silence.is_copy_from_peer_region() || is_stored(&silence.id));
        }
        for batch in silences.chunks(SILENCES_PER_REQUEST) {
            let sent = send_silence_batch(state, source, tenant.as_deref(), batch).await;
            outcome = outcome.and_then(|count| sent.map(|()| count + batch.len()));
        }
    }
    outcome
}

/// Sends a region the silences from trusted regions (`trusted`) that it lacks. Fails if there are
/// none to send, but the region still lacks silences that only untrusted regions have.
async fn send_missed_silences_from_trusted_regions(
    state: &Arc<ApiState>,
    source: &RegionSource,
    stored: &RegionSilences,
    (all, trusted): (&LatestSilences, &LatestSilences),
) -> Result<usize, String> {
    let sent = send_missed_silences(state, source, stored, trusted).await?;
    let missed = all.silence_updates_missed_by_region(
        &source.name,
        stored,
        state.settings.default_tenant.as_str(),
        state.clock.now_ms(),
    );
    match missed.values().map(Vec::len).sum::<usize>() {
        count if sent == 0 && count > 0 => Err(format!(
            "it lacks {count} silences that only regions without trust_silences have; set that key, or create them again"
        )),
        _ => Ok(sent),
    }
}

async fn send_silence_batch(
    state: &Arc<ApiState>,
    source: &RegionSource,
    tenant: Option<&str>,
    silences: &[Silence],
) -> Result<(), String> {
    let tenant = tenant.map(TenantId::new).transpose()?;
    let call = AlertingCall::StoreMissedSilences(silences.to_vec());
    let response = source
        .send_alertmanager_call(state, tenant.as_ref(), call)
        .await;
    let response = response.map_err(|failure| failure.message)?;
    match response.status() {
        StatusCode::OK => Ok(()),
        status => Err(format!(
            "HTTP status {status}: {}",
            first_chars(&String::from_utf8_lossy(response.body()), 300)
        )),
    }
}

/// Keeps the silences of a frontend's regions in sync. Holds the last polled state of each region,
/// by name.
#[derive(Default)]
pub(super) struct SilenceRepair(BTreeMap<String, PolledRegion>);

impl SilenceRepair {
    /// Sends each reachable region in `sources` the silences that it lacks, taken from the other
    /// regions and from the already collected silences in `latest`. Returns the regions that were
    /// updated.
    pub(super) async fn repair_region_silences<'s>(
        &mut self,
        state: &Arc<ApiState>,
        sources: &'s [RegionSource],
        mut latest: LatestSilences,
    ) -> Vec<&'s RegionSource> {
        // Nested federations are skipped, because each repairs the silences of its own regions.
        let direct = sources
            .iter()
            .filter(|source| source.is_isobar && !source.is_federation);
        let mut previous = std::mem::take(&mut self.0);
        let mut polls = Vec::new();
        for source in direct {
            let mut region = previous.remove(&source.name).unwrap_or_default();
            polls.push(async move { (source, region.poll_silences(state, source).await, region) });
        }
        let polled = join_all(polls).await;

        // Only silences from trusted regions, or that are safe to propagate, may be sent with this
        // node's credentials. Otherwise a region's administrators would gain this node's
        // permissions in other regions.
        let mut trusted = latest.clone();
        let now = state.clock.now_ms();
        for (source, _, region) in polled.iter().filter(|(_, has_responded, _)| *has_responded) {
            let mut silences = region
                .last
                .state
                .as_ref()
                .map(|stored| stored.silences.clone())
                .unwrap_or_default();
            latest.add_region_silences(&source.name, &silences, state.settings.tenancy_enabled);
            silences.retain(|silence| {
                source.is_trusted || silence.is_safe_to_propagate_from(&source.name, now)
            });
            trusted.add_region_silences(&source.name, &silences, state.settings.tenancy_enabled);
        }

        let latest = &latest;
        let trusted = &trusted;
        let mut repairs = Vec::new();
        for (source, has_responded, region) in polled {
            repairs.push(async move {
                let outcome = match region.last.state.as_ref().filter(|_| has_responded) {
                    Some(stored) if source.has_credentials => {
                        send_missed_silences_from_trusted_regions(
                            state,
                            source,
                            stored,
                            (latest, trusted),
                        )
                        .await
                    }
                    Some(stored) => send_missed_silences(state, source, stored, latest).await,
                    None => Ok(0),
                };
                (source, region, outcome)
            });
        }

        let mut updated = Vec::new();
        for (source, mut region, outcome) in join_all(repairs).await {
            updated.extend(
                outcome
                    .as_ref()
                    .is_ok_and(|count| *count > 0)
                    .then_some(source),
            );
            region.log_repair_outcome(&source.name, outcome);
            self.0.insert(source.name.clone(), region);
        }
        updated
    }
}

/// Periodically sends each region the silence changes that it has missed, for as long as the API is
/// served.
pub(crate) async fn run_silence_repair_loop(state: Weak<ApiState>) {
    let mut repair = SilenceRepair::default();
    loop {
        tokio::time::sleep(REPAIR_INTERVAL).await;
        let Some(state) = state.upgrade() else { return };
        if state
            .rules
            .as_ref()
            .is_none_or(|rules| rules.alerting.holds_lease())
        {
            repair
                .repair_region_silences(
                    &state,
                    &sources::list_regions_including_local_cluster(&state),
                    LatestSilences::default(),
                )
                .await;
        }
    }
}

//! Delivers the changes of silences that a region has missed, and copies silences to the regions that evaluate global rules.
//!
//! Every standalone frontend does this, and the alerting lease holder of every cluster that lists regions.
//! [`alert::LatestSilences`] decides what is missing.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use alert::{LatestSilences, RegionSilences, RegionSilencesResponse, Silence};
use axum::extract::{Request, State};
use axum::response::Response;
use futures::future::join_all;
use http::{Method, StatusCode};
use model::TenantId;
use model::text::{beginning, query_escape};
use serde_json::json;

use super::for_frontend;
use super::sources::{self, ListSource};
use crate::handlers::alertmanager::silences::checked;
use crate::handlers::alertmanager::{RequestRejection, alerting, changed, json_bytes};
use crate::http::body::json_text;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

pub(super) const PATH: &str = "/api/v1/region/silences";
const INTERVAL: Duration = Duration::from_secs(3);
/// A slow region delays the repair of the others by no more than this.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Silences per request, which keeps the largest ones within the limit of a body.
const BATCH: usize = 32;

/// The silences that frontends have created in this region.
pub(crate) async fn list(State(state): SharedState, params: Params) -> Result<Response, RequestRejection> {
    for_frontend(&state, &params)?;
    let response = match alerting(&state, &params) {
        Some(alerting) => {
            alerting.region_silences(&state.settings.default_tenant, params.get("version")).await?
        }
        None => RegionSilencesResponse::default(),
    };
    Ok(json_text(json!(response).to_string()))
}

/// Stores the versions that this region has missed.
pub(crate) async fn store(State(state): SharedState, request: Request) -> Result<Response, RequestRejection> {
    let (parts, body) = request.into_parts();
    for_frontend(&state, &Params::of_url(&parts.uri)?)?;
    let alerting = changed(&state, &parts)?;

    let body = json_bytes(&state, Request::from_parts(parts, body)).await?;
    let silences: Vec<Silence> =
        serde_json::from_slice(&body).map_err(|error| RequestRejection::bad(error.to_string()))?;
    silences.iter().try_for_each(|silence| checked(&silence.id))?;
    alerting.repair_silences(silences).await?;
    Ok(json_text("{}".into()))
}

/// What is known of one region.
#[derive(Default)]
struct PolledRegion {
    last: RegionSilencesResponse,
    /// The failure that was logged last.
    error: Option<String>,
}

impl PolledRegion {
    /// Whether the region has responded with its silences. One that has not is named in every list of silences.
    async fn poll(&mut self, state: &Arc<ApiState>, source: &ListSource) -> bool {
        let path = format!("{PATH}?version={}", query_escape(&self.last.version));
        let request = source.alerting(state, None, Method::GET, &path, Vec::new());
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

/// Sends a region what it lacks of `latest`, and returns how many silences those were.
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
        // Every cluster without a name calls itself the same, so the scope may mean another.
        if source.link.is_none() && state.settings.region.is_none() {
            let is_stored = |id: &str| stored.silences.iter().any(|own| own.id == id && !own.is_copy());
            silences.retain(|silence| silence.is_copy() || is_stored(&silence.id));
        }
        for batch in silences.chunks(BATCH) {
            let sent = send_batch(state, source, tenant.as_deref(), batch).await;
            outcome = outcome.and_then(|count| sent.map(|()| count + batch.len()));
        }
    }
    outcome
}

/// Sends a region what it lacks of `trusted`. Fails if it lacks more of `all`.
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
    let body = json!(silences).to_string().into_bytes();
    let response = source.alerting(state, tenant.as_ref(), Method::POST, PATH, body).await;
    let response = response.map_err(|failure| failure.message)?;
    match response.status() {
        StatusCode::OK => Ok(()),
        status => Err(format!(
            "HTTP status {status}: {}",
            beginning(&String::from_utf8_lossy(response.body()), 300)
        )),
    }
}

/// The regions of a frontend, by name.
#[derive(Default)]
pub(super) struct SilenceRepair(BTreeMap<String, PolledRegion>);

impl SilenceRepair {
    /// Brings all reachable `sources` up to date with each other and with `latest`. Returns those that were updated.
    pub(super) async fn run<'s>(
        &mut self,
        state: &Arc<ApiState>,
        sources: &'s [ListSource],
        mut latest: LatestSilences,
    ) -> Vec<&'s ListSource> {
        // A federation repairs its own regions.
        let direct = sources.iter().filter(|source| source.is_isobar && !source.is_federation);
        let mut known = std::mem::take(&mut self.0);
        let mut polls = Vec::new();
        for source in direct {
            let mut region = known.remove(&source.name).unwrap_or_default();
            polls.push(async move { (source, region.poll(state, source).await, region) });
        }
        let polled = join_all(polls).await;

        // What may be sent with credentials: a region's administrators must not gain this node's rights in other regions.
        let (mut trusted, now) = (latest.clone(), state.clock.now_ms());
        for (source, _, region) in polled.iter().filter(|(_, has_responded, _)| *has_responded) {
            let mut silences =
                region.last.state.as_ref().map(|stored| stored.silences.clone()).unwrap_or_default();
            latest.add(&source.name, &silences, state.settings.tenancy);
            silences.retain(|silence| source.is_trusted || silence.is_harmless_from(&source.name, now));
            trusted.add(&source.name, &silences, state.settings.tenancy);
        }

        let (latest, trusted) = (&latest, &trusted);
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
pub(crate) async fn keep_repairing(state: Weak<ApiState>) {
    let mut repair = SilenceRepair::default();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(state) = state.upgrade() else { return };
        if state.rules.as_ref().is_none_or(|rules| rules.alerting.is_here()) {
            repair.run(&state, &sources::including_own(&state), LatestSilences::default()).await;
        }
    }
}

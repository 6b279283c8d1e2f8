//! The server side of `isobar tsdb import`: stores history, and compares it with what is stored.
//!
//! Every request first reads the stored samples of its series, from this cluster alone. Only samples that are neither stored
//! nor covered by another sender's are written, so a request can be repeated and never interleaves with live writes.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{get, post};
use formats::import::{self, Comparison, Digest, LOOKBACK_MS, Series};
use formats::snappy;
use model::seam::{SeriesData, WriteBatch};
use model::{Labels, MatchOp, Matcher, TenantId, TimeRange};
use query::{Options, RawSelection};
use serde_json::{Value, json};

use crate::endpoints::{GET, POST, ResponseMedia, RouteTable};
use crate::error::{ApiError, ErrorKind};
use crate::http::access::AccessScope;
use crate::http::body::{read_write_request, success};
use crate::params::{Params, tenant};
use crate::state::{ApiState, MemoryReservation, SharedState};

/// About how many samples are written at once: few enough for one log entry, so that live writes get their turn.
const SLICE_SAMPLES: usize = 100_000;

pub(crate) fn paths(table: RouteTable) -> RouteTable {
    let json = ResponseMedia::Json;
    table
        .about(AccessScope::Stores)
        .add("/api/v1/import/samples", POST, &[], json, "Stores a batch of `isobar tsdb import`", post(write))
        .about(AccessScope::Answers)
        .add(
            "/api/v1/import/limits",
            GET,
            &[],
            json,
            "The oldest timestamp and the largest batch of an import",
            get(limits),
        )
        .add(
            "/api/v1/import/checksums",
            POST,
            &[],
            json,
            "Counts and checksums of the stored samples of a batch's series",
            post(checksums),
        )
        .add(
            "/api/v1/import/compare",
            POST,
            &[],
            json,
            "Compares a batch with the stored samples",
            post(compare),
        )
}

fn respond(data: &Value) -> Response {
    success(|out| out.push_str(&data.to_string()))
}

/// What an importer checks before it starts.
async fn limits(State(state): SharedState, params: Params) -> Response {
    let info = (state.runtime)();
    let tenant = params.tenant();
    let matcher = |matcher: &Matcher| json!({"name": matcher.name(), "type": matcher.op().as_str(), "value": matcher.value()});
    let own =
        info.series_floors.iter().filter(|(owner, ..)| owner.as_ref().is_none_or(|owner| *owner == tenant));
    let own: Vec<_> = own.map(|(_, matchers, floor)| (matchers, *floor)).collect();
    let finite = |floor: i64| (floor > i64::MIN).then_some(floor);
    let rules = own.iter().map(|(matchers, floor)| {
        json!({"matchers": matchers.iter().map(matcher).collect::<Value>(), "oldestTimestamp": finite(*floor)})
    });

    let (mut retention, mut oldest) = (info.retention.clone(), info.retention_floor);
    if let Some((_, time_ms)) = info.tenant_retentions.iter().find(|(owner, _)| *owner == tenant) {
        // Rules in front of the tenant's own may keep some series for longer; those behind it never apply.
        let applicable = own.split_inclusive(|(matchers, _)| matchers.is_empty()).next().unwrap_or_default();
        retention = model::time::format_duration(*time_ms);
        oldest = oldest.max(applicable.iter().map(|(_, floor)| *floor).min().and_then(finite));
    }
    let ha = state.ha.as_ref().map(|peers| peers.config(&tenant)).filter(|ha| ha.enabled);

    respond(&json!({
        "tenancy": state.settings.tenancy,
        "replicaLabels": ha.iter().flat_map(|ha| ha.replica_labels()).collect::<Value>(),
        "retentionRules": rules.collect::<Value>(),
        "retention": retention,
        "oldestTimestamp": oldest,
        "maxRequestBytes": state.settings.write_limits.max_bytes,
    }))
}

async fn write(State(state): SharedState, request: Request) -> Result<Response, ApiError> {
    let (tenant, series, _memory) = receive(&state, request).await?;
    let (series, skipped) = with_stored(&state, &tenant, series, 0, import::remove_stored).await?;
    check_space(&state, &series).await?;
    let mut written = 0;
    let mut rejected: BTreeMap<&str, (u64, String)> = BTreeMap::new();
    for slice in slices(&series) {
        let mut batch = WriteBatch { backfill: true, ..WriteBatch::new(tenant.clone()) };
        for one in &series {
            import::push_to_batch(&mut batch, &one.data, slice);
        }
        if batch.series.is_empty() {
            continue;
        }
        let mut report = state.sink.write(batch).await?;
        written += report.written.samples + report.written.histograms;
        for (reason, count) in report.rejected {
            let example = report.examples.remove(&reason).unwrap_or_default();
            rejected.entry(reason.as_str()).or_insert((0, example)).0 += count;
        }
    }
    let rejected: Vec<Value> = rejected
        .into_iter()
        .map(|(reason, (samples, example))| json!({"reason": reason, "samples": samples, "example": example}))
        .collect();
    let skipped: u64 =
        skipped.iter().flatten().map(|one| one.identical + one.conflicting + one.covered).sum();
    Ok(respond(&json!({"written": written, "skipped": skipped, "rejected": rejected})))
}

/// Fails if storing `series` could make `retention-size` delete history.
async fn check_space(state: &ApiState, series: &[Series]) -> Result<(), ApiError> {
    let Some(check) = &state.import_space else { return Ok(()) };
    let unstored = series.iter().filter(|one| !one.data.stamps.is_empty());
    // Timestamps always compress; values may not.
    let bytes = unstored.map(|one| import::memory(&one.data) as u64 / 2).sum();
    check(bytes).await?.map_or(Ok(()), |reason| Err(ApiError::new(ErrorKind::NoSpace, reason)))
}

/// Count and checksum of the stored samples in the range of each series.
async fn checksums(State(state): SharedState, request: Request) -> Result<Response, ApiError> {
    let (tenant, series, _memory) = receive(&state, request).await?;
    let digest = |series: &mut Series, stored: &SeriesData| Digest::of(stored, series.range);
    let (_, digests) = with_stored(&state, &tenant, series, 0, digest).await?;
    let digests = digests.into_iter().map(Option::unwrap_or_default);
    // JSON readers round numbers of more than 53 bits.
    Ok(respond(&digests.map(|one| json!([one.samples, format!("{:016x}", one.checksum)])).collect()))
}

/// How the samples of each series relate to the stored ones.
async fn compare(State(state): SharedState, request: Request) -> Result<Response, ApiError> {
    let (tenant, series, _memory) = receive(&state, request).await?;
    let compare = |series: &mut Series, stored: &SeriesData| import::compare(series, stored);
    let (series, results) = with_stored(&state, &tenant, series, LOOKBACK_MS, compare).await?;
    let results = series.iter().zip(results).map(|(series, result)| {
        let Comparison { identical, conflicting, covered, missing, extra, first_missing, first_other } =
            result.unwrap_or_else(|| import::compare(series, &SeriesData::default()));
        json!({
            "identical": identical, "conflicting": conflicting, "covered": covered, "missing": missing, "extra": extra,
            "firstMissing": first_missing, "firstOther": first_other,
        })
    });
    Ok(respond(&results.collect()))
}

async fn receive(
    state: &ApiState,
    request: Request,
) -> Result<(TenantId, Vec<Series>, MemoryReservation<'_>), ApiError> {
    let (parts, body) = request.into_parts();
    let tenant = tenant(&parts, state)?;
    let limits = state.settings.write_limits;
    let packed = read_write_request(body, &state.settings).await?;
    let mut memory =
        state.writes.take(packed.len() as u64, state.settings.max_writes_held_bytes, &state.metrics)?;
    let decode = move || {
        let body = snappy::decompress(&packed, limits.max_bytes);
        body.and_then(|body| import::decode(&body, &limits)).map_err(|error| ApiError::undecodable(&error))
    };
    let series = state.writes.decode_aside(decode).await?;
    memory.grow(series.iter().map(|one| import::memory(&one.data) as u64).sum())?;
    Ok((tenant, series, memory))
}

/// Calls `visit` for each of `series` that has stored samples, with those up to `beyond` ms after its range.
async fn with_stored<T: Send + 'static>(
    state: &ApiState,
    tenant: &TenantId,
    series: Vec<Series>,
    beyond: i64,
    visit: fn(&mut Series, &SeriesData) -> T,
) -> Result<(Vec<Series>, Vec<Option<T>>), ApiError> {
    let results: Vec<Option<T>> = series.iter().map(|_| None).collect();
    let after = series.iter().map(|one| one.range.after).min();
    let Some((after, until)) = after.zip(series.iter().map(|one| one.range.until).max()) else {
        return Ok((series, results));
    };
    let range = TimeRange { after, until: until.saturating_add(beyond) };
    let wanted = vec![RawSelection { matchers: matchers(&series)?, range }];
    let mut positions: HashMap<Labels, Vec<usize>> = HashMap::new();
    for (at, one) in series.iter().enumerate() {
        positions.entry(one.data.labels.clone()).or_default().push(at);
    }
    let each = move |(series, results): &mut (Vec<Series>, Vec<Option<T>>), _, stored: &SeriesData| {
        for at in positions.get(&stored.labels).into_iter().flatten() {
            results[*at] = Some(visit(&mut series[*at], stored));
        }
        Ok(0)
    };
    let options = Options { is_internal: true, ..Options::of(tenant.clone()) };
    Ok(state.own.select("import", wanted, &options, (series, results), each).await?)
}

/// Selects all of `series` and few others, by the values of the labels that they all have. One selector for each series would
/// cost a request to every shard.
fn matchers(series: &[Series]) -> Result<Vec<Matcher>, ApiError> {
    let names = series.first().into_iter().flat_map(|first| &first.data.labels).map(|(name, _)| name);
    // Reads reserve this label, and writes reject it.
    let common = names.filter(|name| *name != "__region__").filter_map(|name| {
        let values: Option<BTreeSet<&str>> = series.iter().map(|one| one.data.labels.get(name)).collect();
        Some((name, values?))
    });
    let matcher = |(name, values): (&str, BTreeSet<&str>)| match values.first() {
        Some(only) if values.len() == 1 => Ok(Matcher::equal(name, *only)),
        _ => Matcher::new(name, MatchOp::Regex, any_of(&values)),
    };
    common.map(matcher).collect::<Result<_, _>>().map_err(|error| ApiError::bad_data(error.to_string()))
}

/// A regular expression for exactly these texts.
fn any_of(values: &BTreeSet<&str>) -> String {
    let mut pattern = String::new();
    for value in values {
        for character in value.chars() {
            if "\\.+*?()|[]{}^$".contains(character) {
                pattern.push('\\');
            }
            pattern.push(character);
        }
        pattern.push('|');
    }
    pattern.pop();
    pattern
}

/// Consecutive time ranges with about [`SLICE_SAMPLES`] each. Storage keeps the samples of a target in rows, so a write should
/// have all of a target's series for a short time, not a few of them for a long time.
fn slices(series: &[Series]) -> Vec<TimeRange> {
    let first = series.iter().filter_map(|one| one.data.stamps.first()).min();
    let Some((first, last)) = first.zip(series.iter().filter_map(|one| one.data.stamps.last()).max()) else {
        return Vec::new();
    };
    let count = series.iter().map(|one| one.data.stamps.len()).sum::<usize>().div_ceil(SLICE_SAMPLES) as i128;
    // Decoding has checked that every timestamp is above its range's `after`.
    let (after, length) = (i128::from(*first) - 1, i128::from(*last) - i128::from(*first) + 1);
    let bound = |slice: i128| (after + length * slice / count) as i64;
    (0..count).map(|slice| TimeRange { after: bound(slice), until: bound(slice + 1) }).collect()
}

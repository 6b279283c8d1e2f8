//! The server side of `isobar tsdb import`: stores historical samples, and compares them with the
//! samples that are already stored.
//!
//! Every request first reads the stored samples of its series, from this cluster alone. Only
//! samples that are neither stored nor covered by another sender's are written, so a request can be
//! repeated and never interleaves with live writes.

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
use crate::http::body::{read_write_request, success_response};
use crate::http::memory_pool::Reservation;
use crate::http::work_bounds::WorkBound;
use crate::params::{Params, resolve_request_tenant};
use crate::restrictions::writes::ExtraLabels;
use crate::single_tenant::claim_tenant_name;
use crate::state::{ApiState, SharedState};

/// The approximate number of imported samples per write. They fit into one Raft log entry, so that
/// live writes can proceed in between.
const SLICE_SAMPLES: usize = 100_000;

pub(crate) fn add_import_routes(table: RouteTable) -> RouteTable {
    let json = ResponseMedia::Json;
    table
        .with_access_scope(AccessScope::TenantWrite)
        .add_route(
            "/api/v1/import/samples",
            POST,
            &[],
            json,
            WorkBound::Write,
            "Stores a batch of `isobar tsdb import`",
            post(import_samples),
        )
        .with_access_scope(AccessScope::TenantRead)
        .add_route(
            "/api/v1/import/limits",
            GET,
            &[],
            json,
            WorkBound::Input,
            "The oldest timestamp and the largest batch of an import",
            get(get_import_limits),
        )
        .add_route(
            "/api/v1/import/checksums",
            POST,
            &[],
            json,
            WorkBound::Write,
            "Counts and checksums of the stored samples of a batch's series",
            post(compute_stored_sample_checksums),
        )
        .add_route(
            "/api/v1/import/compare",
            POST,
            &[],
            json,
            WorkBound::Write,
            "Compares a batch with the stored samples",
            post(compare_imported_with_stored_samples),
        )
}

fn json_success_response(data: &Value) -> Response {
    success_response(|out| out.push_str(&data.to_string()))
}

/// Returns the retention and size limits that an importer checks before it starts.
async fn get_import_limits(State(state): SharedState, params: Params) -> Response {
    let info = (state.runtime_info)();
    let tenant = params.tenant();
    let matcher = |matcher: &Matcher| json!({"name": matcher.name(), "type": matcher.match_op().as_str(), "value": matcher.value()});
    let tenant_rules = info
        .series_floors
        .iter()
        .filter(|(owner, ..)| owner.as_ref().is_none_or(|owner| *owner == tenant));
    let tenant_rules: Vec<_> = tenant_rules
        .map(|(_, matchers, floor)| (matchers, *floor))
        .collect();
    let finite = |floor: i64| (floor > i64::MIN).then_some(floor);
    let rules = tenant_rules.iter().map(|(matchers, floor)| {
        json!({"matchers": matchers.iter().map(matcher).collect::<Value>(), "oldestTimestamp": finite(*floor)})
    });

    let mut retention = info.retention.clone();
    let mut oldest = info.retention_floor;
    if let Some((_, time_ms)) = info
        .tenant_retentions
        .iter()
        .find(|(owner, _)| *owner == tenant)
    {
        // The first matching retention rule applies. Rules that precede the tenant's catch-all rule
        // may therefore keep some series longer, and those after it never apply.
        let applicable = tenant_rules
            .split_inclusive(|(matchers, _)| matchers.is_empty())
            .next()
            .unwrap_or_default();
        retention = model::time::format_duration(*time_ms);
        oldest = oldest.max(
            applicable
                .iter()
                .map(|(_, floor)| *floor)
                .min()
                .and_then(finite),
        );
    }
    let ha = state
        .ha
        .as_ref()
        .map(|peers| peers.ha_config(&tenant))
        .filter(|ha| ha.enabled);

    json_success_response(&json!({
        "tenant": tenant.as_str(),
        "tenancy": state.settings.tenancy_enabled,
        "replicaLabels": ha.iter().flat_map(|ha| ha.replica_labels()).collect::<Value>(),
        "retentionRules": rules.collect::<Value>(),
        "retention": retention,
        "oldestTimestamp": oldest,
        "maxRequestBytes": state.settings.write_limits.max_bytes,
    }))
}

async fn import_samples(State(state): SharedState, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let request = Request::from_parts(parts.clone(), body);
    let (tenant, series, _memory) = read_import_batch(&state, request).await?;
    if !series.is_empty() {
        claim_tenant_name(&state, &parts).await?;
    }
    let (series, skipped) = visit_stored_samples_of_imported_series(
        &state,
        &tenant,
        series,
        0,
        import::drop_already_stored_samples_from_import,
    )
    .await?;
    check_disk_space_for_import(&state, &series).await?;

    let mut written = 0;
    let mut rejected: BTreeMap<&str, (u64, String)> = BTreeMap::new();
    for slice in split_import_into_time_ranges(&series) {
        let mut batch = WriteBatch {
            backfill: true,
            ..WriteBatch::new(tenant.clone())
        };
        for imported in &series {
            import::append_samples_to_write_batch(&mut batch, &imported.data, slice);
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
    let skipped: u64 = skipped
        .iter()
        .flatten()
        .map(|comparison| comparison.identical + comparison.conflicting + comparison.covered)
        .sum();
    Ok(json_success_response(
        &json!({"written": written, "skipped": skipped, "rejected": rejected}),
    ))
}

/// Fails if storing `series` could make `retention-size` delete history.
async fn check_disk_space_for_import(state: &ApiState, series: &[Series]) -> Result<(), ApiError> {
    let Some(check) = &state.import_space else {
        return Ok(());
    };
    let unstored = series
        .iter()
        .filter(|imported| !imported.data.timestamps.is_empty());
    // Estimate the disk size as half the memory size: timestamps always compress well, but values
    // may not.
    let bytes = unstored
        .map(|imported| import::estimate_memory_bytes(&imported.data) as u64 / 2)
        .sum();
    check(bytes).await?.map_or(Ok(()), |reason| {
        Err(ApiError::new(ErrorKind::NoSpace, reason))
    })
}

/// Returns the count and checksum of the stored samples in the range of each series.
async fn compute_stored_sample_checksums(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let (tenant, series, _memory) = read_import_batch(&state, request).await?;
    let digest =
        |series: &mut Series, stored: &SeriesData| Digest::from_samples(stored, series.range);
    let (_, digests) =
        visit_stored_samples_of_imported_series(&state, &tenant, series, 0, digest).await?;
    let digests = digests.into_iter().map(Option::unwrap_or_default);
    // The checksum is sent as a hex string, because JSON readers round numbers of more than 53
    // bits.
    Ok(json_success_response(
        &digests
            .map(|digest| json!([digest.samples, format!("{:016x}", digest.checksum)]))
            .collect(),
    ))
}

/// Compares the samples of each series in the batch with the stored ones.
async fn compare_imported_with_stored_samples(
    State(state): SharedState,
    request: Request,
) -> Result<Response, ApiError> {
    let (tenant, series, _memory) = read_import_batch(&state, request).await?;
    let compare = |series: &mut Series, stored: &SeriesData| {
        import::compare_import_with_stored_samples(series, stored)
    };
    let (series, results) =
        visit_stored_samples_of_imported_series(&state, &tenant, series, LOOKBACK_MS, compare)
            .await?;
    let results = series.iter().zip(results).map(|(series, result)| {
        let Comparison { identical, conflicting, covered, missing, extra, first_missing, first_other } =
            result.unwrap_or_else(|| import::compare_import_with_stored_samples(series, &SeriesData::default()));
        json!({
            "identical": identical, "conflicting": conflicting, "covered": covered, "missing": missing, "extra": extra,
            "firstMissing": first_missing, "firstOther": first_other,
        })
    });
    Ok(json_success_response(&results.collect()))
}

async fn read_import_batch(
    state: &ApiState,
    request: Request,
) -> Result<(TenantId, Vec<Series>, Reservation), ApiError> {
    let (parts, body) = request.into_parts();
    let tenant = resolve_request_tenant(&parts, state)?;
    let limits = state.settings.write_limits;
    let extra_labels = ExtraLabels::of_request(&parts)?;
    let mut memory = state.reserve_write_memory(&tenant);
    let compressed = read_write_request(body, &state.settings, &mut memory).await?;

    let decode = move || {
        let body = snappy::decompress_snappy_block(&compressed, limits.max_bytes);
        body.and_then(|body| import::decode_import_request(&body, &limits))
            .map_err(|error| ApiError::from_decode_error(&error))
    };
    let mut series = state
        .write_permits
        .decode_on_blocking_thread(decode)
        .await?;
    memory.grow(extra_labels.added_bytes(series.len()))?;
    for (name, value) in &extra_labels.0 {
        for labels in series.iter_mut().map(|it| &mut it.data.labels) {
            *labels = labels.with_label(name, value);
        }
    }
    memory.grow(
        series
            .iter()
            .map(|imported| import::estimate_memory_bytes(&imported.data) as u64)
            .sum(),
    )?;
    Ok((tenant, series, memory))
}

/// Calls `visit` for each of `series` that has stored samples, with the stored samples up to
/// `extra_ms` after the end of its time range.
async fn visit_stored_samples_of_imported_series<T: Send + 'static>(
    state: &ApiState,
    tenant: &TenantId,
    series: Vec<Series>,
    extra_ms: i64,
    visit: fn(&mut Series, &SeriesData) -> T,
) -> Result<(Vec<Series>, Vec<Option<T>>), ApiError> {
    let results: Vec<Option<T>> = series.iter().map(|_| None).collect();
    let after = series.iter().map(|imported| imported.range.after).min();
    let Some((after, until)) = after.zip(series.iter().map(|imported| imported.range.until).max())
    else {
        return Ok((series, results));
    };

    let range = TimeRange {
        after,
        until: until.saturating_add(extra_ms),
    };
    let selections = vec![RawSelection {
        matchers: build_matchers_covering_series(&series)?,
        range,
    }];
    let mut positions: HashMap<Labels, Vec<usize>> = HashMap::new();
    for (index, imported) in series.iter().enumerate() {
        positions
            .entry(imported.data.labels.clone())
            .or_default()
            .push(index);
    }

    let on_series =
        move |(series, results): &mut (Vec<Series>, Vec<Option<T>>), _, stored: &SeriesData| {
            for index in positions.get(&stored.labels).into_iter().flatten() {
                results[*index] = Some(visit(&mut series[*index], stored));
            }
            Ok(0)
        };
    let options = Options {
        is_internal: true,
        ..Options::for_tenant(tenant.clone())
    };
    Ok(state
        .local_frontend
        .select_raw_samples("import", selections, &options, (series, results), on_series)
        .await?)
}

/// Returns matchers that select all of `series` and few others, using the labels that they all
/// have. One selector per series would cost a request to every shard.
fn build_matchers_covering_series(series: &[Series]) -> Result<Vec<Matcher>, ApiError> {
    let names = series
        .first()
        .into_iter()
        .flat_map(|first| &first.data.labels)
        .map(|(name, _)| name);
    // Skip `__region__`, which is reserved in reads and rejected in writes.
    let common = names
        .filter(|name| *name != "__region__")
        .filter_map(|name| {
            let values: Option<BTreeSet<&str>> = series
                .iter()
                .map(|imported| imported.data.labels.get(name))
                .collect();
            Some((name, values?))
        });
    let matcher = |(name, values): (&str, BTreeSet<&str>)| match values.first() {
        Some(only) if values.len() == 1 => Ok(Matcher::equal(name, *only)),
        _ => Matcher::new(name, MatchOp::Regex, build_regex_matching_values(&values)),
    };
    common
        .map(matcher)
        .collect::<Result<_, _>>()
        .map_err(|error| ApiError::bad_data(error.to_string()))
}

/// Returns a regular expression that matches exactly `values`.
fn build_regex_matching_values(values: &BTreeSet<&str>) -> String {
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

/// Splits the time range of `series` into consecutive ranges of about [`SLICE_SAMPLES`] samples.
/// Storage keeps the samples of a target in rows, so a write should have all of a target's series
/// for a short time, not a few of them for a long time.
fn split_import_into_time_ranges(series: &[Series]) -> Vec<TimeRange> {
    let first = series
        .iter()
        .filter_map(|imported| imported.data.timestamps.first())
        .min();
    let Some((first, last)) = first.zip(
        series
            .iter()
            .filter_map(|imported| imported.data.timestamps.last())
            .max(),
    ) else {
        return Vec::new();
    };
    let count = series
        .iter()
        .map(|imported| imported.data.timestamps.len())
        .sum::<usize>()
        .div_ceil(SLICE_SAMPLES) as i128;
    // `first - 1` cannot underflow, because decoding the request has checked that every timestamp
    // is greater than the exclusive start of its series' time range.
    let after = i128::from(*first) - 1;
    let length = i128::from(*last) - i128::from(*first) + 1;
    let bound = |slice: i128| (after + length * slice / count) as i64;
    (0..count)
        .map(|slice| TimeRange {
            after: bound(slice),
            until: bound(slice + 1),
        })
        .collect()
}

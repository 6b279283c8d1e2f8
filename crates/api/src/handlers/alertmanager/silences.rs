//! Lists, creates, updates and expires silences.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use alert::{Alerting, Schedule, Silence, SilenceState};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::text::truncate_for_message;
use model::{MatchOp, Matcher};
use query::LocalRegion;
use serde::de::MapAccess;

use super::go_json::{Fields, Object, read_json_string_map, skip_unknown_json_field};
use super::{
    RequestRejection, format_date_time, parse_bool_param_defaulting_to_true, parse_json_body,
    parse_matchers_param, parse_posted_time, push_json_string_field, push_json_string_map,
    read_json_body, require_alertmanager_for_request, tenant_alertmanager_if_enabled,
};
use crate::encode::{push_json_array, push_json_string};
use crate::handlers::region_matchers::is_region_matcher;
use crate::http::body::json_response;
use crate::http::offload::run_on_query_thread;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

fn push_silence_json(out: &mut String, silence: &Silence, now: i64) {
    out.push_str(r#"{"id":"#);
    push_json_string(out, &silence.id);
    out.push_str(r#","status":{"state":"#);
    push_json_string(out, silence.state_at(now).as_str());
    out.push('}');
    push_json_string_field(out, "updatedAt", &format_date_time(silence.updated_at));

    out.push_str(r#","annotations":"#);
    push_json_string_map(out, &silence.annotations);
    push_json_string_field(out, "comment", &silence.comment);
    push_json_string_field(out, "createdBy", &silence.created_by);
    push_json_string_field(out, "endsAt", &format_date_time(silence.ends_at));

    out.push_str(r#","matchers":"#);
    push_json_array(out, &silence.matchers, |out, matcher| {
        let is_equal = matches!(matcher.match_op(), MatchOp::Equal | MatchOp::Regex);
        let is_regex = matches!(matcher.match_op(), MatchOp::Regex | MatchOp::NotRegex);
        out.push_str(&format!(r#"{{"isEqual":{is_equal},"isRegex":{is_regex}"#));
        push_json_string_field(out, "name", matcher.name());
        push_json_string_field(out, "value", matcher.value());
        out.push('}');
    });

    push_json_string_field(out, "startsAt", &format_date_time(silence.starts_at));
    if let Some(schedule) = &silence.schedule {
        out.push_str(r#","timeIntervals":"#);
        out.push_str(schedule.as_json());
    }
    out.push('}');
}

pub(crate) fn silence_to_json(silence: &Silence) -> String {
    let mut text = String::new();
    push_silence_json(&mut text, silence, 0);
    text
}

/// Returns the sort key of a silence: active ones by end time, then pending ones by start time,
/// then expired ones, latest first.
fn silence_sort_key(silence: &Silence, now: i64) -> (u8, i64, Reverse<i64>) {
    match silence.state_at(now) {
        SilenceState::Active => (0, silence.ends_at, Reverse(0)),
        SilenceState::Pending => (1, silence.starts_at, Reverse(0)),
        SilenceState::Expired => (2, 0, Reverse(silence.ends_at)),
    }
}

pub(crate) async fn list_silences(
    State(state): SharedState,
    params: Params,
) -> Result<Response, RequestRejection> {
    let filter = parse_matchers_param(&params, "filter").map_err(RequestRejection::bad_request)?;
    let states = [
        (
            SilenceState::Active,
            parse_bool_param_defaulting_to_true(&params, "active"),
        ),
        (
            SilenceState::Pending,
            parse_bool_param_defaulting_to_true(&params, "pending"),
        ),
        (
            SilenceState::Expired,
            parse_bool_param_defaulting_to_true(&params, "expired"),
        ),
    ];
    let now = state.clock.now_ms();
    let Some(alerting) = tenant_alertmanager_if_enabled(&state, &params) else {
        return Ok(json_response("[]".into()));
    };
    let mut silences = alerting.list_silences().await;

    let text = run_on_query_thread(move || {
        silences.retain(|silence| {
            // A filter selects silences that contain an identical matcher; it is not evaluated
            // against labels.
            states.contains(&(silence.state_at(now), true))
                && silence.is_within_retention(now)
                && filter
                    .iter()
                    .all(|wanted| silence.matchers.contains(wanted))
        });
        silences.sort_by_key(|silence| silence_sort_key(silence, now));
        let mut out = String::new();
        push_json_array(&mut out, &silences, |out, silence| {
            push_silence_json(out, silence, now)
        });
        out
    });
    Ok(json_response(text.await?))
}

/// Fails if the silence ID `id` is not a UUID.
pub(crate) fn validate_silence_id(id: &str) -> Result<(), RequestRejection> {
    let groups: Vec<usize> = id.split('-').map(str::len).collect();
    if groups == [8, 4, 4, 4, 12] && id.chars().all(|c| c == '-' || c.is_ascii_hexdigit()) {
        return Ok(());
    }
    let shown = truncate_for_message(id);
    Err(RequestRejection::Schema(
        601,
        format!("silenceID in path must be of type uuid: {shown:?}"),
    ))
}

pub(crate) async fn get_silence(
    State(state): SharedState,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, RequestRejection> {
    validate_silence_id(&id)?;
    let Some(alerting) = tenant_alertmanager_if_enabled(&state, &params) else {
        return Ok(StatusCode::NOT_FOUND.into_response());
    };
    Ok(match alerting.get_silence(&id).await {
        Some(silence) => {
            let mut out = String::new();
            push_silence_json(&mut out, &silence, state.clock.now_ms());
            json_response(out)
        }
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

pub(crate) async fn expire_silence(
    State(state): SharedState,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, RequestRejection> {
    validate_silence_id(&id)?;
    let found = match tenant_alertmanager_if_enabled(&state, &params) {
        Some(alerting) => alerting.expire_silence(&id).await?,
        None => false,
    };
    Ok(if found {
        StatusCode::OK
    } else {
        StatusCode::NOT_FOUND
    }
    .into_response())
}

#[derive(Default)]
struct PostedSilence {
    id: Option<String>,
    matchers: Option<Vec<Object<PostedMatcher>>>,
    starts_at: Option<String>,
    ends_at: Option<String>,
    created_by: Option<String>,
    comment: Option<String>,
    annotations: Option<BTreeMap<String, String>>,
    /// An Isobar extension: the time intervals in which the silence mutes, in the syntax of
    /// alertmanager.yml.
    time_intervals: Option<serde_json::Value>,
}

#[derive(Default)]
struct PostedMatcher {
    name: Option<String>,
    value: Option<String>,
    is_regex: Option<bool>,
    is_equal: Option<bool>,
}

impl Fields for PostedSilence {
    fn read_json_field<'de, A: MapAccess<'de>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> Result<(), A::Error> {
        match name {
            "id" => self.id = map.next_value()?,
            "matchers" => self.matchers = map.next_value()?,
            "startsat" => self.starts_at = map.next_value()?,
            "endsat" => self.ends_at = map.next_value()?,
            "createdby" => self.created_by = map.next_value()?,
            "comment" => self.comment = map.next_value()?,
            "annotations" => read_json_string_map(&mut self.annotations, map)?,
            "timeintervals" => self.time_intervals = map.next_value()?,
            _ => skip_unknown_json_field(map)?,
        }
        Ok(())
    }
}

impl Fields for PostedMatcher {
    fn read_json_field<'de, A: MapAccess<'de>>(
        &mut self,
        name: &str,
        map: &mut A,
    ) -> Result<(), A::Error> {
        match name {
            "name" => self.name = map.next_value()?,
            "value" => self.value = map.next_value()?,
            "isregex" => self.is_regex = map.next_value()?,
            "isequal" => self.is_equal = map.next_value()?,
            _ => skip_unknown_json_field(map)?,
        }
        Ok(())
    }
}

impl PostedMatcher {
    fn into_matcher(self, index: usize) -> Result<Matcher, RequestRejection> {
        let missing =
            |field: &str| RequestRejection::missing_field(&format!("matchers.{index}.{field}"));
        let is_regex = self.is_regex.ok_or_else(|| missing("isRegex"))?;
        let name = self.name.ok_or_else(|| missing("name"))?;
        let value = self.value.ok_or_else(|| missing("value"))?;

        let op = match (self.is_equal.unwrap_or(true), is_regex) {
            (true, false) => MatchOp::Equal,
            (false, false) => MatchOp::NotEqual,
            (true, true) => MatchOp::Regex,
            (false, true) => MatchOp::NotRegex,
        };
        Matcher::new(name, op, value.as_str()).map_err(|error| {
            let shown = truncate_for_message(&value);
            RequestRejection::bad_request(format!(
                "invalid silence: invalid label matcher {index} in set 0: invalid regular expression {shown:?}: {error}"
            ))
        })
    }
}

pub(crate) fn decode_silence(body: &[u8]) -> Result<Silence, RequestRejection> {
    let Object::<PostedSilence>(posted) = parse_json_body(body, "silence")?;
    let comment = posted
        .comment
        .ok_or_else(|| RequestRejection::missing_field("comment"))?;
    let created_by = posted
        .created_by
        .ok_or_else(|| RequestRejection::missing_field("createdBy"))?;
    let ends_at = posted
        .ends_at
        .ok_or_else(|| RequestRejection::missing_field("endsAt"))?;
    let posted_matchers = posted
        .matchers
        .ok_or_else(|| RequestRejection::missing_field("matchers"))?;
    if posted_matchers.is_empty() {
        return Err(RequestRejection::Schema(
            612,
            "matchers in body should have at least 1 items".into(),
        ));
    }
    let starts_at = posted
        .starts_at
        .ok_or_else(|| RequestRejection::missing_field("startsAt"))?;

    let matchers: Result<Vec<Matcher>, RequestRejection> = posted_matchers
        .into_iter()
        .enumerate()
        .map(|(index, Object(posted))| posted.into_matcher(index))
        .collect();
    Ok(Silence {
        id: posted.id.unwrap_or_default(),
        matchers: matchers?,
        starts_at: parse_posted_time(Some(&starts_at), "silence")?,
        ends_at: parse_posted_time(Some(&ends_at), "silence")?,
        updated_at: 0,
        tenant: None,
        created_by,
        comment,
        annotations: posted.annotations.unwrap_or_default(),
        schedule: match posted.time_intervals {
            Some(intervals) => Some(Schedule::parse(&intervals.to_string()).map_err(|error| {
                RequestRejection::bad_request(format!("invalid silence: timeIntervals: {error}"))
            })?),
            None => None,
        },
    })
}

pub(crate) async fn read_and_validate_silence(
    state: &ApiState,
    request: Request,
) -> Result<Silence, RequestRejection> {
    let body = read_json_body(state, request).await?;
    decode_posted_silence(state, &body)
}

/// Decodes a silence that is about to be stored. Fails if it ends before it starts, or in the past.
pub(crate) fn decode_posted_silence(
    state: &ApiState,
    body: &[u8],
) -> Result<Silence, RequestRejection> {
    let silence = decode_silence(body)?;
    if silence.starts_at >= silence.ends_at {
        return Err(RequestRejection::bad_request(
            "Failed to create silence: start time must be before end time",
        ));
    }
    if silence.ends_at < state.clock.now_ms() {
        return Err(RequestRejection::bad_request(
            "Failed to create silence: end time can't be in the past",
        ));
    }
    Ok(silence)
}

/// Returns the ID for a new silence: the one that a multi-region frontend has chosen for all
/// regions, or a random one.
pub(crate) fn new_silence_id(params: &Params) -> Result<String, RequestRejection> {
    match params.get("new_id") {
        "" => Ok(alert::random_uuid().map_err(model::Failure::internal)?),
        id => validate_silence_id(id).map(|()| id.to_owned()),
    }
}

/// Creates a silence, or updates the one with the posted ID.
pub(crate) async fn post_silence(
    State(state): SharedState,
    request: Request,
) -> Result<Response, RequestRejection> {
    let (parts, body) = request.into_parts();
    let params = Params::from_url(&parts.uri)?;
    let alerting = require_alertmanager_for_request(&state, &parts)?;
    let id = new_silence_id(&params)?;
    let silence = read_and_validate_silence(&state, Request::from_parts(parts, body)).await?;
    store_posted_silence(&state, &alerting, &params, silence, id).await
}

/// Stores a posted silence, under `id` if it is a new one, and responds with its ID.
pub(crate) async fn store_posted_silence(
    state: &ApiState,
    alerting: &Alerting,
    params: &Params,
    mut silence: Silence,
    id: String,
) -> Result<Response, RequestRejection> {
    // Only a multi-region frontend passes `new_id`, and only such a frontend may set the regions to
    // which a silence applies.
    if params.get("new_id").is_empty() {
        silence.remove_scope_annotations();
        let region_matcher = silence
            .matchers
            .iter()
            .find(|matcher| is_region_matcher(matcher));
        if let Some(matcher) = region_matcher.filter(|_| !state.federation.regions().is_empty()) {
            return Err(RequestRejection::bad_request(format!(
                "alerts have no label {}: create the silence on a frontend or with all_regions=true, or match source_region",
                matcher.name()
            )));
        }
        if let LocalRegion::Named(region) = state.federation.local_region()
            && !state.federation.regions().is_empty()
        {
            silence.scope_to_local_region(&region);
        }
    }

    let id = alerting
        .set_silence_with_id(silence, id)
        .await
        .map_err(|failure| match failure.message.as_str() {
            "silence not found" => {
                RequestRejection::Message(StatusCode::NOT_FOUND, failure.message)
            }
            _ => failure.into(),
        })?;
    let mut out = String::from(r#"{"silenceID":"#);
    push_json_string(&mut out, &id);
    out.push('}');
    Ok(json_response(out))
}

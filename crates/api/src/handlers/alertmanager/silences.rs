//! Lists, creates, updates and expires silences.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use alert::{Schedule, Silence, SilenceState};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use model::text::shortened;
use model::{MatchOp, Matcher};
use query::LocalRegion;
use serde::de::MapAccess;

use super::go_json::{Fields, Object, skip, strings};
use super::{
    RequestRejection, alerting, changed, is_on, json_bytes, matchers, moment, moment_of, parsed, push_field,
    push_map,
};
use crate::encode::{push_list, push_string};
use crate::handlers::region::alerting::is_region_matcher;
use crate::http::body::json_text;
use crate::http::offload::compute;
use crate::params::Params;
use crate::state::{ApiState, SharedState};

pub(crate) fn push_silence(out: &mut String, silence: &Silence, now: i64) {
    out.push_str(r#"{"id":"#);
    push_string(out, &silence.id);
    out.push_str(r#","status":{"state":"#);
    push_string(out, silence.state(now).as_str());
    out.push('}');
    push_field(out, "updatedAt", &moment(silence.updated_at));
    out.push_str(r#","annotations":"#);
    push_map(out, &silence.annotations);
    push_field(out, "comment", &silence.comment);
    push_field(out, "createdBy", &silence.created_by);
    push_field(out, "endsAt", &moment(silence.ends_at));
    out.push_str(r#","matchers":"#);
    push_list(out, &silence.matchers, |out, matcher| {
        let is_equal = matches!(matcher.op(), MatchOp::Equal | MatchOp::Regex);
        let is_regex = matches!(matcher.op(), MatchOp::Regex | MatchOp::NotRegex);
        out.push_str(&format!(r#"{{"isEqual":{is_equal},"isRegex":{is_regex}"#));
        push_field(out, "name", matcher.name());
        push_field(out, "value", matcher.value());
        out.push('}');
    });
    push_field(out, "startsAt", &moment(silence.starts_at));
    if let Some(schedule) = &silence.schedule {
        out.push_str(r#","timeIntervals":"#);
        out.push_str(schedule.json());
    }
    out.push('}');
}

/// Those that mute first, by their end; then those to come, by their beginning; then those that are over, latest first.
fn order(silence: &Silence, now: i64) -> (u8, i64, Reverse<i64>) {
    match silence.state(now) {
        SilenceState::Active => (0, silence.ends_at, Reverse(0)),
        SilenceState::Pending => (1, silence.starts_at, Reverse(0)),
        SilenceState::Expired => (2, 0, Reverse(silence.ends_at)),
    }
}

pub(crate) async fn list(State(state): SharedState, params: Params) -> Result<Response, RequestRejection> {
    let filter = matchers(&params, "filter").map_err(RequestRejection::bad)?;
    let states = [
        (SilenceState::Active, is_on(&params, "active")),
        (SilenceState::Pending, is_on(&params, "pending")),
        (SilenceState::Expired, is_on(&params, "expired")),
    ];
    let now = state.clock.now_ms();
    let Some(alerting) = alerting(&state, &params) else { return Ok(json_text("[]".into())) };
    let mut silences = alerting.silences().await;
    let text = compute(move || {
        silences.retain(|silence| {
            // A filter asks for the very matcher, not for what it matches.
            states.contains(&(silence.state(now), true))
                && silence.is_listed(now)
                && filter.iter().all(|wanted| silence.matchers.contains(wanted))
        });
        silences.sort_by_key(|silence| order(silence, now));
        let mut out = String::new();
        push_list(&mut out, &silences, |out, silence| push_silence(out, silence, now));
        out
    });
    Ok(json_text(text.await?))
}

/// Fails for what is no UUID.
pub(crate) fn checked(id: &str) -> Result<(), RequestRejection> {
    let groups: Vec<usize> = id.split('-').map(str::len).collect();
    if groups == [8, 4, 4, 4, 12] && id.chars().all(|c| c == '-' || c.is_ascii_hexdigit()) {
        return Ok(());
    }
    let shown = shortened(id);
    Err(RequestRejection::Schema(601, format!("silenceID in path must be of type uuid: {shown:?}")))
}

pub(crate) async fn show(
    State(state): SharedState,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, RequestRejection> {
    checked(&id)?;
    let Some(alerting) = alerting(&state, &params) else { return Ok(StatusCode::NOT_FOUND.into_response()) };
    Ok(match alerting.silence(&id).await {
        Some(silence) => {
            let mut out = String::new();
            push_silence(&mut out, &silence, state.clock.now_ms());
            json_text(out)
        }
        None => StatusCode::NOT_FOUND.into_response(),
    })
}

pub(crate) async fn expire(
    State(state): SharedState,
    Path(id): Path<String>,
    params: Params,
) -> Result<Response, RequestRejection> {
    checked(&id)?;
    let found = match alerting(&state, &params) {
        Some(alerting) => alerting.expire_silence(&id).await?,
        None => false,
    };
    Ok(if found { StatusCode::OK } else { StatusCode::NOT_FOUND }.into_response())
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
    /// Ours: the hours in which it mutes, in alertmanager.yml's words.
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
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        match name {
            "id" => self.id = map.next_value()?,
            "matchers" => self.matchers = map.next_value()?,
            "startsat" => self.starts_at = map.next_value()?,
            "endsat" => self.ends_at = map.next_value()?,
            "createdby" => self.created_by = map.next_value()?,
            "comment" => self.comment = map.next_value()?,
            "annotations" => strings(&mut self.annotations, map)?,
            "timeintervals" => self.time_intervals = map.next_value()?,
            _ => skip(map)?,
        }
        Ok(())
    }
}

impl Fields for PostedMatcher {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<(), A::Error> {
        match name {
            "name" => self.name = map.next_value()?,
            "value" => self.value = map.next_value()?,
            "isregex" => self.is_regex = map.next_value()?,
            "isequal" => self.is_equal = map.next_value()?,
            _ => skip(map)?,
        }
        Ok(())
    }
}

impl PostedMatcher {
    fn matcher(self, at: usize) -> Result<Matcher, RequestRejection> {
        let missing = |field: &str| RequestRejection::required(&format!("matchers.{at}.{field}"));
        let is_regex = self.is_regex.ok_or_else(|| missing("isRegex"))?;
        let (name, value) =
            (self.name.ok_or_else(|| missing("name"))?, self.value.ok_or_else(|| missing("value"))?);
        let op = match (self.is_equal.unwrap_or(true), is_regex) {
            (true, false) => MatchOp::Equal,
            (false, false) => MatchOp::NotEqual,
            (true, true) => MatchOp::Regex,
            (false, true) => MatchOp::NotRegex,
        };
        Matcher::new(name, op, value.as_str()).map_err(|error| {
            let shown = shortened(&value);
            RequestRejection::bad(format!(
                "invalid silence: invalid label matcher {at} in set 0: invalid regular expression {shown:?}: {error}"
            ))
        })
    }
}

pub(crate) fn decode(body: &[u8]) -> Result<Silence, RequestRejection> {
    let Object::<PostedSilence>(posted) = parsed(body, "silence")?;
    let comment = posted.comment.ok_or_else(|| RequestRejection::required("comment"))?;
    let created_by = posted.created_by.ok_or_else(|| RequestRejection::required("createdBy"))?;
    let ends_at = posted.ends_at.ok_or_else(|| RequestRejection::required("endsAt"))?;
    let given = posted.matchers.ok_or_else(|| RequestRejection::required("matchers"))?;
    if given.is_empty() {
        return Err(RequestRejection::Schema(612, "matchers in body should have at least 1 items".into()));
    }
    let starts_at = posted.starts_at.ok_or_else(|| RequestRejection::required("startsAt"))?;
    let matchers: Result<Vec<Matcher>, RequestRejection> =
        given.into_iter().enumerate().map(|(at, Object(posted))| posted.matcher(at)).collect();
    Ok(Silence {
        id: posted.id.unwrap_or_default(),
        matchers: matchers?,
        starts_at: moment_of(Some(&starts_at), "silence")?,
        ends_at: moment_of(Some(&ends_at), "silence")?,
        updated_at: 0,
        tenant: None,
        created_by,
        comment,
        annotations: posted.annotations.unwrap_or_default(),
        schedule: match posted.time_intervals {
            Some(intervals) => Some(
                Schedule::parse(&intervals.to_string())
                    .map_err(|why| RequestRejection::bad(format!("invalid silence: timeIntervals: {why}")))?,
            ),
            None => None,
        },
    })
}

pub(crate) async fn read(state: &ApiState, request: Request) -> Result<Silence, RequestRejection> {
    let silence = decode(&json_bytes(state, request).await?)?;
    if silence.starts_at >= silence.ends_at {
        return Err(RequestRejection::bad("Failed to create silence: start time must be before end time"));
    }
    if silence.ends_at < state.clock.now_ms() {
        return Err(RequestRejection::bad("Failed to create silence: end time can't be in the past"));
    }
    Ok(silence)
}

/// The ID for a new silence: the one that a frontend has chosen for all regions, or a random one.
pub(crate) fn new_id(params: &Params) -> Result<String, RequestRejection> {
    match params.get("new_id") {
        "" => Ok(alert::fresh_id().map_err(model::Failure::internal)?),
        id => checked(id).map(|()| id.to_owned()),
    }
}

/// Makes a silence, or changes the one whose id it has.
pub(crate) async fn set(State(state): SharedState, request: Request) -> Result<Response, RequestRejection> {
    let (parts, body) = request.into_parts();
    let params = Params::of_url(&parts.uri)?;
    let (alerting, id) = (changed(&state, &parts)?, new_id(&params)?);
    let mut silence = read(&state, Request::from_parts(parts, body)).await?;
    // Only a frontend chooses the ID, and the scope with it.
    if params.get("new_id").is_empty() {
        silence.clear_scope();
        let on_region = silence.matchers.iter().find(|matcher| is_region_matcher(matcher));
        if let Some(matcher) = on_region.filter(|_| !state.federation.regions().is_empty()) {
            return Err(RequestRejection::bad(format!(
                "alerts have no label {}: create the silence on a frontend or with all_regions=true, or match source_region",
                matcher.name()
            )));
        }
        if let LocalRegion::Named(region) = state.federation.local_region()
            && !state.federation.regions().is_empty()
        {
            silence.spare_other_regions(&region);
        }
    }

    let id =
        alerting.set_silence_as(silence, id).await.map_err(|failure| match failure.message.as_str() {
            "silence not found" => RequestRejection::Said(StatusCode::NOT_FOUND, failure.message),
            _ => failure.into(),
        })?;
    let mut out = String::from(r#"{"silenceID":"#);
    push_string(&mut out, &id);
    out.push('}');
    Ok(json_text(out))
}

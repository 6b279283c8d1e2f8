//! Alertmanager's API v2: alerts, their groups, silences, receivers. Requests from amtool, Grafana's
//! Alertmanager data source, Prometheus and vmalert work unchanged, with upstream's error messages.

pub(crate) mod conventions;
pub(crate) mod forward;
pub(crate) mod forwarded;
pub(crate) mod go_json;
pub(crate) mod post_alerts;
pub(crate) mod routes;
pub(crate) mod silences;
pub(crate) mod tenant_config;

use std::collections::BTreeMap;

use alert::{AlertStatus, Alerting, GroupStatus, matches_value};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get};
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use model::regex::Regex;
use model::text::shortened;
use model::{Code, Failure, Labels, Matcher, time};
use serde::de::DeserializeOwned;

use self::forward::at_holder;
use crate::encode::{push_labels, push_list, push_pairs, push_string, push_strings};
use crate::endpoints::{GET, Parameter, READ, ResponseMedia, RouteTable, in_path, optional};
use crate::error::ApiError;
use crate::http::access::AccessScope;
use crate::http::body::{json_text, read_limited};
use crate::http::offload::compute;
use crate::params::{Params, alerting_tenant};
use crate::state::{ApiState, SharedState};

const FILTER: &[Parameter] = &[
    optional("filter", "a=b"),
    optional("all_regions", "true"),
    optional("receiver", "team"),
    optional("receiver_matchers", "owner=x"),
    optional("active", "true"),
    optional("silenced", "true"),
    optional("inhibited", "true"),
];
const GROUPS: &[Parameter] = &[
    optional("filter", "a=b"),
    optional("all_regions", "true"),
    optional("receiver", "team"),
    optional("receiver_matchers", "owner=x"),
    optional("active", "true"),
    optional("silenced", "true"),
    optional("inhibited", "true"),
    optional("muted", "true"),
];
const RECEIVERS: &[Parameter] = &[optional("receiver_matchers", "owner=x")];
const SILENCES: &[Parameter] = &[
    optional("filter", "a=b"),
    optional("all_regions", "true"),
    optional("active", "true"),
    optional("pending", "true"),
    optional("expired", "true"),
];
const ID: &[Parameter] = &[in_path("id", "00000000-0000-4000-8000-000000000000")];

const READS: MethodFilter = MethodFilter::GET.or(MethodFilter::POST);

/// Adds the paths of the API, and the same below `/alertmanager`, where Mimir's clients look for them.
pub(crate) fn paths(table: RouteTable) -> RouteTable {
    ["", "/alertmanager"].into_iter().fold(table, |table, prefix| {
        let path = |path: &str| format!("{prefix}/api/v2/{path}");
        table
            .about(AccessScope::Changes)
            .add(
                &path("status"),
                GET,
                &[],
                ResponseMedia::Json,
                "The active Alertmanager configuration",
                get(status),
            )
            .add(&path("receivers"), GET, RECEIVERS, ResponseMedia::Json, "Receivers", get(receivers))
            .add(
                &path("silences"),
                READ,
                SILENCES,
                ResponseMedia::Json,
                "Silences; POST creates or updates one",
                at_holder(READS, get(silences::list).post(silences::set)),
            )
            .add_with(
                404,
                &path("silence/{id}"),
                &["GET", "DELETE"],
                ID,
                ResponseMedia::Json,
                "A silence; DELETE expires it. An unknown ID is not found",
                at_holder(
                    MethodFilter::GET.or(MethodFilter::DELETE),
                    get(silences::show).delete(silences::expire),
                ),
            )
            .add(
                &path("alerts/groups"),
                GET,
                GROUPS,
                ResponseMedia::Json,
                "Alerts by group and receiver",
                at_holder(MethodFilter::GET, get(groups)),
            )
            .about(AccessScope::Stores)
            .add(
                &path("alerts"),
                READ,
                FILTER,
                ResponseMedia::Json,
                "Firing alerts; POST accepts alerts, including those of Prometheus",
                at_holder(READS, get(alerts).post(post_alerts::take)),
            )
    })
}

/// Go's zero time in ms: what its programs send for "none".
const ZERO_TIME: i64 = -62_135_596_800_000;

/// What is wrong with a request.
#[derive(Debug)]
pub(crate) enum RequestRejection {
    /// With the whole interface's words: limits, tenants.
    Api(ApiError),
    /// Status and a text, which is a JSON string.
    Said(StatusCode, String),
    /// What the schema says; a code from 600 on answers 422.
    Schema(u16, String),
}

impl RequestRejection {
    pub(crate) fn bad(message: impl Into<String>) -> Self {
        Self::Said(StatusCode::BAD_REQUEST, message.into())
    }

    fn required(field: &str) -> Self {
        Self::Schema(602, format!("{field} in body is required"))
    }
}

impl From<ApiError> for RequestRejection {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<Failure> for RequestRejection {
    fn from(failure: Failure) -> Self {
        match failure.code {
            Code::Invalid => Self::bad(failure.message),
            _ => Self::Api(failure.into()),
        }
    }
}

impl IntoResponse for RequestRejection {
    fn into_response(self) -> Response {
        let mut out = String::new();
        let status = match self {
            Self::Api(error) => return error.into_response(),
            Self::Said(status, text) => {
                push_string(&mut out, &text);
                status
            }
            Self::Schema(code, text) => {
                out = format!(r#"{{"code":{code},"message":"#);
                push_string(&mut out, &text);
                out.push('}');
                StatusCode::from_u16(code)
                    .ok()
                    .filter(|_| code < 600)
                    .unwrap_or(StatusCode::UNPROCESSABLE_ENTITY)
            }
        };
        let json = HeaderValue::from_static("application/json");
        (status, [(header::CONTENT_TYPE, json)], out).into_response()
    }
}

/// The alerting as a request sees it; `None` in a process without any.
pub(super) fn alerting(state: &ApiState, params: &Params) -> Option<Alerting> {
    Some(state.rules.as_ref()?.alerting.of_tenant(params.alerting_tenant.clone()))
}

/// As [`alerting`], for requests that would change something.
pub(super) fn changed(
    state: &ApiState,
    request: &http::request::Parts,
) -> Result<Alerting, RequestRejection> {
    let tenant = alerting_tenant(request, state)?;
    Ok(state
        .rules
        .as_ref()
        .ok_or_else(|| ApiError::not_implemented("alerting on this node"))?
        .alerting
        .of_tenant(tenant))
}

/// A switch that is on unless it says otherwise; any other word means off.
pub(crate) fn is_on(params: &Params, name: &str) -> bool {
    let text = params.get(name).to_lowercase();
    let on = ["", "true", "1", "yes", "ok", "y", "on", "selected", "checked", "t", "enabled"];
    on.contains(&text.as_str())
}

/// The matchers of a parameter that may be repeated.
fn matchers(params: &Params, name: &str) -> Result<Vec<Matcher>, String> {
    params.all(name).map(alert::parse_matcher).collect()
}

/// Whether all match. A missing label counts as empty.
fn match_all<'l>(matchers: &[Matcher], label: impl Fn(&str) -> Option<&'l str>) -> bool {
    matchers.iter().all(|matcher| matches_value(matcher, label(matcher.name()).unwrap_or_default()))
}

/// The labels of each receiver.
type Receivers = BTreeMap<String, BTreeMap<String, String>>;

/// Which alerts are asked for.
struct Wanted {
    active: bool,
    silenced: bool,
    inhibited: bool,
    filter: Vec<Matcher>,
    receiver: Option<Regex>,
    receiver_labels: Vec<Matcher>,
}

impl Wanted {
    fn read(params: &Params) -> Result<Self, RequestRejection> {
        let receiver = match params.get("receiver") {
            "" => None,
            text => Some(Regex::anchored(text).map_err(|error| {
                RequestRejection::bad(format!("failed to parse receiver param: {error}"))
            })?),
        };
        let wrong = |why| RequestRejection::bad(format!("failed to parse receiver_matchers param: {why}"));
        Ok(Self {
            active: is_on(params, "active"),
            silenced: is_on(params, "silenced"),
            inhibited: is_on(params, "inhibited"),
            filter: matchers(params, "filter").map_err(RequestRejection::bad)?,
            receiver,
            receiver_labels: matchers(params, "receiver_matchers").map_err(wrong)?,
        })
    }

    /// Whether one of the receivers `names` has a requested name, and one has the requested labels.
    fn has_receiver(&self, names: &[impl AsRef<str>], receivers: &Receivers) -> bool {
        let mut names = names.iter().map(AsRef::as_ref);
        let has_labels = |name: &str| {
            match_all(&self.receiver_labels, |label| receivers.get(name)?.get(label).map(String::as_str))
        };
        self.receiver.as_ref().is_none_or(|regex| names.clone().any(|name| regex.is_match(name)))
            && (self.receiver_labels.is_empty() || names.any(has_labels))
    }

    fn takes(&self, found: &AlertStatus) -> bool {
        let (silenced, inhibited) =
            (!found.suppressed.silenced_by.is_empty(), !found.suppressed.inhibited_by.is_empty());
        (self.active || silenced || inhibited)
            && (self.silenced || !silenced)
            && (self.inhibited || !inhibited)
    }

    fn matches(&self, labels: &Labels) -> bool {
        match_all(&self.filter, |name| labels.get(name))
    }
}

/// Appends an object that, unlike a label set, keeps its empty values.
fn push_map(out: &mut String, map: &BTreeMap<String, String>) {
    push_pairs(out, map.iter().map(|(name, value)| (name.as_str(), value.as_str())));
}

fn push_name(out: &mut String, name: &str) {
    out.push_str(r#"{"name":"#);
    push_string(out, name);
    out.push('}');
}

fn push_field(out: &mut String, name: &str, value: &str) {
    out.push(',');
    push_string(out, name);
    out.push(':');
    push_string(out, value);
}

/// A time with three digits of the second, as upstream's models have it.
pub(crate) fn moment(ms: i64) -> String {
    let text = time::format_rfc3339(ms - ms.rem_euclid(1000));
    format!("{}.{:03}Z", text.trim_end_matches('Z'), ms.rem_euclid(1000))
}

fn push_alert(out: &mut String, found: &AlertStatus, muted_by: &[String]) {
    let AlertStatus { alert, suppressed, receivers } = found;
    out.push_str(r#"{"annotations":"#);
    push_labels(out, &alert.annotations);
    push_field(out, "endsAt", &moment(alert.ends_at));
    push_field(out, "fingerprint", &format!("{:016x}", alert.fingerprint()));
    out.push_str(r#","receivers":"#);
    push_list(out, receivers, |out, name| push_name(out, name));
    push_field(out, "startsAt", &moment(alert.starts_at));
    out.push_str(r#","status":{"inhibitedBy":"#);
    push_strings(out, suppressed.inhibited_by.iter().map(|by| format!("{by:016x}")));
    out.push_str(r#","mutedBy":"#);
    push_strings(out, muted_by);
    out.push_str(r#","silencedBy":"#);
    push_strings(out, &suppressed.silenced_by);
    let is_active =
        suppressed.silenced_by.is_empty() && suppressed.inhibited_by.is_empty() && muted_by.is_empty();
    push_field(out, "state", if is_active { "active" } else { "suppressed" });
    out.push('}');
    push_field(out, "updatedAt", &moment(alert.updated_at));
    if !alert.generator_url.is_empty() {
        push_field(out, "generatorURL", &alert.generator_url);
    }
    out.push_str(r#","labels":"#);
    push_labels(out, &alert.labels);
    out.push('}');
}

pub(crate) async fn alerts(State(state): SharedState, params: Params) -> Result<Response, RequestRejection> {
    let wanted = Wanted::read(&params)?;
    let Some(alerting) = alerting(&state, &params) else { return Ok(json_text("[]".into())) };
    let snapshot = alerting.snapshot().await;
    let text = compute(move || {
        let receivers = Receivers::from_iter(alerting.receivers());
        let mut found = snapshot.alerts(|labels| wanted.matches(labels));
        found.retain(|found| wanted.takes(found) && wanted.has_receiver(&found.receivers, &receivers));
        let mut out = String::new();
        push_list(&mut out, &found, |out, found| push_alert(out, found, &[]));
        out
    });
    Ok(json_text(text.await?))
}

fn push_group(out: &mut String, group: &GroupStatus) {
    out.push_str(r#"{"alerts":"#);
    push_list(out, &group.alerts, |out, found| push_alert(out, found, &group.muted_by));
    out.push_str(r#","labels":"#);
    push_labels(out, &group.labels);
    out.push_str(r#","receiver":"#);
    push_name(out, &group.receiver);
    out.push_str(r#","routeLabels":"#);
    push_map(out, &group.route_labels);
    out.push('}');
}

pub(crate) async fn groups(State(state): SharedState, params: Params) -> Result<Response, RequestRejection> {
    let wanted = Wanted::read(&params)?;
    let muted = is_on(&params, "muted");
    let Some(alerting) = alerting(&state, &params) else { return Ok(json_text("[]".into())) };
    let snapshot = alerting.snapshot().await;
    let text = compute(move || {
        let receivers = Receivers::from_iter(alerting.receivers());
        let mut groups =
            snapshot.groups(|labels| wanted.matches(labels), |name| wanted.has_receiver(&[name], &receivers));
        groups.retain_mut(|group| {
            group.alerts.retain(|found| wanted.takes(found));
            !group.alerts.is_empty() && (muted || group.muted_by.is_empty())
        });
        let mut out = String::new();
        push_list(&mut out, &groups, push_group);
        out
    });
    Ok(json_text(text.await?))
}

pub(crate) async fn receivers(
    State(state): SharedState,
    params: Params,
) -> Result<Response, RequestRejection> {
    let wrong = |why| RequestRejection::bad(format!("failed to parse receiver_matchers param: {why}"));
    let wanted = matchers(&params, "receiver_matchers").map_err(wrong)?;
    let mut all = alerting(&state, &params).as_ref().map(Alerting::receivers).unwrap_or_default();
    all.retain(|(_, labels)| match_all(&wanted, |name| labels.get(name).map(String::as_str)));
    let mut out = String::new();
    push_list(&mut out, &all, |out, (name, labels)| {
        out.push_str(r#"{"labels":"#);
        push_map(out, labels);
        push_field(out, "name", name);
        out.push('}');
    });
    Ok(json_text(out))
}

/// Versions and the configuration, secrets masked.
pub(crate) async fn status(State(state): SharedState, params: Params) -> Response {
    let config = alerting(&state, &params).as_ref().map(Alerting::config_text).unwrap_or_default();
    let mut out = String::from(r#"{"cluster":{"status":"disabled","peers":[]},"config":{"original":"#);
    push_string(&mut out, &config);
    out.push('}');
    push_field(&mut out, "uptime", &moment((state.runtime)().start_ms));
    let build = &state.build;
    out.push_str(r#","versionInfo":{"version":"#);
    push_string(&mut out, &build.isobar_version);
    for (name, value) in [
        ("revision", &build.revision),
        ("branch", &build.branch),
        ("buildUser", &String::new()),
        ("buildDate", &build.build_date),
        ("goVersion", &build.compiler),
    ] {
        push_field(&mut out, name, value);
    }
    out.push_str("}}");
    json_text(out)
}

/// A body that is declared as JSON.
pub(super) async fn json_bytes(state: &ApiState, request: Request) -> Result<Bytes, RequestRejection> {
    let media =
        request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or("");
    let kind = media.split(';').next().unwrap_or("").trim();
    // Also keeps forms of foreign pages out, which can send no JSON.
    if !kind.is_empty() && !kind.eq_ignore_ascii_case("application/json") {
        let message = format!("unsupported media type {media:?}, only [application/json] are allowed");
        return Err(RequestRejection::Schema(415, message));
    }
    let settings = &state.settings;
    Ok(read_limited(request.into_body(), settings.max_write_bytes, settings.body_timeout).await?)
}

fn parsed<T: DeserializeOwned>(body: &[u8], what: &str) -> Result<T, RequestRejection> {
    if body.trim_ascii().is_empty() {
        return Err(RequestRejection::required(what));
    }
    let wrong =
        |why| RequestRejection::Schema(400, format!("parsing {what} body from \"\" failed, because {why}"));
    go_json::decode(body).map_err(wrong)
}

/// A posted time in ms. An absent or empty one and Go's zero time are 0.
fn moment_of(text: Option<&str>, what: &str) -> Result<i64, RequestRejection> {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return Ok(0) };
    let Some(ms) = alert::parse_date_time(text) else {
        let shown = shortened(text);
        let why = format!("parsing time {shown:?}: not in RFC 3339 format");
        return Err(RequestRejection::Schema(
            400,
            format!("parsing {what} body from \"\" failed, because {why}"),
        ));
    };
    Ok(if ms == ZERO_TIME { 0 } else { ms })
}

//! Parses request parameters, such as times, durations, limits and the tenant, with Prometheus's
//! formats and error messages (`web/api/v1/api.go`). `http::form` decodes the raw pairs.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest, Request};
use http::header;
use model::text::truncate_for_message;
use model::{Restriction, TenantId, TimeRange, number, time};
use query::Origin;

use crate::error::ApiError;
use crate::http::access::{Caller, NodeWide};
use crate::http::audit::AuditedParams;
use crate::http::body::read_body_limited;
use crate::http::form::{Form, decode_form, decode_multipart};
use crate::http::listen::ClientAddress;
use crate::recent_queries::Client;
use crate::restrictions::parse_restriction;
use crate::state::{ApiState, TenancyConflict};

/// The maximum number of `match[]` parameters in a request.
const MAX_SELECTORS: usize = 1_000;

/// Prometheus's minimum and maximum time as clients format them. They stand for an unbounded range.
const MIN_TIME_TEXT: &str = "-292273086-05-16T16:47:06Z";
const MAX_TIME_TEXT: &str = "292277025-08-18T07:12:54.999999999Z";

/// The parameters of a request: those of a form body first, then those of the query string.
#[derive(Clone, Debug, Default)]
pub(crate) struct Params {
    pairs: Vec<(String, String)>,
    /// The tenant of the request.
    tenant: Option<TenantId>,
    /// The tenant to whose alerts and silences the request is confined, or `None` if it may see
    /// those of all tenants. See [`alerting_tenant`].
    pub(crate) alerting_tenant: Option<TenantId>,
    /// The series of the tenant that the request may read.
    pub(crate) restriction: Restriction,
    /// The origin of the request, for the query log.
    pub(crate) origin: Option<Origin>,
    pub(crate) client: Client,
    /// The value of the request's [`START_TIMESTAMPS_HEADER`], if it has one.
    start_timestamps: Option<String>,
}

/// The header that overrides the feature `use-start-timestamps` for one query, as in Prometheus
/// since 3.16.
const START_TIMESTAMPS_HEADER: &str = "X-Prometheus-Use-Start-Timestamps";

impl Params {
    /// Parses only the query string, for endpoints whose body is not a form. The result has no
    /// tenant.
    pub(crate) fn from_url(url: &http::Uri) -> Result<Self, ApiError> {
        let mut params = Self::default();
        decode_form(url.query().unwrap_or("").as_bytes(), &mut params.pairs)?;
        Ok(params)
    }

    /// Returns the parameters with which this process calls one of its own handlers on behalf of
    /// `tenant`, or of the operator with `None`. Fails if a request for that tenant would be
    /// rejected because of a [`TenancyConflict`].
    pub(crate) fn for_in_process_handler_call(
        state: &ApiState,
        tenant: Option<&TenantId>,
        pairs: Vec<(String, String)>,
    ) -> Result<Self, ApiError> {
        if let Some(reason) = state.readiness.tenancy_conflict().rejection_reason(tenant) {
            return Err(tenancy_conflict_error(reason));
        }
        if !state.settings.tenancy_enabled {
            return Ok(Self {
                pairs,
                ..Self::default()
            });
        }

        let alerting_tenant = tenant.cloned();
        let tenant = tenant.unwrap_or(&state.settings.default_tenant).clone();
        Ok(Self {
            pairs,
            tenant: Some(tenant),
            alerting_tenant,
            ..Self::default()
        })
    }

    /// Returns a copy of the request parameters with one more.
    pub(crate) fn with_param(mut self, name: &str, value: &str) -> Self {
        self.pairs.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Returns a copy of the request parameters that has only those in `names`.
    pub(crate) fn with_only_params(&self, names: &[&str]) -> Self {
        Self {
            pairs: self
                .pairs
                .iter()
                .filter(|(name, _)| names.contains(&name.as_str()))
                .cloned()
                .collect(),
            ..self.clone()
        }
    }

    /// Returns the first value of the request parameter `name`, or the empty string if it is
    /// absent.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.pairs
            .iter()
            .find(|(n, _)| n == name)
            .map_or("", |(_, v)| v)
    }

    /// Returns all request parameters as name-value pairs, in their original order.
    pub(crate) fn name_value_pairs(&self) -> &[(String, String)] {
        &self.pairs
    }

    /// Returns all values of the request parameter `name`.
    pub(crate) fn get_all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs
            .iter()
            .filter(move |(n, _)| n == name)
            .map(|(_, v)| v.as_str())
    }

    /// Returns the tenant that the request names, or else the default tenant.
    pub(crate) fn tenant(&self) -> TenantId {
        self.tenant.clone().unwrap_or_else(TenantId::anonymous)
    }

    /// Returns the values of `match[]`. Fails if there are too many.
    pub(crate) fn match_param_values(&self) -> Result<Vec<&str>, ApiError> {
        let texts: Vec<&str> = self.get_all("match[]").collect();
        if texts.len() > MAX_SELECTORS {
            let count = texts.len();
            return Err(ApiError::bad_data(format!(
                "{count} match[] parameters, the limit is {MAX_SELECTORS}"
            )));
        }
        Ok(texts)
    }

    /// Parses a boolean parameter. Returns false if it is absent.
    pub(crate) fn parse_bool_flag(&self, name: &str) -> Result<bool, ApiError> {
        match self.get(name) {
            "" => Ok(false),
            text => parse_go_bool(text)
                .ok_or_else(|| ApiError::invalid_parameter(name, "must be true or false")),
        }
    }

    /// Parses a non-negative integer parameter. Returns 0, meaning no limit, if it is absent.
    pub(crate) fn parse_limit(&self, name: &str) -> Result<usize, ApiError> {
        let text = self.get(name);
        if text.is_empty() {
            return Ok(0);
        }
        let value = parse_int_like_go_atoi(text)
            .map_err(|error| ApiError::invalid_parameter(name, error))?;
        usize::try_from(value)
            .map_err(|_| ApiError::invalid_parameter(name, "limit must be non-negative"))
    }

    /// Parses an integer parameter. Returns −1 if it is absent.
    pub(crate) fn parse_signed_int(&self, name: &str) -> Result<i64, ApiError> {
        match self.get(name) {
            "" => Ok(-1),
            text => parse_int_like_go_atoi(text)
                .map_err(|_| ApiError::bad_data(format!("{name} must be a number"))),
        }
    }

    /// Parses a time parameter into ms. Returns `default` if it is absent.
    pub(crate) fn parse_time_or_default(&self, name: &str, default: i64) -> Result<i64, ApiError> {
        match self.get(name) {
            "" => Ok(default),
            text => parse_time(text).map_err(|error| {
                ApiError::invalid_parameter(
                    name,
                    format!("invalid time value for '{name}': {error}"),
                )
            }),
        }
    }

    /// Parses a required time parameter into ms.
    pub(crate) fn parse_required_time(&self, name: &str) -> Result<i64, ApiError> {
        parse_time(self.get(name)).map_err(|error| ApiError::invalid_parameter(name, error))
    }

    /// Parses `start` and `end` as an inclusive range. An absent bound is unlimited.
    pub(crate) fn parse_time_range(&self) -> Result<TimeRange, ApiError> {
        let start = self.parse_time_or_default("start", i64::MIN)?;
        let end = self.parse_time_or_default("end", i64::MAX)?;
        Ok(TimeRange::from_inclusive_bounds(start, end))
    }

    /// Parses an optional duration parameter into nanoseconds.
    pub(crate) fn parse_optional_duration_ns(&self, name: &str) -> Result<Option<i64>, String> {
        match self.get(name) {
            "" => Ok(None),
            text => parse_duration_ns(text).map(Some),
        }
    }

    /// Returns the request's override of the feature `use-start-timestamps`, if it has one.
    pub(crate) fn parse_start_timestamps_header(&self) -> Result<Option<bool>, ApiError> {
        match self.start_timestamps.as_deref().map(str::trim) {
            None | Some("") => Ok(None),
            Some(text) => parse_go_bool(text).map(Some).ok_or_else(|| {
                ApiError::bad_data(format!(
                    "invalid {START_TIMESTAMPS_HEADER}: not true or false"
                ))
            }),
        }
    }

    /// Parses the parameter `timeout`.
    pub(crate) fn parse_timeout(&self) -> Result<Option<Duration>, ApiError> {
        let ns = self
            .parse_optional_duration_ns("timeout")
            .map_err(|error| ApiError::invalid_parameter("timeout", error))?;
        Ok(ns.map(|ns| Duration::from_nanos(u64::try_from(ns).unwrap_or(0))))
    }
}

impl FromRequest<Arc<ApiState>> for Params {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &Arc<ApiState>) -> Result<Self, ApiError> {
        let ReadParams(params) = ReadParams::from_request(request, state).await?;
        reject_tenant_union(&params.tenant())?;
        Ok(params)
    }
}

/// The parameters of an endpoint that can read across tenants. Their tenant may be a union.
pub(crate) struct ReadParams(pub(crate) Params);

impl FromRequest<Arc<ApiState>> for ReadParams {
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &Arc<ApiState>) -> Result<Self, ApiError> {
        let (parts, body) = request.into_parts();
        let origin = Origin {
            client: parts
                .extensions
                .get::<ClientAddress>()
                .map_or(String::new(), |peer| peer.0.ip().to_string()),
            method: parts.method.to_string(),
            path: parts.uri.path().to_owned(),
            user: parts
                .extensions
                .get::<Caller>()
                .map_or(String::new(), |caller| caller.name.to_string()),
        };

        let tenant = Some(resolve_tenant_or_union(&parts, state)?);
        let start_timestamps = parts
            .headers
            .get(START_TIMESTAMPS_HEADER)
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        let alerting_tenant = tenant
            .clone()
            .filter(|_| !may_see_all_tenants(&parts, state));

        let mut params = Params {
            pairs: Vec::new(),
            tenant,
            alerting_tenant,
            restriction: Restriction::default(),
            client: Client::from_request(&parts, &origin.client),
            origin: Some(origin),
            start_timestamps,
        };

        let settings = &state.settings;
        let read_body =
            async || read_body_limited(body, settings.max_form_bytes, settings.body_timeout).await;
        let has_body = matches!(
            parts.method,
            http::Method::POST | http::Method::PUT | http::Method::PATCH
        );
        let content_type = parts
            .headers
            .get(header::CONTENT_TYPE)
            .and_then(|value| value.to_str().ok());
        let form = Form::from_content_type(content_type.filter(|_| has_body).unwrap_or(""))?;
        let url_query = parts.uri.query().unwrap_or("").as_bytes();

        let (mut of_url, mut of_body) = (Vec::new(), Vec::new());
        decode_form(url_query, &mut of_url)?;
        let is_body_first = matches!(form, Some(Form::UrlEncoded));
        match form {
            None => {}
            Some(Form::UrlEncoded) => decode_form(&read_body().await?, &mut of_body)?,
            Some(Form::Multipart(boundary)) => {
                decode_multipart(read_body().await?, boundary, &mut of_body).await?;
            }
        }
        params.restriction = parse_restriction(state, &parts, &params.tenant(), &of_body)?;
        // The order is that of Go, because the first of several values of a parameter wins.
        let (first, second) = match is_body_first {
            true => (of_body, of_url),
            false => (of_url, of_body),
        };
        params.pairs = first;
        params.pairs.extend(second);

        if let Some(audited) = parts.extensions.get::<AuditedParams>() {
            audited.record_params_for_audit_log(&params.pairs);
        }
        Ok(Self(params))
    }
}

/// The request headers that name a tenant: Mimir's and Thanos's.
pub(crate) const TENANT_HEADERS: [&str; 2] = ["x-scope-orgid", "thanos-tenant"];

/// Returns the tenant that a request's headers name, or the default tenant if they name none. With
/// tenancy off, it is always the anonymous tenant. An invalid name, two different names and a
/// tenant that the user may not use are rejected, because the tenant must never be guessed.
pub(crate) fn resolve_request_tenant(
    request: &http::request::Parts,
    state: &ApiState,
) -> Result<TenantId, ApiError> {
    let tenant = resolve_tenant_or_union(request, state)?;
    reject_tenant_union(&tenant)?;
    Ok(tenant)
}

fn reject_tenant_union(tenant: &TenantId) -> Result<(), ApiError> {
    if tenant.is_union() {
        return Err(ApiError::bad_data(
            "invalid X-Scope-OrgID: this endpoint takes one tenant; only queries and the lists of rules and alerts can read several",
        ));
    }
    Ok(())
}

/// Like [`resolve_request_tenant`], but also accepts a union such as `a|b` if the user may use each
/// of its tenants.
pub(crate) fn resolve_tenant_or_union(
    request: &http::request::Parts,
    state: &ApiState,
) -> Result<TenantId, ApiError> {
    let caller = request.extensions.get::<Caller>();
    reject_tenancy_conflict(request, caller, state)?;
    let default = &state.settings.default_tenant;
    if !state.settings.tenancy_enabled {
        let anonymous = TenantId::anonymous();
        return caller.map_or(Ok(anonymous.clone()), |caller| {
            caller.resolve_tenant(Some(anonymous.clone()), &anonymous)
        });
    }
    let named = tenant_from_headers(&request.headers)?;
    match caller {
        Some(caller) => caller.resolve_tenant(named, default),
        None => Ok(named.unwrap_or_else(|| default.clone())),
    }
}

/// Returns the tenant to whose alerts and silences a request is confined, or `None` for the
/// operator, who sees those of all tenants.
pub(crate) fn alerting_tenant(
    request: &http::request::Parts,
    state: &ApiState,
) -> Result<Option<TenantId>, ApiError> {
    Ok((!may_see_all_tenants(request, state)).then_some(resolve_request_tenant(request, state)?))
}

/// Like [`alerting_tenant`], but also accepts a union.
pub(crate) fn alerting_tenant_or_union(
    request: &http::request::Parts,
    state: &ApiState,
) -> Result<Option<TenantId>, ApiError> {
    let tenant = resolve_tenant_or_union(request, state)?;
    Ok((!may_see_all_tenants(request, state)).then_some(tenant))
}

/// Returns the tenants whose entries the caller may see. `None` means all entries, including those
/// of requests without a valid tenant.
pub(crate) fn visible_tenants(
    request: &http::request::Parts,
    state: &ApiState,
) -> Result<Option<Vec<TenantId>>, ApiError> {
    // `all_tenants` is ignored if the tenant header is set, so that a proxy that sets the header
    // controls which tenant its users see.
    let wants_all = Params::from_url(&request.uri)?.parse_bool_flag("all_tenants")?;
    if wants_all
        && state.settings.tenancy_enabled
        && tenant_from_headers(&request.headers)?.is_none()
    {
        let allowed = request
            .extensions
            .get::<Caller>()
            .and_then(|caller| caller.tenants.as_deref());
        return Ok(allowed.map(<[TenantId]>::to_vec));
    }
    let tenant = resolve_tenant_or_union(request, state)?;
    Ok(state
        .settings
        .tenancy_enabled
        .then(|| tenant.members().collect()))
}

/// Whether a request may see the alerts of all tenants: tenancy is off, or the request neither
/// names a tenant nor comes from a tenant-restricted user.
fn may_see_all_tenants(request: &http::request::Parts, state: &ApiState) -> bool {
    let is_restricted = request
        .extensions
        .get::<Caller>()
        .is_some_and(|caller| caller.tenants.is_some());
    // A multi-region frontend without tenancy also sends no tenant header, but its requests are for
    // the default tenant unless it sets `ALL_TENANTS`.
    let has = |name| request.headers.contains_key(name);
    let is_for_default = has(query::headers::FRONTEND) && !has(query::headers::ALL_TENANTS);
    !state.settings.tenancy_enabled || !is_restricted && !is_for_default && !names_tenant(request)
}

/// Whether a request has a tenant header.
pub(crate) fn names_tenant(request: &http::request::Parts) -> bool {
    (TENANT_HEADERS.iter()).any(|name| request.headers.contains_key(*name))
}

/// Fails with a retryable error if this node would attribute the request to a different tenant than
/// the rest of its cluster, since another node may serve the retry.
fn reject_tenancy_conflict(
    request: &http::request::Parts,
    caller: Option<&Caller>,
    state: &ApiState,
) -> Result<(), ApiError> {
    let conflict = state.readiness.tenancy_conflict();
    if **conflict == TenancyConflict::default() || request.extensions.get::<NodeWide>().is_some() {
        return Ok(());
    }

    let implied = match caller.and_then(|caller| caller.tenants.as_deref()) {
        Some([only]) => Some(only.clone()),
        _ => None,
    };
    let tenant = tenant_from_headers(&request.headers)?.or(implied);
    let Some(reason) = conflict.rejection_reason(tenant.as_ref()) else {
        return Ok(());
    };

    if let Some(caller) = caller {
        caller.access_log.log_rejected_request(
            &caller.name,
            &caller.client,
            &request.method,
            request.uri.path(),
            reason,
        );
    }
    Err(tenancy_conflict_error(reason))
}

fn tenancy_conflict_error(reason: &str) -> ApiError {
    ApiError::unavailable(reason.to_owned(), Duration::from_secs(1))
}

pub(crate) fn tenant_from_headers(headers: &http::HeaderMap) -> Result<Option<TenantId>, ApiError> {
    let mut named: Option<TenantId> = None;
    for header in TENANT_HEADERS {
        for value in headers.get_all(header) {
            let invalid = |error: &dyn std::fmt::Display| {
                let header = if header == "x-scope-orgid" {
                    "X-Scope-OrgID"
                } else {
                    "THANOS-TENANT"
                };
                ApiError::bad_data(format!("invalid {header}: {error}"))
            };
            let name = value
                .to_str()
                .map_err(|_| invalid(&"not printable ASCII"))?;
            let tenant = TenantId::parse_tenant_or_union(name).map_err(|error| invalid(&error))?;
            if named.as_ref().is_some_and(|previous| *previous != tenant) {
                return Err(invalid(&"the headers name several tenants"));
            }
            named = Some(tenant);
        }
    }
    Ok(named)
}

/// Parses an integer like Go's `strconv.Atoi`, with the same error messages.
fn parse_int_like_go_atoi(text: &str) -> Result<i64, String> {
    let shown = truncate_for_message(text);
    text.parse::<i64>().map_err(|error| {
        let reason = match error.kind() {
            std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => {
                "value out of range"
            }
            _ => "invalid syntax",
        };
        format!("strconv.Atoi: parsing {shown:?}: {reason}")
    })
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn parse_go_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a time, given as float seconds or in RFC 3339, into ms.
pub(crate) fn parse_time(text: &str) -> Result<i64, String> {
    let shown = truncate_for_message(text);
    let bad = || format!("cannot parse {shown:?} to a valid timestamp");
    if let Ok(seconds) = number::parse_float(text) {
        let ms = (seconds.trunc() * 1000.0) + (seconds.fract() * 1000.0).round();
        // Reject values outside the range of `i64`; Go cannot represent them as nanoseconds either.
        if ms.is_nan() || ms.abs() >= 9.2e18 {
            return Err(bad());
        }
        return Ok(ms as i64);
    }
    match text {
        MIN_TIME_TEXT => Ok(i64::MIN),
        MAX_TIME_TEXT => Ok(i64::MAX),
        _ => time::parse_rfc3339(text).ok_or_else(bad),
    }
}

/// Parses a duration, given as float seconds or like `1h30m`, into nanoseconds.
pub(crate) fn parse_duration_ns(text: &str) -> Result<i64, String> {
    let shown = truncate_for_message(text);
    if let Ok(seconds) = number::parse_float(text) {
        let ns = seconds * 1e9;
        if ns.is_nan() || ns.abs() >= 9.223_372_036_854_775e18 {
            return Err(format!(
                "cannot parse {shown:?} to a valid duration. It overflows int64"
            ));
        }
        return Ok(ns as i64);
    }
    let bad = || format!("cannot parse {shown:?} to a valid duration");
    let ms = time::parse_duration(text).map_err(|_| bad())?;
    ms.checked_mul(1_000_000).ok_or_else(bad)
}

/// Parses an `Accept`-like header into its values and their quality, best first. Values with `q=0`
/// are omitted.
pub(crate) fn parse_accept_header(
    headers: &http::HeaderMap,
    name: header::HeaderName,
) -> Vec<(String, f32)> {
    let mut accepted = Vec::new();
    for value in headers.get_all(name).iter().filter_map(|v| v.to_str().ok()) {
        for item in value.split(',') {
            let mut parts = item.split(';').map(str::trim);
            let media = parts.next().unwrap_or("").to_ascii_lowercase();
            let rest: Vec<&str> = parts.collect();
            let q = rest
                .iter()
                .find_map(|p| p.strip_prefix("q="))
                .and_then(|q| q.parse::<f32>().ok())
                .unwrap_or(1.0);
            if !media.is_empty() && q > 0.0 {
                accepted.push((media, q));
            }
        }
    }

    accepted.sort_by(|a, b| b.1.total_cmp(&a.1));
    accepted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_parameters_parse_as_in_prometheus() {
        let assert_parses_to = |text: &str, expected: Option<i64>| {
            assert_eq!(parse_time(text).ok(), expected, "{text}")
        };
        assert_parses_to("1435781451.781", Some(1_435_781_451_781));
        assert_parses_to("0.0005", Some(1));
        assert_parses_to("-1.5", Some(-1_500));
        assert_parses_to("2015-07-01T20:10:51.781Z", Some(1_435_781_451_781));
        assert_parses_to(MIN_TIME_TEXT, Some(i64::MIN));
        assert_parses_to(MAX_TIME_TEXT, Some(i64::MAX));
        for bad in [
            "",
            "now",
            "NaN",
            "Inf",
            "-Inf",
            "1e308",
            "2015-13-01T00:00:00Z",
        ] {
            assert_parses_to(bad, None);
        }
        assert_eq!(
            parse_time("x").unwrap_err(),
            "cannot parse \"x\" to a valid timestamp"
        );
    }

    #[test]
    fn duration_parameters_parse_as_in_prometheus() {
        let assert_parses_to = |text: &str, expected: Option<i64>| {
            assert_eq!(parse_duration_ns(text).ok(), expected, "{text}")
        };
        assert_parses_to("0.5", Some(500_000_000));
        assert_parses_to("1h30m", Some(5_400_000_000_000));
        assert_parses_to("-1", Some(-1_000_000_000));
        for bad in ["", "x", "NaN", "1e30", "-1e30", "99999999999y"] {
            assert_parses_to(bad, None);
        }
        let overflow = parse_duration_ns("1e30").unwrap_err();
        assert_eq!(
            overflow,
            "cannot parse \"1e30\" to a valid duration. It overflows int64"
        );
    }

    #[test]
    fn integer_errors_match_go_messages() {
        assert_eq!(
            parse_int_like_go_atoi("x").unwrap_err(),
            "strconv.Atoi: parsing \"x\": invalid syntax"
        );
        assert_eq!(
            parse_int_like_go_atoi("9223372036854775808").unwrap_err(),
            "strconv.Atoi: parsing \"9223372036854775808\": value out of range"
        );
        assert_eq!(parse_int_like_go_atoi("-1"), Ok(-1));
    }
}

//! The label restrictions that proxies add to requests: `extra_label` and `extra_filters[]` of
//! VictoriaMetrics, and Mimir's header `X-Prom-Label-Policy`. A route applies them or rejects the
//! request, unless it has no data of tenants.

pub(crate) mod writes;

use std::collections::BTreeMap;

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::HeaderMap;
use http::request::Parts;
use model::percent::percent_decode;
use model::text::truncate_for_message;
use model::{Matcher, Restriction, TenantId};

use crate::endpoints::ResponseMedia;
use crate::error::{ApiError, ErrorKind};
use crate::http::access::AccessScope;
use crate::http::form::decode_form;
use crate::http::work_bounds::WorkBound;
use crate::state::ApiState;

// These are prefixes, because clients add `[]` or an index to the name of a repeated parameter.
const EXTRA_LABEL: &str = "extra_label";
const EXTRA_FILTERS: &str = "extra_filters";
const POLICY_HEADER: &str = "X-Prom-Label-Policy";

type Pairs = [(String, String)];

/// What a route does with a restricted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestrictionPolicy {
    /// It reads only the series that the restrictions allow.
    Applied,
    /// It sets `extra_label` on the series that it stores.
    Write,
    /// It has no data of tenants, and responds as usual.
    NoTenantData,
    /// It responds with 400.
    Rejected,
}

impl RestrictionPolicy {
    /// Returns the policy of a route. One that is not listed here rejects restricted requests.
    pub(crate) fn of_route(
        path: &str,
        scope: AccessScope,
        bound: WorkBound,
        media: ResponseMedia,
    ) -> Self {
        match path.strip_prefix("/api/v1").unwrap_or(path) {
            _ if media == ResponseMedia::Html => Self::NoTenantData,
            _ if matches!((scope, bound), (AccessScope::TenantWrite, WorkBound::Write)) => {
                Self::Write
            }
            "/query"
            | "/query_range"
            | "/query_exemplars"
            | "/series"
            | "/entities"
            | "/labels"
            | "/label/{name}/values"
            | "/search/metric_names"
            | "/search/label_names"
            | "/search/label_values"
            | "/read"
            | "/federate" => Self::Applied,
            "/format_query"
            | "/parse_query"
            | "/features"
            | "/openapi.yaml"
            | "/markdown"
            | "/manual"
            | "/status/buildinfo"
            | "/status/runtimeinfo"
            | "/status/flags"
            | "/status/walreplay"
            | "/status/ui"
            | "/status/user"
            | "/federation/regions"
            | "/notifications"
            | "/notifications/live"
            | "/-/healthy"
            | "/-/ready"
            | "/ready"
            | "/version" => Self::NoTenantData,
            _ => Self::Rejected,
        }
    }
}

/// Rejects a request whose URL or headers have a restriction that its route cannot apply. The
/// extractor of the parameters does the same for a form.
pub(crate) async fn enforce_restriction_policy(
    policy: RestrictionPolicy,
    request: Request,
    next: Next,
) -> Response {
    let (mut parts, body) = request.into_parts();
    parts.extensions.insert(policy);
    if policy == RestrictionPolicy::Rejected
        && let Err(error) = url_pairs(&parts).and_then(|url| reject_restrictions(&parts, &url))
    {
        return error.into_response();
    }
    next.run(Request::from_parts(parts, body)).await
}

/// Returns what a request of `tenant` may read. `form` has the parameters of its body.
pub(crate) fn parse_restriction(
    state: &ApiState,
    request: &Parts,
    tenant: &TenantId,
    form: &Pairs,
) -> Result<Restriction, ApiError> {
    match request.extensions.get::<RestrictionPolicy>() {
        Some(RestrictionPolicy::NoTenantData | RestrictionPolicy::Write) => {
            Ok(Restriction::default())
        }
        Some(RestrictionPolicy::Rejected) | None => {
            reject_restrictions(request, form).map(|()| Restriction::default())
        }
        // A proxy controls the URL but not the body, whose filters must therefore not be
        // alternatives to those of the URL.
        Some(RestrictionPolicy::Applied) => {
            let url = url_pairs(request)?;
            reject_empty_restrictions(request, &url)?;
            reject_empty_restrictions(request, form)?;
            let labels = parse_extra_labels(&[&url, form].concat())?.into_iter();
            let labels = labels.map(|(name, value)| Matcher::equal(name, value));
            Ok(parse_policy(state, &request.headers, tenant)?
                .and(&Restriction::any_of(vec![labels.collect()])?)?
                .and(&parse_filters(state, &url)?)?
                .and(&parse_filters(state, form)?)?)
        }
    }
}

/// Decodes the restrictions in the URL. Other parameters may be malformed on routes that ignore them.
fn url_pairs(request: &Parts) -> Result<Vec<(String, String)>, ApiError> {
    let mut pairs = Vec::new();
    for pair in request.uri.query().unwrap_or("").split('&') {
        if percent_decode(pair).contains("extra_") {
            decode_form(pair.as_bytes(), &mut pairs)?;
        }
    }
    Ok(pairs)
}

/// Returns the names and values of the parameters that start with `prefix`.
fn with_prefix<'p>(
    pairs: &'p Pairs,
    prefix: &'p str,
) -> impl Iterator<Item = &'p (String, String)> {
    (pairs.iter()).filter(move |(name, _)| name.starts_with(prefix))
}

/// Returns the entries of the policy header, each of the form `TENANT:SELECTOR`.
fn policy_entries(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(POLICY_HEADER).into_iter();
    let entries = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    entries.map(<[u8]>::trim_ascii).filter(|it| !it.is_empty())
}

fn reject_restrictions(request: &Parts, pairs: &Pairs) -> Result<(), ApiError> {
    let mut parameters = [EXTRA_LABEL, EXTRA_FILTERS].into_iter();
    let has_policy = request.headers.contains_key(POLICY_HEADER);
    let name = (parameters.find(|name| with_prefix(pairs, name).next().is_some()))
        .or(has_policy.then_some(POLICY_HEADER));
    name.map_or(Ok(()), |name| {
        Err(ApiError::bad_data(format!(
            "this endpoint cannot apply the restriction {name}; only queries, series, labels, exemplars, remote read, /federate and writes can"
        )))
    })
}

fn empty_restriction_error(name: &str) -> ApiError {
    ApiError::bad_data(format!(
        "the restriction {name} is empty; give it a value, or leave it out"
    ))
}

/// Fails if a restriction has no value, as when a variable in the configuration of a proxy is unset.
fn reject_empty_restrictions(request: &Parts, pairs: &Pairs) -> Result<(), ApiError> {
    let headers = &request.headers;
    let is_policy_empty =
        headers.contains_key(POLICY_HEADER) && policy_entries(headers).next().is_none();
    let mut parameters = [EXTRA_LABEL, EXTRA_FILTERS].into_iter();
    (parameters.find(|name| with_prefix(pairs, name).any(|(_, value)| value.is_empty())))
        .or(is_policy_empty.then_some(POLICY_HEADER))
        .map_or(Ok(()), |name| Err(empty_restriction_error(name)))
}

/// Fails if a label has two values. A proxy removes only the spelling that it sets itself, so either
/// value may be the user's.
fn parse_extra_labels(pairs: &Pairs) -> Result<Vec<(String, String)>, ApiError> {
    let invalid = |text: &str, reason: &str| {
        let reason = format!("{:?} {reason}", truncate_for_message(text));
        ApiError::invalid_parameter(EXTRA_LABEL, reason)
    };
    let mut labels = BTreeMap::new();
    for (_, text) in with_prefix(pairs, EXTRA_LABEL) {
        let (name, value) = (text.split_once('='))
            .filter(|(name, value)| !name.is_empty() && !value.is_empty())
            .ok_or_else(|| invalid(text, "is not NAME=VALUE"))?;
        if labels.insert(name, value).is_some_and(|it| it != value) {
            return Err(invalid(name, "has two values"));
        }
    }
    let to_owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    Ok(labels.into_iter().map(to_owned).collect())
}

/// Parses the filters of one part of a request. A series must match one of the filters of each
/// spelling: a proxy removes only the spelling that it sets itself.
fn parse_filters(state: &ApiState, pairs: &Pairs) -> Result<Restriction, ApiError> {
    let mut filters = BTreeMap::<_, Vec<_>>::new();
    for (name, text) in with_prefix(pairs, EXTRA_FILTERS) {
        let selector = (state.frontend.parse_selector(text))
            .map_err(|error| ApiError::invalid_parameter("extra_filters[]", error))?;
        if selector.is_empty() {
            return Err(empty_restriction_error(EXTRA_FILTERS));
        }
        filters.entry(name).or_default().push(selector);
    }
    let mut restriction = Restriction::default();
    for selectors in filters.into_values() {
        restriction = restriction.and(&Restriction::any_of(selectors)?)?;
    }
    Ok(restriction)
}

/// Parses the policy header. A series must match one of the selectors of its tenant.
fn parse_policy(
    state: &ApiState,
    headers: &HeaderMap,
    tenant: &TenantId,
) -> Result<Restriction, ApiError> {
    let invalid = |reason: &dyn std::fmt::Display| {
        ApiError::bad_data(format!("invalid {POLICY_HEADER}: {reason}"))
    };
    let mut entries = Vec::new();
    for entry in policy_entries(headers) {
        let (name, selector) = (std::str::from_utf8(entry).ok())
            .and_then(|entry| entry.split_once(':'))
            .ok_or_else(|| {
                invalid(&"an entry is not TENANT:SELECTOR with a URL-encoded selector")
            })?;
        let selector = state.frontend.parse_selector(&percent_decode(selector));
        entries.push((name, selector.map_err(|error| invalid(&error))?));
    }
    if entries.is_empty() {
        return Ok(Restriction::default());
    }

    let mut by_member = Vec::new();
    for member in tenant.members() {
        let own = entries.iter().filter(|(name, _)| *name == member.as_str());
        let selectors: Vec<Vec<Matcher>> = own.map(|(_, it)| it.clone()).collect();
        if selectors.is_empty() {
            let message = format!("{POLICY_HEADER} has no selector for the tenant {member}");
            return Err(ApiError::new(ErrorKind::Forbidden, message));
        }
        if selectors.iter().any(Vec::is_empty) {
            return Err(empty_restriction_error(POLICY_HEADER));
        }
        by_member.push((member, selectors));
    }
    if by_member.windows(2).all(|pair| pair[0].1 == pair[1].1) {
        return Ok(Restriction::any_of(by_member.swap_remove(0).1)?);
    }
    let alternatives = by_member.into_iter().flat_map(|(member, selectors)| {
        let of_member = [Matcher::equal(query::TENANT_ID_LABEL, member.as_str())];
        (selectors.into_iter()).map(move |it| [&of_member[..], &it].concat())
    });
    Ok(Restriction::any_of(alternatives.collect())?)
}

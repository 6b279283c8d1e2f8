//! Endpoints for rules, their alerts and the notifications sent: `rules`, `alerts`, `notification_log`.
//!
//! Rules belong to the tenant whose series they read and write, and are invisible to other tenants.

use std::sync::Arc;

use alert::Delivery;
use axum::extract::State;
use axum::response::Response;
use model::text::shortened;
use model::{Matcher, number, time};
use ruler::{AlertView, GroupView, RuleView};

use crate::encode::{push_labels, push_list, push_pairs, push_string, push_unsigned};
use crate::error::ApiError;
use crate::http::body::{success, success_with};
use crate::options::selectors;
use crate::params::{Params, go_bool};
use crate::state::{ApiState, Rules, SharedState};

/// Go's zero time: what was never evaluated shows.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// The rules, if there are any for the request's tenant.
pub(crate) fn of<'s>(state: &'s ApiState, params: &Params) -> Option<&'s Rules> {
    let owned = !state.settings.tenancy || params.tenant() == state.settings.default_tenant;
    state.rules.as_ref().filter(|_| owned)
}

/// The groups of the request's tenant on all nodes, and warnings about nodes that did not answer.
async fn everywhere(state: &ApiState, params: &Params) -> (Vec<GroupView>, Vec<String>) {
    let Some(rules) = &state.rules else { return Default::default() };
    let (mut groups, missing) = rules.rules.everywhere().await;
    let tenant = params.tenant();
    groups.retain(|group| !state.settings.tenancy || group.tenant == tenant.as_str());
    (groups, missing)
}

fn push_field(out: &mut String, name: &str, value: &str) {
    out.push(',');
    push_string(out, name);
    out.push(':');
    push_string(out, value);
}

fn push_seconds(out: &mut String, name: &str, seconds: f64) {
    out.push(',');
    push_string(out, name);
    out.push(':');
    number::push_api_float(out, seconds);
}

fn moment(ms: i64) -> String {
    if ms == 0 { NEVER.to_owned() } else { time::format_rfc3339(ms) }
}

/// Go's `'e'` layout with the shortest exact digits: `4.2e+01`.
fn exponent(value: f64) -> String {
    if !value.is_finite() {
        return number::format_float(value);
    }
    let text = format!("{value:e}");
    let (digits, power) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, power) = power.strip_prefix('-').map_or(('+', power), |power| ('-', power));
    format!("{digits}e{sign}{power:0>2}")
}

fn push_alert(out: &mut String, alert: &AlertView) {
    out.push_str(r#"{"labels":"#);
    push_labels(out, &alert.labels);
    out.push_str(r#","annotations":"#);
    push_labels(out, &alert.annotations);
    push_field(out, "state", alert.state.as_str());
    push_field(out, "activeAt", &time::format_rfc3339(alert.active_at));
    if let Some(since) = alert.keep_firing_since {
        push_field(out, "keepFiringSince", &time::format_rfc3339(since));
    }
    push_field(out, "value", &exponent(alert.value));
    out.push('}');
}

fn push_rule(out: &mut String, rule: &RuleView, with_alerts: bool) {
    out.push('{');
    if let Some(alerting) = &rule.alerting {
        out.push_str(r#""state":"#);
        push_string(out, alerting.state.map_or("unknown", |state| state.as_str()));
        out.push(',');
    }
    out.push_str(r#""name":"#);
    push_string(out, &rule.name);
    push_field(out, "query", &rule.query);
    if let Some(alerting) = &rule.alerting {
        push_seconds(out, "duration", alerting.duration);
        push_seconds(out, "keepFiringFor", alerting.keep_firing_for);
    }
    out.push_str(r#","labels":"#);
    push_pairs(out, rule.labels.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    if let Some(alerting) = &rule.alerting {
        out.push_str(r#","annotations":"#);
        push_labels(out, &alerting.annotations);
        out.push_str(r#","alerts":"#);
        if with_alerts {
            push_list(out, &alerting.alerts, push_alert);
        } else {
            out.push_str("null");
        }
    }
    push_field(out, "health", rule.health.as_str());
    if !rule.last_error.is_empty() {
        push_field(out, "lastError", &rule.last_error);
    }
    push_seconds(out, "evaluationTime", rule.evaluation_time);
    push_field(out, "lastEvaluation", &moment(rule.last_evaluation));
    push_field(out, "type", if rule.alerting.is_some() { "alerting" } else { "recording" });
    out.push('}');
}

fn push_group(out: &mut String, (group, rules): &(&GroupView, Vec<&RuleView>), with_alerts: bool) {
    out.push_str(r#"{"name":"#);
    push_string(out, &group.name);
    push_field(out, "file", &group.file);
    out.push_str(r#","rules":"#);
    push_list(out, rules, |out, rule| push_rule(out, rule, with_alerts));
    push_seconds(out, "interval", group.interval);
    out.push_str(r#","limit":"#);
    push_unsigned(out, group.limit as u64);
    push_seconds(out, "evaluationTime", group.evaluation_time);
    push_field(out, "lastEvaluation", &moment(group.last_evaluation));
    out.push('}');
}

/// Which rules a request asks for.
pub(crate) struct RuleFilter<'p> {
    params: &'p Params,
    alerting: bool,
    recording: bool,
    /// Any of them must match a rule's labels as written; none means every rule.
    matchers: Vec<Vec<Matcher>>,
    with_alerts: bool,
    /// Groups in the answer; 0 = all.
    pub(crate) most: usize,
}

impl<'p> RuleFilter<'p> {
    pub(crate) fn read(state: &ApiState, params: &'p Params) -> Result<Self, ApiError> {
        let shown = |name: &str| shortened(params.get(name)).to_owned();
        let matchers = selectors(state, params)?;
        let kind = params.get("type").to_lowercase();
        if !matches!(kind.as_str(), "" | "alert" | "record") {
            return Err(ApiError::parameter("type", format!("not supported value {:?}", shown("type"))));
        }
        let without = match params.get("exclude_alerts").to_lowercase().as_str() {
            "" => false,
            text => go_bool(text).ok_or_else(|| {
                let why = format!("strconv.ParseBool: parsing {:?}: invalid syntax", shown("exclude_alerts"));
                ApiError::parameter("exclude_alerts", format!("error converting exclude_alerts: {why}"))
            })?,
        };
        Ok(Self {
            params,
            alerting: kind != "record",
            recording: kind != "alert",
            matchers,
            with_alerts: !without,
            most: page(params)?,
        })
    }

    /// Whether `value` is among the parameters `name`, or there are none.
    pub(crate) fn named(&self, name: &str, value: &str) -> bool {
        let mut given = self.params.all(name).peekable();
        given.peek().is_none() || given.any(|wanted| wanted == value)
    }

    fn takes(&self, rule: &RuleView) -> bool {
        let kind = if rule.alerting.is_some() { self.alerting } else { self.recording };
        kind && self.named("rule_name[]", &rule.name)
            && self.matches(|matcher| {
                matcher.matches(rule.labels.get(matcher.name()).map_or("", String::as_str))
            })
    }

    /// Whether a rule is asked for by `match[]`, given which matchers it `satisfies`.
    pub(crate) fn matches(&self, satisfies: impl Fn(&Matcher) -> bool) -> bool {
        self.matchers.is_empty() || self.matchers.iter().any(|all| all.iter().all(&satisfies))
    }
}

pub(crate) fn unknown_token(token: &str) -> ApiError {
    let why = format!("invalid group_next_token '{}'. were rule groups changed?", shortened(token));
    ApiError::parameter("group_next_token", why)
}

/// The parameter `group_limit`; 0 when it is absent.
fn page(params: &Params) -> Result<usize, ApiError> {
    let wrong = |name: &str, why: &str| Err(ApiError::parameter(name, why));
    match params.get("group_limit") {
        "" if params.get("group_next_token").is_empty() => Ok(0),
        "" => {
            wrong("group_next_token", "group_limit needs to be present in order to paginate over the groups")
        }
        limit => match limit.parse::<i32>() {
            Ok(limit) if limit > 0 => Ok(limit.unsigned_abs() as usize),
            Ok(_) => wrong("group_limit", "group_limit needs to be greater than 0"),
            Err(_) => {
                let shown = shortened(limit);
                let why = format!("strconv.ParseInt: parsing {shown:?}: invalid syntax");
                wrong("group_limit", &format!("group_limit needs to be a valid number: {why}"))
            }
        },
    }
}

pub(crate) async fn rules(State(state): SharedState, params: Params) -> Result<Response, ApiError> {
    let wanted = RuleFilter::read(&state, &params)?;
    let (groups, missing) = everywhere(&state, &params).await;
    let next = params.get("group_next_token");
    let mut rest = groups.as_slice();
    if !next.is_empty() {
        let from = groups.iter().position(|group| group.token == next).ok_or_else(|| unknown_token(next))?;
        rest = &groups[from..];
    }
    let mut found = rest.iter().filter_map(|group| {
        let named = wanted.named("rule_group[]", &group.name) && wanted.named("file[]", &group.file);
        let rules: Vec<&RuleView> = group.rules.iter().filter(|rule| named && wanted.takes(rule)).collect();
        (!rules.is_empty()).then_some((group, rules))
    });
    let most = if wanted.most == 0 { usize::MAX } else { wanted.most };
    let shown: Vec<_> = found.by_ref().take(most).collect();
    let more = found.next();
    Ok(success_with(&missing, |out| {
        out.push_str(r#"{"groups":"#);
        push_list(out, &shown, |out, group| push_group(out, group, wanted.with_alerts));
        if let Some((group, _)) = more {
            push_field(out, "groupNextToken", &group.token);
        }
        out.push('}');
    }))
}

pub(crate) async fn alerts(State(state): SharedState, params: Params) -> Response {
    let (groups, missing) = everywhere(&state, &params).await;
    let rules = groups.iter().flat_map(|group| &group.rules);
    let alerts = rules.filter_map(|rule| rule.alerting.as_ref()).flat_map(|alerting| &alerting.alerts);
    success_with(&missing, |out| {
        out.push_str(r#"{"alerts":"#);
        push_list(out, alerts, push_alert);
        out.push('}');
    })
}

/// The alertmanagers outside that this node tells of alerts.
pub(crate) async fn alertmanagers(State(state): SharedState, params: Params) -> Response {
    let (active, dropped) =
        of(&state, &params).map_or_else(Default::default, |rules| (rules.alertmanagers)());
    success(|out| {
        for (before, urls) in
            [(r#"{"activeAlertmanagers":"#, active), (r#","droppedAlertmanagers":"#, dropped)]
        {
            out.push_str(before);
            push_list(out, urls, |out, url| {
                out.push_str(r#"{"url":"#);
                push_string(out, &url);
                out.push('}');
            });
        }
        out.push('}');
    })
}

/// Who was told what, latest first: the parameters `limit`, `failed` (only what was not delivered), and `search` (all words must
/// stand somewhere in a line, in any case).
pub(crate) async fn notification_log(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = params.limit("limit")?;
    let failed = match params.get("failed") {
        "" => false,
        text => go_bool(text).ok_or_else(|| ApiError::parameter("failed", "must be true or false"))?,
    };
    let search = params.get("search").to_lowercase();
    let words: Vec<&str> = search.split_whitespace().collect();
    let journal = match super::alertmanager::alerting(&state, &params) {
        Some(alerting) => alerting.journal().await,
        None => Vec::new(),
    };
    let wanted = |delivery: &&Arc<Delivery>| {
        let Delivery { key, reason, error, .. } = &***delivery;
        let reason = reason.as_str();
        let text =
            format!("{} {} {} {reason} {error}", key.receiver, key.integration, key.group).to_lowercase();
        (!failed || !error.is_empty()) && words.iter().all(|word| text.contains(word))
    };
    let found = journal.iter().filter(wanted).take(if limit == 0 { usize::MAX } else { limit });
    Ok(success(|out| push_list(out, found, |out, delivery| push_delivery(out, delivery))))
}

fn push_delivery(out: &mut String, delivery: &Delivery) {
    out.push_str(r#"{"time":"#);
    push_string(out, &time::format_rfc3339(delivery.at));
    push_field(out, "receiver", &delivery.key.receiver);
    push_field(out, "integration", &delivery.key.integration);
    push_field(out, "groupKey", &delivery.key.group);
    out.push_str(r#","labels":"#);
    push_labels(out, &delivery.labels);
    push_field(out, "reason", delivery.reason.as_str());
    for (name, count) in [
        ("firing", delivery.firing as u64),
        ("resolved", delivery.resolved as u64),
        ("attempts", u64::from(delivery.attempts)),
    ] {
        out.push(',');
        push_string(out, name);
        out.push(':');
        push_unsigned(out, count);
    }
    push_field(out, "error", &delivery.error);
    push_field(out, "insteadOf", &delivery.instead_of);
    out.push('}');
}

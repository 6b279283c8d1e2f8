//! Endpoints for rules, their alerts and the notifications that were sent: `rules`, `alerts` and
//! `notification_log`.
//!
//! Rules belong to the tenant whose series they read and write, and are invisible to other tenants.

use std::collections::BTreeSet;
use std::sync::Arc;

use alert::Delivery;
use axum::extract::State;
use axum::response::Response;
use model::text::truncate_for_message;
use model::{Matcher, number, time};
use ruler::{AlertView, GroupView, RuleView};

use crate::encode::{
    push_json_array, push_json_string, push_labels, push_string_pairs, push_unsigned,
};
use crate::error::ApiError;
use crate::http::body::{success_response, success_with_warnings};
use crate::options::parse_selectors;
use crate::params::{Params, parse_go_bool};
use crate::state::{ApiState, Rules, SharedState};

const TENANT_ID_LABEL: &str = "__tenant_id__";
/// Go's zero time, shown for a rule or group that was never evaluated.
const NEVER: &str = "0001-01-01T00:00:00Z";

/// Returns the node's rules, unless tenancy is on and the request is not from the default tenant.
pub(crate) fn default_tenant_rules<'s>(state: &'s ApiState, params: &Params) -> Option<&'s Rules> {
    let is_owner =
        !state.settings.tenancy_enabled || params.tenant() == state.settings.default_tenant;
    state.rules.as_ref().filter(|_| is_owner)
}

/// Returns the rule groups of the request's tenant from all nodes, and warnings about nodes that
/// did not respond.
async fn collect_rule_groups(state: &ApiState, params: &Params) -> (Vec<GroupView>, Vec<String>) {
    let Some(rules) = &state.rules else {
        return Default::default();
    };
    let (mut groups, missing) = rules.rules.cluster_group_views().await;
    let tenant = params.tenant();
    let members = BTreeSet::from_iter(tenant.members());
    groups.retain(|group| !state.settings.tenancy_enabled || members.contains(&*group.tenant));
    if tenant.is_union() {
        groups.iter_mut().for_each(mark_with_tenant);
    }
    (groups, missing)
}

/// Tells a group, its rules and its alerts from the equal ones of other tenants.
fn mark_with_tenant(group: &mut GroupView) {
    let tenant = &group.tenant;
    // Grafana identifies a group by its file and name.
    group.file = format!("{tenant}/{}", group.file);
    for rule in &mut group.rules {
        rule.labels
            .insert(TENANT_ID_LABEL.to_owned(), tenant.clone());
        for alert in rule.alerting.iter_mut().flat_map(|it| &mut it.alerts) {
            alert.labels = alert.labels.with_label(TENANT_ID_LABEL, tenant);
        }
    }
}

fn push_json_string_field(out: &mut String, name: &str, value: &str) {
    out.push(',');
    push_json_string(out, name);
    out.push(':');
    push_json_string(out, value);
}

fn push_json_seconds_field(out: &mut String, name: &str, seconds: f64) {
    out.push(',');
    push_json_string(out, name);
    out.push(':');
    number::append_float_in_api_format(out, seconds);
}

fn format_evaluation_time(ms: i64) -> String {
    if ms == 0 {
        NEVER.to_owned()
    } else {
        time::format_rfc3339(ms)
    }
}

/// Formats `value` like Go's `'e'` format with the shortest exact digits: `4.2e+01`.
fn format_scientific(value: f64) -> String {
    if !value.is_finite() {
        return number::format_float(value);
    }
    let text = format!("{value:e}");
    let (digits, power) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, power) = power
        .strip_prefix('-')
        .map_or(('+', power), |power| ('-', power));
    format!("{digits}e{sign}{power:0>2}")
}

fn push_alert_json(out: &mut String, alert: &AlertView) {
    out.push_str(r#"{"labels":"#);
    push_labels(out, &alert.labels);
    out.push_str(r#","annotations":"#);
    push_labels(out, &alert.annotations);
    push_json_string_field(out, "state", alert.state.as_str());
    push_json_string_field(out, "activeAt", &time::format_rfc3339(alert.active_at));
    if let Some(since) = alert.keep_firing_since {
        push_json_string_field(out, "keepFiringSince", &time::format_rfc3339(since));
    }
    push_json_string_field(out, "value", &format_scientific(alert.value));
    if !alert.held.is_empty() {
        push_json_string_field(out, "held", &alert.held);
    }
    out.push('}');
}

fn push_rule_json(out: &mut String, rule: &RuleView, with_alerts: bool) {
    out.push('{');
    if let Some(alerting) = &rule.alerting {
        out.push_str(r#""state":"#);
        push_json_string(
            out,
            alerting.state.map_or("unknown", |state| state.as_str()),
        );
        out.push(',');
    }

    out.push_str(r#""name":"#);
    push_json_string(out, &rule.name);
    push_json_string_field(out, "query", &rule.query);
    if let Some(alerting) = &rule.alerting {
        push_json_seconds_field(out, "duration", alerting.duration);
        push_json_seconds_field(out, "keepFiringFor", alerting.keep_firing_for);
    }

    out.push_str(r#","labels":"#);
    push_string_pairs(
        out,
        rule.labels
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str())),
    );
    if let Some(alerting) = &rule.alerting {
        out.push_str(r#","annotations":"#);
        push_labels(out, &alerting.annotations);
        out.push_str(r#","alerts":"#);
        if with_alerts {
            push_json_array(out, &alerting.alerts, push_alert_json);
        } else {
            out.push_str("null");
        }
    }

    push_json_string_field(out, "health", rule.health.as_str());
    if !rule.last_error.is_empty() {
        push_json_string_field(out, "lastError", &rule.last_error);
    }
    if !rule.held.is_empty() {
        push_json_string_field(out, "held", &rule.held);
    }
    push_json_seconds_field(out, "evaluationTime", rule.evaluation_time);
    push_json_string_field(
        out,
        "lastEvaluation",
        &format_evaluation_time(rule.last_evaluation),
    );
    push_json_string_field(
        out,
        "type",
        if rule.alerting.is_some() {
            "alerting"
        } else {
            "recording"
        },
    );
    out.push('}');
}

fn push_rule_group_json(
    out: &mut String,
    (group, rules): &(&GroupView, Vec<&RuleView>),
    with_alerts: bool,
) {
    out.push_str(r#"{"name":"#);
    push_json_string(out, &group.name);
    push_json_string_field(out, "file", &group.file);
    out.push_str(r#","rules":"#);
    push_json_array(out, rules, |out, rule| {
        push_rule_json(out, rule, with_alerts)
    });
    push_json_seconds_field(out, "interval", group.interval);
    out.push_str(r#","limit":"#);
    push_unsigned(out, group.limit as u64);
    push_json_seconds_field(out, "evaluationTime", group.evaluation_time);
    push_json_string_field(
        out,
        "lastEvaluation",
        &format_evaluation_time(group.last_evaluation),
    );
    out.push('}');
}

/// The filter parameters of a request for rules.
pub(crate) struct RuleFilter<'p> {
    params: &'p Params,
    alerting: bool,
    recording: bool,
    /// The `match[]` selectors. One must match a rule's configured labels; an empty list matches
    /// every rule.
    matchers: Vec<Vec<Matcher>>,
    with_alerts: bool,
    /// The maximum number of groups in the response; 0 means no limit.
    pub(crate) group_limit: usize,
}

impl<'p> RuleFilter<'p> {
    pub(crate) fn from_params(state: &ApiState, params: &'p Params) -> Result<Self, ApiError> {
        let shown = |name: &str| truncate_for_message(params.get(name)).to_owned();
        let matchers = parse_selectors(state, params)?;
        let kind = params.get("type").to_lowercase();
        if !matches!(kind.as_str(), "" | "alert" | "record") {
            return Err(ApiError::invalid_parameter(
                "type",
                format!("not supported value {:?}", shown("type")),
            ));
        }

        let exclude_alerts = match params.get("exclude_alerts").to_lowercase().as_str() {
            "" => false,
            text => parse_go_bool(text).ok_or_else(|| {
                let reason = format!(
                    "strconv.ParseBool: parsing {:?}: invalid syntax",
                    shown("exclude_alerts")
                );
                ApiError::invalid_parameter(
                    "exclude_alerts",
                    format!("error converting exclude_alerts: {reason}"),
                )
            })?,
        };

        Ok(Self {
            params,
            alerting: kind != "record",
            recording: kind != "alert",
            matchers,
            with_alerts: !exclude_alerts,
            group_limit: parse_group_limit(params)?,
        })
    }

    /// Returns whether the repeatable parameter `name` includes `value` or is absent.
    pub(crate) fn param_is_absent_or_includes(&self, name: &str, value: &str) -> bool {
        let mut values = self.params.get_all(name).peekable();
        values.peek().is_none() || values.any(|wanted| wanted == value)
    }

    fn includes_rule(&self, rule: &RuleView) -> bool {
        let has_selected_type = if rule.alerting.is_some() {
            self.alerting
        } else {
            self.recording
        };
        has_selected_type
            && self.param_is_absent_or_includes("rule_name[]", &rule.name)
            && self.matches_selectors(|matcher| {
                matcher.matches(rule.labels.get(matcher.name()).map_or("", String::as_str))
            })
    }

    /// Returns whether any `match[]` selector matches a rule, or there is none. `satisfies` tests
    /// one matcher against the rule's labels.
    pub(crate) fn matches_selectors(&self, satisfies: impl Fn(&Matcher) -> bool) -> bool {
        self.matchers.is_empty()
            || self
                .matchers
                .iter()
                .any(|selector| selector.iter().all(&satisfies))
    }
}

pub(crate) fn unknown_page_token_error(token: &str) -> ApiError {
    let reason = format!(
        "invalid group_next_token '{}'. were rule groups changed?",
        truncate_for_message(token)
    );
    ApiError::invalid_parameter("group_next_token", reason)
}

/// Parses the parameter `group_limit`. Returns 0 if it is absent.
fn parse_group_limit(params: &Params) -> Result<usize, ApiError> {
    let invalid = |name: &str, reason: &str| Err(ApiError::invalid_parameter(name, reason));
    match params.get("group_limit") {
        "" if params.get("group_next_token").is_empty() => Ok(0),
        "" => invalid(
            "group_next_token",
            "group_limit needs to be present in order to paginate over the groups",
        ),
        limit => match limit.parse::<i32>() {
            Ok(limit) if limit > 0 => Ok(limit.unsigned_abs() as usize),
            Ok(_) => invalid("group_limit", "group_limit needs to be greater than 0"),
            Err(_) => {
                let shown = truncate_for_message(limit);
                let reason = format!("strconv.ParseInt: parsing {shown:?}: invalid syntax");
                invalid(
                    "group_limit",
                    &format!("group_limit needs to be a valid number: {reason}"),
                )
            }
        },
    }
}

pub(crate) async fn list_local_rules(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let filter = RuleFilter::from_params(&state, &params)?;
    let (groups, missing) = collect_rule_groups(&state, &params).await;

    let next = params.get("group_next_token");
    let mut rest = groups.as_slice();
    if !next.is_empty() {
        let from = groups
            .iter()
            .position(|group| group.token == next)
            .ok_or_else(|| unknown_page_token_error(next))?;
        rest = &groups[from..];
    }

    let mut matching = rest.iter().filter_map(|group| {
        let is_selected = filter.param_is_absent_or_includes("rule_group[]", &group.name)
            && filter.param_is_absent_or_includes("file[]", &group.file);
        let rules: Vec<&RuleView> = group
            .rules
            .iter()
            .filter(|rule| is_selected && filter.includes_rule(rule))
            .collect();
        (!rules.is_empty()).then_some((group, rules))
    });
    let limit = if filter.group_limit == 0 {
        usize::MAX
    } else {
        filter.group_limit
    };
    let page: Vec<_> = matching.by_ref().take(limit).collect();
    let next_group = matching.next();

    Ok(success_with_warnings(&missing, |out| {
        out.push_str(r#"{"groups":"#);
        push_json_array(out, &page, |out, group| {
            push_rule_group_json(out, group, filter.with_alerts)
        });
        if let Some((group, _)) = next_group {
            push_json_string_field(out, "groupNextToken", &group.token);
        }
        out.push('}');
    }))
}

pub(crate) async fn list_local_alerts(State(state): SharedState, params: Params) -> Response {
    let (groups, missing) = collect_rule_groups(&state, &params).await;
    let rules = groups.iter().flat_map(|group| &group.rules);
    let alerts = rules
        .filter_map(|rule| rule.alerting.as_ref())
        .flat_map(|alerting| &alerting.alerts);
    success_with_warnings(&missing, |out| {
        out.push_str(r#"{"alerts":"#);
        push_json_array(out, alerts, push_alert_json);
        out.push('}');
    })
}

/// Ends the wait of the request's tenant after an outage.
pub(crate) async fn end_wait(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let rules = super::stored_rules::require_rules(&state)?;
    rules.rules.end_wait(&params.tenant()).await?;
    Ok(success_response(|out| out.push_str("null")))
}

/// Lists the external Alertmanagers to which this node sends alerts.
pub(crate) async fn list_alertmanagers(State(state): SharedState, params: Params) -> Response {
    let (active, dropped) = default_tenant_rules(&state, &params)
        .map_or_else(Default::default, |rules| (rules.alertmanagers)());
    success_response(|out| {
        for (prefix, urls) in [
            (r#"{"activeAlertmanagers":"#, active),
            (r#","droppedAlertmanagers":"#, dropped),
        ] {
            out.push_str(prefix);
            push_json_array(out, urls, |out, url| {
                out.push_str(r#"{"url":"#);
                push_json_string(out, &url);
                out.push('}');
            });
        }
        out.push('}');
    })
}

/// Lists the notification attempts, latest first. The parameters are `limit`, `failed` (only
/// undelivered notifications) and `search` (every word must occur in the entry, ignoring case).
pub(crate) async fn get_notification_log(
    State(state): SharedState,
    params: Params,
) -> Result<Response, ApiError> {
    let limit = params.parse_limit("limit")?;
    let only_failed = match params.get("failed") {
        "" => false,
        text => parse_go_bool(text)
            .ok_or_else(|| ApiError::invalid_parameter("failed", "must be true or false"))?,
    };
    let search = params.get("search").to_lowercase();
    let words: Vec<&str> = search.split_whitespace().collect();

    let deliveries = match super::alertmanager::tenant_alertmanager_if_enabled(&state, &params) {
        Some(alerting) => alerting.recent_deliveries().await,
        None => Vec::new(),
    };

    let is_match = |delivery: &&Arc<Delivery>| {
        let Delivery {
            key, reason, error, ..
        } = &***delivery;
        let reason = reason.as_str();
        let text = format!(
            "{} {} {} {reason} {error}",
            key.receiver, key.integration, key.group
        )
        .to_lowercase();
        (!only_failed || !error.is_empty()) && words.iter().all(|word| text.contains(word))
    };
    let matching =
        deliveries
            .iter()
            .filter(is_match)
            .take(if limit == 0 { usize::MAX } else { limit });
    Ok(success_response(|out| {
        push_json_array(out, matching, |out, delivery| {
            push_notification_attempt_json(out, delivery)
        })
    }))
}

fn push_notification_attempt_json(out: &mut String, delivery: &Delivery) {
    out.push_str(r#"{"time":"#);
    push_json_string(out, &time::format_rfc3339(delivery.at));
    push_json_string_field(out, "receiver", &delivery.key.receiver);
    push_json_string_field(out, "integration", &delivery.key.integration);
    push_json_string_field(out, "groupKey", &delivery.key.group);
    out.push_str(r#","labels":"#);
    push_labels(out, &delivery.labels);
    push_json_string_field(out, "reason", delivery.reason.as_str());

    for (name, count) in [
        ("firing", delivery.firing as u64),
        ("resolved", delivery.resolved as u64),
        ("attempts", u64::from(delivery.attempts)),
    ] {
        out.push(',');
        push_json_string(out, name);
        out.push(':');
        push_unsigned(out, count);
    }

    push_json_string_field(out, "error", &delivery.error);
    push_json_string_field(out, "insteadOf", &delivery.instead_of);
    out.push('}');
}

#[cfg(test)]
mod tests {
    use model::Labels;
    use ruler::{AlertState, Health};
    use serde_json::Value;

    use super::*;

    #[test]
    fn only_held_rules_and_alerts_have_the_field_held() {
        for reason in [None, Some("waiting for \"shop\"")] {
            let held = reason.unwrap_or_default().to_owned();
            let alert = AlertView {
                labels: Labels::empty(),
                annotations: Labels::empty(),
                state: AlertState::Firing,
                active_at: 0,
                keep_firing_since: None,
                value: 1.0,
                held: held.clone(),
            };
            let rule = RuleView {
                name: "a".into(),
                query: "up".into(),
                labels: [].into(),
                health: Health::Ok,
                last_error: String::new(),
                last_evaluation: 0,
                evaluation_time: 0.0,
                alerting: None,
                held,
            };
            let mut texts = [String::new(), String::new()];
            push_alert_json(&mut texts[0], &alert);
            push_rule_json(&mut texts[1], &rule, true);
            for text in texts {
                let json: Value = serde_json::from_str(&text).unwrap();
                assert_eq!(json["held"].as_str(), reason);
            }
        }
    }
}

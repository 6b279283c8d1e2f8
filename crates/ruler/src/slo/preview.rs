//! Prepares the preview of an SLO's alerts. Its series have not been recorded yet, so the queries
//! that would record them take their place.

use model::Labels;
use promql::ParseOptions;

use super::alerts::{REPORTING_OFFSET, REPORTING_RANGE, SEVERITIES};
use super::{SLO_ID_LABEL, Slo};
use crate::preview::{Preview, PreviewedRule};
use crate::{Defaults, RuleScope};

const MISSING_BUCKET: &str = "some series of the histogram lack the bucket at times; the alerts may differ for up to three days after that";

impl Slo {
    /// Prepares the preview of the burn rate alerts and the no-data alert. Fails if the SLO's
    /// queries group by labels.
    pub fn to_preview(
        &self,
        defaults: Defaults,
        options: &ParseOptions,
    ) -> Result<Preview, String> {
        let (_, analysis) = self
            .indicator
            .normalize_slo_queries_for_window("5m", options)?;
        let inputs = &analysis.inputs;
        if inputs.grouped_query.is_some() || inputs.traffic.is_empty() {
            return Err(format!(
                "SLO {} cannot be previewed: its queries must sum the series of a service, without grouping",
                self.id()
            ));
        }
        let absent = |range, offset| {
            let present = inputs.build_slo_inputs_present_expr(range, offset)?;
            Some(format!("vector(1) unless on () {present}"))
        };

        // The queries are in the order of the group's alerting rules.
        let mut queries = Vec::new();
        for severity in (0..SEVERITIES.len()).filter(|severity| self.alerts[*severity].is_some()) {
            let condition = self.burn_rate_condition(severity, |window| {
                let ratio = self.error_ratio_from_inputs_expr(window, inputs, options)?;
                Ok::<_, String>(format!("({ratio})"))
            })?;
            let keep_firing = self.no_data.as_ref();
            let keep_firing = keep_firing.and_then(|_| absent(REPORTING_RANGE, REPORTING_OFFSET));
            queries.push((condition, keep_firing));
        }
        let no_data = self.no_data.as_ref();
        queries.extend(no_data.and_then(|alert| Some((absent(alert.window, 0)?, None))));

        let id = self.id();
        let configured = self.labels.iter();
        let series_labels = configured
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .chain([
                (SLO_ID_LABEL, id.as_str()),
                ("sloth_service", &self.service),
                ("sloth_slo", &self.name),
            ])
            .fold(Labels::empty(), |labels, (name, value)| {
                labels.with_label(name, value)
            });

        let group = self.to_rule_group("preview", RuleScope::Local, defaults, options)?;
        let alerting_rules = group.rules.iter().filter(|rule| rule.is_alerting());
        let rules = alerting_rules
            .zip(queries)
            .map(|(rule, (query, keep_firing_query))| PreviewedRule {
                series_labels: series_labels.clone(),
                keep_firing_query,
                ..PreviewedRule::new(rule, query)
            })
            .collect();
        let lacking_buckets = inputs.build_slo_groups_lacking_buckets_expr();
        Ok(Preview {
            group,
            rules,
            caveat: lacking_buckets.map(|query| (query, MISSING_BUCKET)),
        })
    }
}

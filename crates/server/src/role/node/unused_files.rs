//! Lets a node that only scrapes or queries run despite mistakes in rule files, SLO files and
//! `alertmanager.yml`. One typing error would otherwise stop all scrapers at their next start.

use config::LoadedConfig;

use super::RunningNode;
use crate::role::rules::PreparedRules;

impl RunningNode {
    /// Loads the rules and the alerting configuration, as far as this node's roles need them.
    pub(super) fn prepare_rules(&self, loaded: &LoadedConfig) -> Result<PreparedRules, String> {
        // A storage node falls back to its last good configuration instead. It then still knows that
        // there are rules, and reports if no node evaluates them.
        if self.roles.store || self.roles.rule || self.roles.alert {
            return self.rules.load_rule_and_alerting_config(loaded);
        }

        let load = |config: &LoadedConfig| {
            let prepared = self.rules.load_rule_and_alerting_config(config)?;
            *self.last_valid_rules.lock() = Some(config.clone());
            Ok::<_, String>(prepared)
        };
        let error = match load(loaded) {
            Ok(prepared) => return Ok(prepared),
            Err(error) => error,
        };

        let mut without_rules = loaded.clone();
        without_rules.rule_files.clear();
        without_rules.rule_texts.clear();
        without_rules.isobar.global_rule_files.clear();
        without_rules.isobar.slo_files.clear();
        let alerting_error = match load(&without_rules) {
            Ok(prepared) => {
                tracing::warn!(%error, "ignoring invalid rules, which this node does not evaluate");
                return Ok(prepared);
            }
            Err(error) => error,
        };

        let mut bare = without_rules;
        bare.isobar.alertmanager_file = None;
        bare.isobar.alerting = Default::default();
        bare.alerting_parts.clear();
        // An error that remains is in the main configuration file.
        let prepared = self.rules.load_rule_and_alerting_config(&bare)?;
        tracing::warn!(
            error = %alerting_error,
            "ignoring an invalid Alertmanager configuration; this node sends built-in alerts with the previous one, if any"
        );
        let previous = self.last_valid_rules.lock().clone();
        Ok(previous
            .and_then(|config| load(&config).ok())
            .unwrap_or(prepared))
    }
}

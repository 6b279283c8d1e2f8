//! The feature names of `--enable-feature`, which are the same as in Prometheus. Some enable a
//! feature, others are accepted without effect. Unknown names cause a warning, as in Prometheus.

use api::OtlpDeltaMode;

/// The features that `--enable-feature` turns on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EnabledFeatures {
    /// The syntax that the parser accepts beyond stable PromQL.
    pub parser: promql::ParseOptions,
    /// The enabled PromQL engine features, which change query results.
    pub engine: engine::Features,
    /// Whether the query limits of the `global` section apply.
    pub query_cost: bool,
    /// Whether the configuration is reloaded when it changes.
    pub auto_reload: bool,
    /// Whether `otlp-deltatocumulative` was given, which converts OTLP deltas to cumulative values.
    /// A node that stores samples does so by default.
    pub otlp_accumulate: bool,
    /// Whether `otlp-native-delta-ingestion` was given, which ingests OTLP deltas unconverted.
    pub otlp_native_delta: bool,
}

impl EnabledFeatures {
    /// Returns how a node or an agent handles OTLP deltas. Fails if both delta features are
    /// enabled, as Prometheus does.
    pub fn otlp_delta_mode(&self, is_agent: bool) -> Result<OtlpDeltaMode, &'static str> {
        match (self.otlp_accumulate, self.otlp_native_delta) {
            (true, true) => Err(
                "cannot enable otlp-deltatocumulative and otlp-native-delta-ingestion features at the same time",
            ),
            (false, true) => Ok(OtlpDeltaMode::Native),
            _ if is_agent => Ok(OtlpDeltaMode::Reject),
            _ => Ok(OtlpDeltaMode::Accumulate),
        }
    }
}

/// Features that are always enabled, both in Prometheus 3.16 and in Isobar.
const ALWAYS_ON: &[&str] = &[
    "promql-duration-expr",
    "promql-extended-range-selectors",
    "ooo-native-histograms",
    "native-histograms",
];

/// Prometheus feature names that are accepted without effect, because Isobar implements the
/// affected components differently.
const WITHOUT_EFFECT: &[&str] = &[
    "delayed-compaction",
    "exemplar-storage",
    "extra-scrape-metrics",
    "fast-startup",
    "histograms-st-encoding",
    "old-ui",
    "search-api",
    "st-synthesis",
    "xor2-encoding",
    "memory-snapshot-on-shutdown",
    "concurrent-rule-eval",
    "created-timestamp-zero-ingestion",
    "st-storage",
    "metadata-wal-records",
    "promql-per-step-stats",
    "zstd-scrape",
    "openmetrics2",
    "use-uncached-io",
];

/// Returns the features that `names` enable, and a warning for each name that is unknown or has no
/// effect.
pub fn parse_feature_flags(names: &[String]) -> (EnabledFeatures, Vec<String>) {
    let mut enabled = EnabledFeatures::default();
    let mut warnings = Vec::new();
    for name in names
        .iter()
        .map(|name| name.trim())
        .filter(|name| !name.is_empty())
    {
        match name {
            "promql-experimental-functions" => enabled.parser.experimental_functions = true,
            "promql-binop-fill-modifiers" => enabled.parser.fill_modifiers = true,
            "promql-unquoted-utf8-names" => enabled.parser.unquoted_utf8_names = true,
            "promql-delayed-name-removal" => enabled.engine.delayed_name_removal = true,
            "type-and-unit-labels" => enabled.engine.type_and_unit_labels = true,
            "use-start-timestamps" => enabled.engine.use_start_timestamps = true,
            "query-cost" => enabled.query_cost = true,
            "otlp-deltatocumulative" => enabled.otlp_accumulate = true,
            "otlp-native-delta-ingestion" => enabled.otlp_native_delta = true,
            "auto-reload-config" => {
                enabled.auto_reload = true;
                warnings
                    .push("feature auto-reload-config is now a flag: --config.auto-reload".into());
            }
            feature if ALWAYS_ON.contains(&feature) => {
                warnings.push(format!(
                    "feature {feature} is always enabled: the name has no effect"
                ));
            }
            feature if WITHOUT_EFFECT.contains(&feature) => {
                warnings.push(format!("feature {feature} has no effect"));
            }
            unknown => warnings.push(format!("unknown option for --enable-feature: {unknown}")),
        }
    }
    (enabled, warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn feature_flags_select_the_otlp_delta_mode() {
        let modes = |names: &str| {
            let (enabled, warnings) =
                parse_feature_flags(&names.split(',').map(str::to_owned).collect::<Vec<_>>());
            assert!(warnings.is_empty(), "{warnings:?}");
            [false, true].map(|is_agent| enabled.otlp_delta_mode(is_agent).ok())
        };
        for names in ["", "otlp-deltatocumulative"] {
            assert_eq!(
                modes(names),
                [Some(OtlpDeltaMode::Accumulate), Some(OtlpDeltaMode::Reject)]
            );
        }
        assert_eq!(
            modes("otlp-native-delta-ingestion"),
            [Some(OtlpDeltaMode::Native); 2]
        );
        assert_eq!(
            modes("otlp-native-delta-ingestion,otlp-deltatocumulative"),
            [None; 2]
        );
    }

    #[test]
    fn known_feature_names_are_enabled_and_others_cause_warnings() {
        let names = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let (enabled, warnings) = parse_feature_flags(&names(&[
            "promql-experimental-functions",
            "promql-duration-expr",
            "exemplar-storage",
            "no-such-thing",
            "",
        ]));

        assert!(enabled.parser.experimental_functions && !enabled.parser.fill_modifiers);
        assert_eq!(
            warnings,
            [
                "feature promql-duration-expr is always enabled: the name has no effect",
                "feature exemplar-storage has no effect",
                "unknown option for --enable-feature: no-such-thing",
            ]
        );
    }
}

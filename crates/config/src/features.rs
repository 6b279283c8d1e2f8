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
    /// The features that change which samples a scrape yields.
    pub scrape: scrape::Features,
    /// The defaults that the features give to the `global` section.
    pub defaults: FeatureDefaults,
    /// Whether new and reset counters get a zero at their start timestamp.
    pub zero_at_start: bool,
    /// Whether the configuration is reloaded when it changes.
    pub auto_reload: bool,
    /// Whether `otlp-deltatocumulative` was given, which converts OTLP deltas to cumulative values.
    /// A node that stores samples does so by default.
    pub otlp_accumulate: bool,
    /// Whether `otlp-native-delta-ingestion` was given, which ingests OTLP deltas unconverted.
    pub otlp_native_delta: bool,
}

/// The defaults of the `global` section that feature flags change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FeatureDefaults {
    /// The default of `extra_scrape_metrics`.
    pub extra_scrape_metrics: bool,
    /// Whether `scrape_protocols` prefers protobuf, in which start timestamps are cheapest.
    pub prefer_protobuf: bool,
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

/// Features that Isobar has without a flag.
const ALWAYS_ON: &[&str] = &[
    "promql-duration-expr",
    "promql-extended-range-selectors",
    "ooo-native-histograms",
    "concurrent-rule-eval",
    "exemplar-storage",
    "metadata-wal-records",
    "promql-per-step-stats",
    "search-api",
];

/// Prometheus feature names that are accepted without effect, because Isobar implements the
/// affected components differently.
const WITHOUT_EFFECT: &[&str] = &[
    "delayed-compaction",
    "fast-startup",
    "histograms-st-encoding",
    "old-ui",
    "xor2-encoding",
    "memory-snapshot-on-shutdown",
    "zstd-scrape",
    "openmetrics2",
    "use-uncached-io",
];

/// Returns a warning for each of `names` that has an effect only on a node that stores samples.
pub(crate) fn features_without_effect_on_agents(names: &[String]) -> Vec<String> {
    let warning = |name: &String| match name.trim() {
        "otlp-deltatocumulative" => {
            Some("feature otlp-deltatocumulative has no effect on an agent: it rejects OTLP deltas")
        }
        "created-timestamp-zero-ingestion" => Some(
            "feature created-timestamp-zero-ingestion adds no zeros on an agent: it forwards start timestamps with remote write 2.0, and the receiver adds them",
        ),
        _ => None,
    };
    names
        .iter()
        .filter_map(warning)
        .map(str::to_owned)
        .collect()
}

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
            "type-and-unit-labels" => {
                enabled.engine.type_and_unit_labels = true;
                enabled.scrape.type_and_unit_labels = true;
            }
            "st-storage" | "created-timestamp-zero-ingestion" => {
                enabled.scrape.created_lines_as_starts = true;
                enabled.defaults.prefer_protobuf = true;
                enabled.zero_at_start |= name != "st-storage";
            }
            "st-synthesis" => enabled.scrape.synthesize_starts = true,
            "extra-scrape-metrics" => enabled.defaults.extra_scrape_metrics = true,
            "native-histograms" => warnings.push(
                "feature native-histograms has no effect: to scrape native histograms, set scrape_native_histograms: true".into(),
            ),
            "use-start-timestamps" => enabled.engine.use_start_timestamps = true,
            "query-cost" => enabled.query_cost = true,
            "otlp-deltatocumulative" => enabled.otlp_accumulate = true,
            "otlp-native-delta-ingestion" => enabled.otlp_native_delta = true,
            "auto-reload-config" => enabled.auto_reload = true,
            feature if ALWAYS_ON.contains(&feature) => {}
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
    fn reference_says_which_features_have_no_effect() {
        let page = include_str!("../../../docs/reference/feature-flags.md");
        let (tables, _) = page.split_once("## Start timestamps").unwrap();
        let (effective, rest) = tables.split_once("## Without effect").unwrap();
        for (section, has_warning) in [(effective, false), (rest, true)] {
            let cells = section.lines().filter(|line| line.starts_with("| `"));
            let cells = cells.filter_map(|row| row.split('|').nth(1));
            for name in cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)) {
                let (_, warnings) = parse_feature_flags(&[name.to_owned()]);
                assert!(!warnings.concat().contains("unknown"), "{name}");
                assert_eq!(!warnings.is_empty(), has_warning, "{name}");
            }
        }
    }

    #[test]
    fn known_feature_names_are_enabled_and_others_cause_warnings() {
        let names = |list: &[&str]| list.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>();
        let (enabled, warnings) = parse_feature_flags(&names(&[
            "promql-experimental-functions",
            "promql-duration-expr",
            "old-ui",
            "no-such-thing",
            "",
        ]));

        assert!(enabled.parser.experimental_functions && !enabled.parser.fill_modifiers);
        assert_eq!(
            warnings,
            [
                "feature old-ui has no effect",
                "unknown option for --enable-feature: no-such-thing",
            ]
        );
    }
}

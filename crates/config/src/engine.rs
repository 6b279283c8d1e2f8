//! Reads the configuration sections about the server itself: `runtime`, `storage` and `otlp`.

use std::collections::BTreeSet;

use api::{OtlpPromote, OtlpSettings, OtlpStrategy};
use model::relabel::NameScheme;

use crate::effective::EffectiveValue;
use crate::section::Section;

/// `storage.tsdb.retention` of the configuration file, which overrides the retention flags. Missing
/// keys are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FileRetention {
    /// How long samples are kept, in ms; 0 = forever.
    pub time_ms: i64,
    /// The maximum number of bytes that a node keeps; 0 = no limit.
    pub size_bytes: u64,
    /// The maximum percentage of the file system that a node uses; 0 = no limit. Takes precedence
    /// over `size_bytes`.
    pub percentage: f64,
}

/// Validates the `runtime` section, none of whose keys has an effect in Isobar.
pub(crate) fn read_runtime_section(top: &mut Section<'_>) {
    let Some(mut runtime) = top.subsection("runtime") else {
        return;
    };
    runtime.record_key_without_effect("gogc");
    runtime.record_key_without_effect("log_level");
    runtime.read_unvalidated_value("gogc");
    runtime.read_enum_string("log_level", &["debug", "info", "warn", "error"]);
    let effective = runtime.into_effective_config();
    top.record_effective_value("runtime", effective);
}

/// The keys of the `storage` section that have an effect.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Storage {
    /// The `tsdb.retention` settings, or `None` if the configuration file has none.
    pub retention: Option<FileRetention>,
    /// The maximum number of exemplars that a node keeps for queries; 0 = none.
    pub max_exemplars: usize,
    /// `tsdb.out_of_order_time_window` in ms, if the file sets it; 0 = no out-of-order samples.
    pub out_of_order_window_ms: Option<i64>,
}

impl Default for Storage {
    fn default() -> Self {
        // The default of `max_exemplars` is the same as in Prometheus.
        Self {
            retention: None,
            max_exemplars: 100_000,
            out_of_order_window_ms: None,
        }
    }
}

pub(crate) fn read_storage_section(top: &mut Section<'_>) -> Storage {
    let mut settings = Storage::default();
    let Some(mut storage) = top.subsection("storage") else {
        return settings;
    };

    if let Some(mut tsdb) = storage.subsection("tsdb") {
        for key in ["stale_series_compaction_threshold", "chunk_encoding"] {
            tsdb.record_key_without_effect(key);
        }

        // Unlike in Prometheus, an out-of-order window of 0 differs from an unset one, so 0 is also
        // recorded in the effective configuration.
        let key = "out_of_order_time_window";
        let window = tsdb.read_raw_duration(key).unwrap_or(0);
        if tsdb.has_value(key) {
            settings.out_of_order_window_ms = Some(window);
            tsdb.record_effective_value(
                key,
                EffectiveValue::Text(model::time::format_duration(window)),
            );
        }

        tsdb.read_float("stale_series_compaction_threshold");
        if let Some(mut encoding) = tsdb.subsection("chunk_encoding") {
            encoding.read_enum_string("floats", &["xor", "xor2"]);
            let effective = encoding.into_effective_config();
            tsdb.record_effective_value("chunk_encoding", effective);
        }

        if let Some(retention) = tsdb.subsection("retention") {
            let effective = read_retention(retention, &mut settings.retention);
            tsdb.record_effective_value("retention", effective);
        }
        let effective = tsdb.into_effective_config();
        storage.record_effective_value("tsdb", effective);
    }

    if let Some(mut exemplars) = storage.subsection("exemplars") {
        // As in Prometheus, `max_exemplars` is 0 if it is negative or missing from the `exemplars`
        // section.
        let max = exemplars
            .read_raw_text("max_exemplars")
            .filter(|text| !text.is_empty());
        let max = max
            .map_or(Ok(0), |text| text.parse::<i64>())
            .unwrap_or_else(|_| {
                exemplars.report_validation_error(
                    "max_exemplars",
                    "storage.exemplars.max_exemplars must be an integer",
                );
                0
            });
        settings.max_exemplars = usize::try_from(max).unwrap_or(0);
        if max > 0 {
            exemplars.record_effective_value(
                "max_exemplars",
                EffectiveValue::Number(max.unsigned_abs()),
            );
        }
        let effective = exemplars.into_effective_config();
        storage.record_effective_value("exemplars", effective);
    }

    let effective = storage.into_effective_config();
    top.record_effective_value("storage", effective);
    settings
}

fn read_retention(
    mut retention: Section<'_>,
    file_retention: &mut Option<FileRetention>,
) -> EffectiveValue {
    let percentage = retention.read_float("percentage").unwrap_or(0.0);
    if !(0.0..=100.0).contains(&percentage) {
        let message = format!(
            "'storage.tsdb.retention.percentage' must be in the range [0, 100], got {percentage}"
        );
        retention.report_validation_error("percentage", message);
    }
    *file_retention = Some(FileRetention {
        time_ms: retention.read_duration_or("time", 0),
        size_bytes: retention.read_size_or("size", 0),
        percentage,
    });
    retention.into_effective_config()
}

pub(crate) fn read_otlp_section(top: &mut Section<'_>, scheme: NameScheme) -> OtlpSettings {
    let mut settings = OtlpSettings::default();
    let Some(mut otlp) = top.subsection("otlp") else {
        return settings;
    };

    let promote_all = otlp.read_bool_or_false("promote_all_resource_attributes");
    let promoted = otlp.read_text_list("promote_resource_attributes");
    let ignored = otlp.read_text_list("ignore_resource_attributes");
    for (key, names) in [
        ("promote_resource_attributes", &promoted),
        ("ignore_resource_attributes", &ignored),
    ] {
        let mut seen = BTreeSet::new();
        for name in names.iter().map(|name| name.trim()) {
            if name.is_empty() {
                otlp.report_validation_error(key, "empty OTel resource attribute");
            } else if !seen.insert(name) {
                otlp.report_validation_error(
                    key,
                    format!("duplicated OTel resource attribute {name:?}"),
                );
            }
        }
    }

    if promote_all && !promoted.is_empty() {
        let message = "'promote_all_resource_attributes' and 'promote_resource_attributes' cannot be configured simultaneously";
        otlp.report_validation_error("promote_resource_attributes", message);
    }
    if !promote_all && !ignored.is_empty() {
        let message = "'ignore_resource_attributes' cannot be configured unless 'promote_all_resource_attributes' is true";
        otlp.report_validation_error("ignore_resource_attributes", message);
    }

    let trimmed = |names: &[String]| names.iter().map(|name| name.trim().to_owned()).collect();
    settings.promote = if promote_all {
        OtlpPromote::AllExcept(trimmed(&ignored))
    } else {
        OtlpPromote::Only(trimmed(&promoted))
    };

    let names = OtlpStrategy::ALL.map(OtlpStrategy::name);
    if let Some(name) = otlp.read_enum_string("translation_strategy", &names) {
        settings.strategy = OtlpStrategy::ALL
            .into_iter()
            .find(|strategy| strategy.name() == name)
            .unwrap_or_default();
        if !settings.strategy.escapes_names() && scheme == NameScheme::Legacy {
            let message =
                format!("OTLP translation strategy {name:?} is not allowed when UTF8 is disabled");
            otlp.report_validation_error("translation_strategy", message);
        }
    }

    settings.keep_identifying = otlp.read_bool_or_false("keep_identifying_resource_attributes");
    settings.convert_histograms = otlp.read_bool_or_false("convert_histograms_to_nhcb");
    settings.promote_scope = otlp.read_bool_or_false("promote_scope_metadata");
    settings.sanitize_underscore =
        otlp.read_bool_omitting_default("label_name_underscore_sanitization", true);
    settings.keep_underscores =
        otlp.read_bool_omitting_default("label_name_preserve_multiple_underscores", true);

    let effective = otlp.into_effective_config();
    top.record_effective_value("otlp", effective);
    settings
}

//! Sections about the server itself: `runtime`, `storage`, `otlp`.

use std::collections::BTreeSet;

use api::{OtlpPromote, OtlpSettings, OtlpStrategy};
use model::relabel::NameScheme;

use crate::effective::EffectiveValue;
use crate::section::Section;

/// `storage.tsdb.retention`, where the file has it; flags say nothing then. What is missing in it is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FileRetention {
    /// How long samples are kept, ms; 0 = for ever.
    pub time_ms: i64,
    /// Most bytes that a node keeps; 0 = no limit.
    pub size_bytes: u64,
    /// Most of the file system that a node keeps, %; 0 = no limit. Goes before `size_bytes`.
    pub percentage: f64,
}

/// Reads `runtime`: nothing of it has a meaning here.
pub(crate) fn runtime(top: &mut Section<'_>) {
    let Some(mut runtime) = top.section("runtime") else { return };
    runtime.not_active("gogc");
    runtime.not_active("log_level");
    runtime.opaque("gogc");
    runtime.one_of("log_level", &["debug", "info", "warn", "error"]);
    let out = runtime.finish();
    top.put("runtime", out);
}

/// The section `storage`, as far as it has an effect.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Storage {
    /// Retention, where the file states it.
    pub retention: Option<FileRetention>,
    /// Exemplars that a node keeps for queries; 0 = none.
    pub max_exemplars: usize,
    /// `tsdb.out_of_order_time_window`, ms, where the file states it; 0 = no out-of-order samples.
    pub out_of_order_window_ms: Option<i64>,
}

impl Default for Storage {
    fn default() -> Self {
        // Upstream's default.
        Self { retention: None, max_exemplars: 100_000, out_of_order_window_ms: None }
    }
}

/// Reads `storage`.
pub(crate) fn storage(top: &mut Section<'_>) -> Storage {
    let mut found = Storage::default();
    let Some(mut storage) = top.section("storage") else { return found };
    if let Some(mut tsdb) = storage.section("tsdb") {
        for key in ["stale_series_compaction_threshold", "chunk_encoding"] {
            tsdb.not_active(key);
        }
        // Unlike in Prometheus, 0 is not the same as unset, so it is put out too.
        let key = "out_of_order_time_window";
        let window = tsdb.raw_duration(key).unwrap_or(0);
        if tsdb.has(key) {
            found.out_of_order_window_ms = Some(window);
            tsdb.put(key, EffectiveValue::Text(model::time::format_duration(window)));
        }
        tsdb.float("stale_series_compaction_threshold");
        if let Some(mut encoding) = tsdb.section("chunk_encoding") {
            encoding.one_of("floats", &["xor", "xor2"]);
            let out = encoding.finish();
            tsdb.put("chunk_encoding", out);
        }
        if let Some(retention) = tsdb.section("retention") {
            let out = read_retention(retention, &mut found.retention);
            tsdb.put("retention", out);
        }
        let out = tsdb.finish();
        storage.put("tsdb", out);
    }
    if let Some(mut exemplars) = storage.section("exemplars") {
        // As upstream has it, less than 0 means 0, and so does a section without the key.
        let max = exemplars.raw("max_exemplars").filter(|text| !text.is_empty());
        let max = max.map_or(Ok(0), |text| text.parse::<i64>()).unwrap_or_else(|_| {
            exemplars.problem("max_exemplars", "storage.exemplars.max_exemplars must be an integer");
            0
        });
        found.max_exemplars = usize::try_from(max).unwrap_or(0);
        if max > 0 {
            exemplars.put("max_exemplars", EffectiveValue::Number(max.unsigned_abs()));
        }
        let out = exemplars.finish();
        storage.put("exemplars", out);
    }
    let out = storage.finish();
    top.put("storage", out);
    found
}

fn read_retention(mut retention: Section<'_>, found: &mut Option<FileRetention>) -> EffectiveValue {
    let percentage = retention.float("percentage").unwrap_or(0.0);
    if !(0.0..=100.0).contains(&percentage) {
        let message =
            format!("'storage.tsdb.retention.percentage' must be in the range [0, 100], got {percentage}");
        retention.problem("percentage", message);
    }
    *found = Some(FileRetention {
        time_ms: retention.duration_or("time", 0),
        size_bytes: retention.size_or("size", 0),
        percentage,
    });
    retention.finish()
}

/// Reads `otlp`.
pub(crate) fn otlp(top: &mut Section<'_>, scheme: NameScheme) -> OtlpSettings {
    let mut settings = OtlpSettings::default();
    let Some(mut otlp) = top.section("otlp") else { return settings };
    let all = otlp.flag("promote_all_resource_attributes");
    let promoted = otlp.texts("promote_resource_attributes");
    let ignored = otlp.texts("ignore_resource_attributes");
    for (key, names) in [("promote_resource_attributes", &promoted), ("ignore_resource_attributes", &ignored)]
    {
        let mut seen = BTreeSet::new();
        for name in names.iter().map(|name| name.trim()) {
            if name.is_empty() {
                otlp.problem(key, "empty OTel resource attribute");
            } else if !seen.insert(name) {
                otlp.problem(key, format!("duplicated OTel resource attribute {name:?}"));
            }
        }
    }
    if all && !promoted.is_empty() {
        let message = "'promote_all_resource_attributes' and 'promote_resource_attributes' cannot be configured simultaneously";
        otlp.problem("promote_resource_attributes", message);
    }
    if !all && !ignored.is_empty() {
        let message = "'ignore_resource_attributes' cannot be configured unless 'promote_all_resource_attributes' is true";
        otlp.problem("ignore_resource_attributes", message);
    }
    let trimmed = |names: &[String]| names.iter().map(|name| name.trim().to_owned()).collect();
    settings.promote =
        if all { OtlpPromote::AllExcept(trimmed(&ignored)) } else { OtlpPromote::Only(trimmed(&promoted)) };
    let names = OtlpStrategy::ALL.map(OtlpStrategy::name);
    if let Some(name) = otlp.one_of("translation_strategy", &names) {
        settings.strategy =
            OtlpStrategy::ALL.into_iter().find(|strategy| strategy.name() == name).unwrap_or_default();
        if !settings.strategy.escapes() && scheme == NameScheme::Legacy {
            let message = format!("OTLP translation strategy {name:?} is not allowed when UTF8 is disabled");
            otlp.problem("translation_strategy", message);
        }
    }
    settings.keep_identifying = otlp.flag("keep_identifying_resource_attributes");
    settings.convert_histograms = otlp.flag("convert_histograms_to_nhcb");
    settings.promote_scope = otlp.flag("promote_scope_metadata");
    settings.sanitize_underscore = otlp.bool_unless_absent("label_name_underscore_sanitization", true);
    settings.keep_underscores = otlp.bool_unless_absent("label_name_preserve_multiple_underscores", true);
    let out = otlp.finish();
    top.put("otlp", out);
    settings
}

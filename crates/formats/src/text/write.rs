//! Writes expositions in Prometheus's text format, and converts OpenMetrics text to that format for
//! clients that accept no other.

use std::collections::HashSet;

use model::MetricKind;

use super::{Entry, Parser, TextFormat};
use crate::{DecodeError, format_float};

/// Writes Prometheus's text format 0.0.4. Names outside the legacy character set are quoted.
#[derive(Clone, Debug, Default)]
pub struct TextWriter {
    out: String,
}

impl TextWriter {
    /// Creates a writer with an empty exposition.
    pub fn new() -> Self {
        Self::default()
    }

    /// Writes the `TYPE` line of a family, preceded by its `HELP` line unless `help` is empty.
    pub fn write_family(&mut self, name: &str, kind: MetricKind, help: &str) {
        if !help.is_empty() {
            self.out.push_str("# HELP ");
            self.write_name_quoted_if_needed(name);
            self.out.push(' ');
            self.write_escaped_string(help, false);
            self.out.push('\n');
        }
        self.out.push_str("# TYPE ");
        self.write_name_quoted_if_needed(name);
        self.out.push(' ');
        self.out.push_str(prometheus_type_name(kind));
        self.out.push('\n');
    }

    /// Writes a sample line. `labels` excludes the metric name, and `timestamp` is in milliseconds.
    pub fn write_sample<'l>(
        &mut self,
        name: &str,
        labels: impl IntoIterator<Item = (&'l str, &'l str)>,
        value: f64,
        timestamp: Option<i64>,
    ) {
        self.write_metric_name_and_labels(name, labels);
        self.write_value_and_timestamp(value, timestamp);
    }

    /// Writes the `TYPE` line of a family in OpenMetrics syntax.
    pub(crate) fn write_openmetrics_family(&mut self, name: &str, kind: MetricKind) {
        self.out.push_str("# TYPE ");
        self.write_name_quoted_if_needed(name);
        self.out.push(' ');
        self.out.push_str(kind.as_str());
        self.out.push('\n');
    }

    /// Writes a sample line in OpenMetrics syntax, converting `timestamp` from milliseconds to
    /// seconds.
    pub(crate) fn write_openmetrics_sample<'l>(
        &mut self,
        name: &str,
        labels: impl IntoIterator<Item = (&'l str, &'l str)>,
        value: f64,
        timestamp: i64,
    ) {
        self.write_metric_name_and_labels(name, labels);
        self.out.push(' ');
        self.out.push_str(&format_float(value));
        self.out.push(' ');

        if timestamp < 0 {
            self.out.push('-');
        }
        let ms = timestamp.unsigned_abs();
        self.out.push_str(&(ms / 1_000).to_string());
        if !ms.is_multiple_of(1_000) {
            let fraction = format!(".{:03}", ms % 1_000);
            self.out.push_str(fraction.trim_end_matches('0'));
        }
        self.out.push('\n');
    }

    fn write_metric_name_and_labels<'l>(
        &mut self,
        name: &str,
        labels: impl IntoIterator<Item = (&'l str, &'l str)>,
    ) {
        let is_legacy = is_legacy_name(name);
        if is_legacy {
            self.out.push_str(name);
        } else {
            self.out.push('{');
            self.write_name_quoted_if_needed(name);
        }

        let mut needs_open_brace = is_legacy;
        for (label, text) in labels {
            self.out.push(if needs_open_brace { '{' } else { ',' });
            needs_open_brace = false;
            if is_legacy_name(label) && !label.contains(':') {
                self.out.push_str(label);
            } else {
                self.write_quoted_string(label);
            }
            self.out.push('=');
            self.write_quoted_string(text);
        }
        if !needs_open_brace {
            self.out.push('}');
        }
    }

    /// Returns the exposition text that has been written.
    pub fn into_text(self) -> String {
        self.out
    }

    fn write_value_and_timestamp(&mut self, value: f64, timestamp: Option<i64>) {
        self.out.push(' ');
        self.out.push_str(&format_float(value));
        if let Some(timestamp) = timestamp {
            self.out.push(' ');
            self.out.push_str(&timestamp.to_string());
        }
        self.out.push('\n');
    }

    fn write_name_quoted_if_needed(&mut self, name: &str) {
        if is_legacy_name(name) {
            self.out.push_str(name);
        } else {
            self.write_quoted_string(name);
        }
    }

    fn write_quoted_string(&mut self, text: &str) {
        self.out.push('"');
        self.write_escaped_string(text, true);
        self.out.push('"');
    }

    fn write_escaped_string(&mut self, text: &str, escape_quotes: bool) {
        for c in text.chars() {
            match c {
                '\\' => self.out.push_str("\\\\"),
                '\n' => self.out.push_str("\\n"),
                '"' if escape_quotes => self.out.push_str("\\\""),
                c => self.out.push(c),
            }
        }
    }
}

/// Converts OpenMetrics text to Prometheus's text format. Counters get `_total` in their `TYPE`
/// line, units and exemplars are dropped, and unsupported types are mapped to the closest supported
/// one. Fails if `body` cannot be parsed.
pub fn openmetrics_to_text(body: &[u8]) -> Result<String, DecodeError> {
    let mut writer = TextWriter {
        out: String::with_capacity(body.len()),
    };
    let mut parser = Parser::new(body, TextFormat::OpenMetrics);
    // `HELP` may come before or after `TYPE`. The family's name depends on its type, so the help
    // text is held back until then.
    let mut pending_help: Option<(String, String)> = None;
    let mut typed_families = HashSet::new();

    while let Some(entry) = parser.next()? {
        match entry {
            Entry::Help { family, help } => {
                if let Some((family, help)) = pending_help.replace((
                    family.to_unescaped().into_owned(),
                    help.to_unescaped().into_owned(),
                )) && !typed_families.contains(&family)
                {
                    writer.write_family(&family, MetricKind::Unknown, &help);
                }
            }
            Entry::Type { family, kind } => {
                let family = family.to_unescaped().into_owned();
                let help = pending_help
                    .take_if(|(name, _)| *name == family)
                    .map(|(_, help)| help)
                    .unwrap_or_default();
                let suffix = match kind {
                    MetricKind::Counter => "_total",
                    MetricKind::Info => "_info",
                    _ => "",
                };
                writer.write_family(&format!("{family}{suffix}"), kind, &help);
                typed_families.insert(family);
            }
            Entry::Unit { .. } => {}
            Entry::Series(entry) => {
                writer.out.push_str(entry.series);
                writer.write_value_and_timestamp(entry.value, entry.timestamp);
            }
        }
    }
    Ok(writer.into_text())
}

fn prometheus_type_name(kind: MetricKind) -> &'static str {
    match kind {
        MetricKind::Counter => "counter",
        MetricKind::Gauge | MetricKind::Info | MetricKind::StateSet => "gauge",
        MetricKind::Histogram => "histogram",
        MetricKind::Summary => "summary",
        MetricKind::GaugeHistogram | MetricKind::Unknown => "untyped",
    }
}

fn is_legacy_name(name: &str) -> bool {
    let mut bytes = name.bytes();
    bytes
        .next()
        .is_some_and(|b| b.is_ascii_alphabetic() || b == b'_' || b == b':')
        && bytes.all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b':')
}

//! Reads a text exposition into metric families, for `isobar check metrics`. It accepts what a scrape accepts, except for
//! the contradictions that promtool rejects too.

use std::collections::BTreeMap;

use formats::DecodeError;
use formats::text::{Entry, Parser, TextFormat, decode_series_labels};
use model::{Labels, LabelsBuilder, METRIC_NAME, MetricKind};

/// The samples of one metric name. Those of a histogram or summary include `_sum`, `_count` and `_bucket`.
#[derive(Debug, Default)]
pub(super) struct Family {
    /// `None` before a TYPE line or a sample.
    pub(super) kind: Option<MetricKind>,
    pub(super) has_help: bool,
    /// How often each label set occurs. A histogram or summary counts once, without `le` or `quantile`.
    pub(super) metrics: BTreeMap<Labels, usize>,
    /// The number of samples in the exposition.
    pub(super) series: usize,
}

/// Parses an exposition and returns the families that have samples, by name. Errors include the
/// line number.
pub(super) fn parse_families(text: &[u8]) -> Result<BTreeMap<String, Family>, String> {
    let at_line = |line: usize, problem: &str| format!("text format parsing error in line {line}: {problem}");
    let at_offset = |offset: usize, problem: &str| {
        let before = &text[..offset.min(text.len()).saturating_sub(1)];
        at_line(before.split(|byte| *byte == b'\n').count(), problem)
    };

    let mut parser = Parser::new(text, TextFormat::Prometheus);
    let mut families = BTreeMap::new();
    loop {
        match parser.next() {
            Ok(Some(entry)) => {
                add_entry(&mut families, &entry).map_err(|problem| at_offset(parser.offset(), &problem))?
            }
            Ok(None) => break,
            Err(DecodeError::Text { line, problem }) => return Err(at_line(line, &problem)),
            Err(error) => return Err(error.to_string()),
        }
    }

    if !text.rsplit(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii().is_empty() {
        return Err(at_offset(text.len(), "unexpected end of input stream"));
    }
    families.retain(|_, family| family.series > 0);
    Ok(families)
}

fn add_entry(families: &mut BTreeMap<String, Family>, entry: &Entry<'_>) -> Result<(), String> {
    match entry {
        Entry::Help { family, help } if !help.raw().trim().is_empty() => {
            let (name, family) = get_or_create_family(families, &family.unescaped());
            if std::mem::replace(&mut family.has_help, true) {
                return Err(format!("second HELP line for metric name {name:?}"));
            }
        }
        Entry::Type { family, kind } => {
            let (name, family) = get_or_create_family(families, &family.unescaped());
            if family.kind.replace(*kind).is_some() {
                return Err(format!(
                    "second TYPE line for metric name {name:?}, or TYPE reported after samples"
                ));
            }
        }
        Entry::Series(series) => {
            let mut builder = LabelsBuilder::new();
            decode_series_labels(series.series, MetricKind::Unknown, &mut builder)
                .map_err(|error| error.to_string())?;
            let labels = builder.build().map_err(|error| error.to_string())?;
            let (_, family) = get_or_create_family(families, labels.metric_name());

            let boundary = match *family.kind.get_or_insert(MetricKind::Unknown) {
                MetricKind::Histogram => "le",
                MetricKind::Summary => "quantile",
                _ => "",
            };
            if let Some(value) =
                labels.get(boundary).filter(|value| model::number::parse_float(value).is_err())
            {
                return Err(format!("expected float as value for '{boundary}' label, got {value:?}"));
            }

            let count = family
                .metrics
                .entry(labels.filter_by_name(|name| name != METRIC_NAME && name != boundary))
                .or_default();
            *count = if boundary.is_empty() { *count + 1 } else { 1 };
            family.series += 1;
        }
        Entry::Help { .. } | Entry::Unit { .. } => {}
    }
    Ok(())
}

/// Returns the name and the entry of the family that metric `name` belongs to, creating the family
/// if needed.
fn get_or_create_family<'a>(
    families: &'a mut BTreeMap<String, Family>,
    name: &str,
) -> (String, &'a mut Family) {
    let base = name.rsplit_once('_').filter(|(base, suffix)| {
        let kind = families.get(*base).and_then(|family| family.kind);
        matches!(
            (kind, *suffix),
            (Some(MetricKind::Histogram), "sum" | "count" | "bucket")
                | (Some(MetricKind::Summary), "sum" | "count")
        )
    });
    let name = base.filter(|_| !families.contains_key(name)).map_or(name, |(base, _)| base).to_owned();
    (name.clone(), families.entry(name).or_default())
}

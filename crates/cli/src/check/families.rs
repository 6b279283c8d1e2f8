//! Parses a text exposition into metric families, for `isobar check metrics`. The parser accepts
//! the same input as a scrape, except for the inconsistencies that promtool also rejects.

use std::collections::BTreeMap;

use formats::DecodeError;
use formats::text::{Entry, Parser, TextFormat, decode_series_labels};
use model::{Labels, LabelsBuilder, METRIC_NAME, MetricKind};

/// A metric family: the samples of one metric name. For a histogram or summary, it includes the
/// `_sum`, `_count` and `_bucket` samples.
#[derive(Debug, Default)]
pub(super) struct Family {
    /// The metric type of the family, or `None` until a TYPE line or a sample has been parsed.
    pub(super) kind: Option<MetricKind>,
    pub(super) has_help: bool,
    /// The number of occurrences of each label set in the family. All samples of one histogram or
    /// summary count as one occurrence, without `le` or `quantile`.
    pub(super) label_set_counts: BTreeMap<Labels, usize>,
    /// The number of samples that the family has in the exposition.
    pub(super) sample_count: usize,
}

/// Parses an exposition and returns the families that have samples, by name. Errors include the
/// line number.
pub(super) fn parse_metric_families(text: &[u8]) -> Result<BTreeMap<String, Family>, String> {
    let error_at_line =
        |line: usize, problem: &str| format!("text format parsing error in line {line}: {problem}");
    let error_at_offset = |offset: usize, problem: &str| {
        let before = &text[..offset.min(text.len()).saturating_sub(1)];
        error_at_line(before.split(|byte| *byte == b'\n').count(), problem)
    };

    let mut parser = Parser::new(text, TextFormat::Prometheus);
    let mut families = BTreeMap::new();
    loop {
        match parser.next() {
            Ok(Some(entry)) => add_exposition_line_to_metric_families(&mut families, &entry)
                .map_err(|problem| error_at_offset(parser.byte_offset(), &problem))?,
            Ok(None) => break,
            Err(DecodeError::Text { line, problem }) => return Err(error_at_line(line, &problem)),
            Err(error) => return Err(error.to_string()),
        }
    }

    if !text
        .rsplit(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default()
        .trim_ascii()
        .is_empty()
    {
        return Err(error_at_offset(
            text.len(),
            "unexpected end of input stream",
        ));
    }
    families.retain(|_, family| family.sample_count > 0);
    Ok(families)
}

fn add_exposition_line_to_metric_families(
    families: &mut BTreeMap<String, Family>,
    entry: &Entry<'_>,
) -> Result<(), String> {
    match entry {
        Entry::Help { family, help } if !help.as_escaped_str().trim().is_empty() => {
            let (name, family) = get_or_create_metric_family(families, &family.to_unescaped());
            if std::mem::replace(&mut family.has_help, true) {
                return Err(format!("second HELP line for metric name {name:?}"));
            }
        }
        Entry::Type { family, kind } => {
            let (name, family) = get_or_create_metric_family(families, &family.to_unescaped());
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
            let (_, family) = get_or_create_metric_family(families, labels.metric_name());

            let boundary_label = match *family.kind.get_or_insert(MetricKind::Unknown) {
                MetricKind::Histogram => "le",
                MetricKind::Summary => "quantile",
                _ => "",
            };
            if let Some(value) = labels
                .get(boundary_label)
                .filter(|value| model::number::parse_float(value).is_err())
            {
                return Err(format!(
                    "expected float as value for '{boundary_label}' label, got {value:?}"
                ));
            }

            let count =
                family
                    .label_set_counts
                    .entry(labels.filter_labels_by_name(|name| {
                        name != METRIC_NAME && name != boundary_label
                    }))
                    .or_default();
            *count = if boundary_label.is_empty() {
                *count + 1
            } else {
                1
            };
            family.sample_count += 1;
        }
        Entry::Help { .. } | Entry::Unit { .. } => {}
    }
    Ok(())
}

/// Returns the name and the entry of the family that metric `name` belongs to, creating the family
/// if needed.
fn get_or_create_metric_family<'a>(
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
    let name = base
        .filter(|_| !families.contains_key(name))
        .map_or(name, |(base, _)| base)
        .to_owned();
    (name.clone(), families.entry(name).or_default())
}

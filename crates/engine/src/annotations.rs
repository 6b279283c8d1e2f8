//! The info and warning annotations of a PromQL evaluation, with their positions in the query and
//! Prometheus's wording.

mod reuse;

use std::collections::BTreeMap;

use model::Failure;
use model::number::format_float_in_go_g_format as general;
use model::time::format_rfc3339;
use promql::ast::Span;
use promql::quote::quote_go_string;

use crate::encoding::{Reader, Writer};

/// The severity of an annotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum AnnotationKind {
    /// An info annotation: the query may have a problem.
    Info,
    /// A warning annotation: the result is probably not what the user intended.
    Warning,
}

/// An info or warning about a PromQL query, returned with its result.
#[derive(Clone, Debug, PartialEq)]
pub struct Annotation {
    /// Whether the annotation is an info or a warning.
    pub kind: AnnotationKind,
    /// Prometheus's message without position and details, for example
    /// `PromQL info: metric might not be a counter, …`.
    pub text: String,
    /// The byte range of the query text that the annotation refers to; the end is exclusive.
    pub span: (u32, u32),
    detail: Detail,
}

/// Details that are appended to a message, accumulated over all positions and steps with that
/// message.
#[derive(Clone, Debug, PartialEq)]
enum Detail {
    None,
    ForcedMonotonicity {
        samples: u64,
        first_ms: i64,
        last_ms: i64,
        lowest: f64,
        highest: f64,
        largest_difference: f64,
    },
    Occurrences(u64),
}

impl Annotation {
    /// Formats the message with its details and its position in `query`, as the HTTP API shows it:
    /// `text (line:column)`.
    pub fn format_with_position(&self, query: &str) -> String {
        let offset = (self.span.0 as usize).min(query.len());
        let before = &query.as_bytes()[..offset];
        let line = before.iter().filter(|b| **b == b'\n').count() + 1;
        let column = before
            .iter()
            .rposition(|b| *b == b'\n')
            .map_or(offset, |newline| offset - newline - 1)
            + 1;

        let detail = match &self.detail {
            Detail::None | Detail::Occurrences(0 | 1) => String::new(),
            Detail::Occurrences(count) => format!(" ({count} occurrences)"),
            Detail::ForcedMonotonicity {
                samples,
                first_ms,
                last_ms,
                lowest,
                highest,
                largest_difference,
            } => format!(
                ", from buckets {} to {}, with a max diff of {}, over {samples} samples from {} to {}",
                general(*lowest),
                general(*highest),
                format_two_significant_digits(*largest_difference),
                format_rfc3339(first_ms - first_ms.rem_euclid(1000)),
                format_rfc3339(last_ms - last_ms.rem_euclid(1000)),
            ),
        };
        format!("{}{detail} ({line}:{column})", self.text)
    }

    /// Whether the annotation accumulates details over all its occurrences.
    fn has_accumulated_details(&self) -> bool {
        self.detail != Detail::None
    }

    /// Merges in the position and details of an earlier annotation with the same message.
    fn merge_earlier_occurrence(&mut self, earlier: Self) {
        let evaluation_order = |(start, end): (u32, u32)| (end, u32::MAX - start);
        let is_evaluated_later = evaluation_order(earlier.span) > evaluation_order(self.span);
        if is_evaluated_later != self.has_accumulated_details() {
            self.span = earlier.span;
        }

        match (&mut self.detail, earlier.detail) {
            (Detail::Occurrences(count), Detail::Occurrences(more)) => {
                *count = count.saturating_add(more)
            }
            (
                Detail::ForcedMonotonicity {
                    samples,
                    first_ms,
                    last_ms,
                    lowest,
                    highest,
                    largest_difference,
                },
                Detail::ForcedMonotonicity {
                    samples: more,
                    first_ms: first,
                    last_ms: last,
                    lowest: low,
                    highest: high,
                    largest_difference: difference,
                },
            ) => {
                *samples = samples.saturating_add(more);
                *first_ms = first.min(*first_ms);
                *last_ms = last.max(*last_ms);
                *lowest = low.min(*lowest);
                *highest = high.max(*highest);
                *largest_difference = difference.max(*largest_difference);
            }
            _ => {}
        }
    }
}

/// The annotations of an evaluation, deduplicated by message and ordered by kind and message.
///
/// If a message occurs at several positions, the one that is evaluated last is kept, as in
/// Prometheus: the enclosing expression, or else the one to the right. Annotations that accumulate
/// details keep the first position instead.
#[derive(Clone, Debug, Default)]
pub struct Annotations {
    by_message: BTreeMap<(AnnotationKind, String), Annotation>,
    /// The share of each evaluation time in the infos about forced monotonicity, by message and
    /// without their text. The shares of other nodes are missing.
    forced_by_time: BTreeMap<String, BTreeMap<i64, Annotation>>,
}

impl PartialEq for Annotations {
    fn eq(&self, other: &Self) -> bool {
        self.by_message == other.by_message
    }
}

impl Annotations {
    /// Adds an annotation, deduplicated by its message.
    pub fn add(&mut self, kind: AnnotationKind, text: impl Into<String>, span: Span) {
        self.insert(Annotation {
            kind,
            text: text.into(),
            span: (span.start, span.end),
            detail: Detail::None,
        });
    }

    /// Adds all annotations of `other`. The result does not depend on the order of additions.
    pub fn merge(&mut self, other: Self) {
        for (_, annotation) in other.by_message {
            self.insert(annotation);
        }
        for (text, shares) in other.forced_by_time {
            let merged = self.forced_by_time.entry(text).or_default();
            shares
                .into_iter()
                .for_each(|(time_ms, share)| add_share_of_time(merged, time_ms, share));
        }
    }

    fn insert(&mut self, mut annotation: Annotation) {
        let key = (annotation.kind, annotation.text.clone());
        if let Some(existing) = self.by_message.remove(&key) {
            annotation.merge_earlier_occurrence(existing);
        }
        self.by_message.insert(key, annotation);
    }

    /// Iterates over all annotations, ordered by kind and message.
    pub fn iter(&self) -> impl Iterator<Item = &Annotation> {
        self.by_message.values()
    }

    /// Encodes the annotations as part of a node's partial query result.
    pub(crate) fn encode_into(&self, writer: &mut Writer) {
        writer.write_varint(self.by_message.len() as u64);
        for annotation in self.by_message.values() {
            writer.write_u8(u8::from(annotation.kind == AnnotationKind::Warning));
            writer.write_text(&annotation.text);
            writer.write_varint(annotation.span.0.into());
            writer.write_varint(annotation.span.1.into());
            match &annotation.detail {
                Detail::None => writer.write_u8(0),
                Detail::Occurrences(count) => {
                    writer.write_u8(1);
                    writer.write_varint(*count);
                }
                Detail::ForcedMonotonicity {
                    samples,
                    first_ms,
                    last_ms,
                    lowest,
                    highest,
                    largest_difference,
                } => {
                    writer.write_u8(2);
                    writer.write_varint(*samples);
                    writer.write_signed_varint(*first_ms);
                    writer.write_signed_varint(*last_ms);
                    [lowest, highest, largest_difference]
                        .into_iter()
                        .for_each(|v| writer.write_float(*v));
                }
            }
        }
    }

    /// Decodes annotations that were encoded by [`Annotations::encode_into`].
    pub(crate) fn decode_from(reader: &mut Reader<'_>) -> Result<Self, Failure> {
        let mut annotations = Self::default();
        for _ in 0..reader.read_list_len(5)? {
            let kind = if reader.read_flag()? {
                AnnotationKind::Warning
            } else {
                AnnotationKind::Info
            };
            let text = reader.read_text()?;
            let mut read_offset = || {
                let offset = reader.read_varint()?;
                u32::try_from(offset)
                    .map_err(|_| reader.corruption_error("annotation position exceeds 32 bits"))
            };
            let span = (read_offset()?, read_offset()?);

            let detail = match reader.read_u8()? {
                0 => Detail::None,
                1 => Detail::Occurrences(reader.read_varint()?),
                2 => Detail::ForcedMonotonicity {
                    samples: reader.read_varint()?,
                    first_ms: reader.read_signed_varint()?,
                    last_ms: reader.read_signed_varint()?,
                    lowest: reader.read_float()?,
                    highest: reader.read_float()?,
                    largest_difference: reader.read_float()?,
                },
                _ => return Err(reader.corruption_error("an annotation of an unknown kind")),
            };

            annotations.insert(Annotation {
                kind,
                text,
                span,
                detail,
            });
        }
        Ok(annotations)
    }

    /// Iterates over the warnings only.
    pub fn warnings(&self) -> impl Iterator<Item = &Annotation> {
        self.iter().filter(|a| a.kind == AnnotationKind::Warning)
    }

    /// Iterates over the infos only.
    pub fn infos(&self) -> impl Iterator<Item = &Annotation> {
        self.iter().filter(|a| a.kind == AnnotationKind::Info)
    }

    /// Whether there are no annotations.
    pub fn is_empty(&self) -> bool {
        self.by_message.is_empty()
    }
}

fn add_share_of_time(shares: &mut BTreeMap<i64, Annotation>, time_ms: i64, mut share: Annotation) {
    if let Some(earlier) = shares.remove(&time_ms) {
        share.merge_earlier_occurrence(earlier);
    }
    shares.insert(time_ms, share);
}

/// Formats `value` with two significant digits, like Go's `%.2g`.
fn format_two_significant_digits(value: f64) -> String {
    let magnitude = value.abs();
    let rounded: f64 = format!("{value:.1e}").parse().unwrap_or(value);
    if magnitude.is_finite() && (10.0..1e6).contains(&rounded.abs()) && rounded.abs() >= 100.0 {
        let exponent = rounded.abs().log10().floor();
        let mantissa = rounded / 10f64.powf(exponent);
        return format!(
            "{}e+{exponent:02}",
            general((mantissa * 10.0).round() / 10.0)
        );
    }
    general(rounded)
}

/// An operation on histograms, as named in annotation messages.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Operation {
    Addition,
    Subtraction,
    Aggregation,
}

impl Operation {
    fn as_str(self) -> &'static str {
        match self {
            Self::Addition => "addition",
            Self::Subtraction => "subtraction",
            Self::Aggregation => "aggregation",
        }
    }
}

fn append_metric_name_to_annotation(text: &str, name: &str) -> String {
    if name.is_empty() {
        text.to_owned()
    } else {
        format!("{text} for metric name {}", quote_go_string(name))
    }
}

/// One method for each of Prometheus's annotations.
impl Annotations {
    fn add_warning_annotation(&mut self, text: &str, span: Span) {
        self.add(
            AnnotationKind::Warning,
            format!("PromQL warning: {text}"),
            span,
        );
    }

    fn add_info_annotation(&mut self, text: &str, span: Span) {
        self.add(AnnotationKind::Info, format!("PromQL info: {text}"), span);
    }

    pub(crate) fn add_invalid_quantile_warning(&mut self, q: f64, span: Span) {
        self.add_warning_annotation(
            &format!(
                "quantile value should be between 0 and 1, got {}",
                general(q)
            ),
            span,
        );
    }

    pub(crate) fn add_invalid_ratio_warning(&mut self, got: f64, capped: f64, span: Span) {
        let got = general(got);
        let capped = general(capped);
        self.add_warning_annotation(
            &format!("ratio value should be between -1 and 1, got {got}, capping to {capped}"),
            span,
        );
    }

    pub(crate) fn add_invalid_integral_method_warning(&mut self, got: f64, span: Span) {
        self.add_warning_annotation(
            &format!(
                "integral method should be 0, 1 or 2, got {}, using 2",
                general(got)
            ),
            span,
        );
    }

    pub(crate) fn add_bad_bucket_label_warning(&mut self, name: &str, label: &str, span: Span) {
        let text = format!(
            "bucket label \"le\" is missing or has a malformed value of {}",
            quote_go_string(label)
        );
        self.add_warning_annotation(&append_metric_name_to_annotation(&text, name), span);
    }

    pub(crate) fn add_mixed_floats_histograms_warning(&mut self, name: &str, span: Span) {
        self.add_warning_annotation(
            &format!(
                "encountered a mix of histograms and floats for metric name {}",
                quote_go_string(name)
            ),
            span,
        );
    }

    pub(crate) fn add_mixed_types_in_aggregation_warning(&mut self, span: Span) {
        self.add_warning_annotation(
            "encountered a mix of histograms and floats for aggregation",
            span,
        );
    }

    pub(crate) fn add_mixed_classic_native_warning(&mut self, name: &str, span: Span) {
        self.add_warning_annotation(
            &append_metric_name_to_annotation(
                "vector contains a mix of classic and native histograms",
                name,
            ),
            span,
        );
    }

    pub(crate) fn add_histogram_not_counter_warning(&mut self, name: &str, span: Span) {
        self.add_warning_annotation(
            &format!(
                "this native histogram metric is not a counter: {}",
                quote_go_string(name)
            ),
            span,
        );
    }

    pub(crate) fn add_histogram_not_gauge_warning(&mut self, name: &str, span: Span) {
        self.add_warning_annotation(
            &format!(
                "this native histogram metric is not a gauge: {}",
                quote_go_string(name)
            ),
            span,
        );
    }

    pub(crate) fn add_mixed_bucket_schemas_warning(&mut self, name: &str, span: Span) {
        let text = "vector contains a mix of histograms with exponential and custom buckets schemas for metric name";
        self.add_warning_annotation(&format!("{text} {}", quote_go_string(name)), span);
    }

    pub(crate) fn add_incompatible_buckets_warning(&mut self, operator: &str, span: Span) {
        self.add_warning_annotation(
            &format!("incompatible bucket layout encountered for binary operator {operator}"),
            span,
        );
    }

    pub(crate) fn add_sort_in_range_query_warning(&mut self, span: Span) {
        self.add_warning_annotation(
            "sort is ineffective for range queries since results are always ordered by labels",
            span,
        );
    }

    pub(crate) fn add_counter_reset_collision_warning(&mut self, operation: Operation, span: Span) {
        self.add_warning_annotation(
            &format!(
                "conflicting counter resets during histogram {}",
                operation.as_str()
            ),
            span,
        );
    }

    pub(crate) fn add_start_time_overlap_warning(&mut self, name: &str, span: Span) {
        let text =
            "PromQL warning: sample has start time that overlaps with previous sample timestamp";
        self.insert(Annotation {
            kind: AnnotationKind::Warning,
            text: format!("{text} for metric {}", quote_go_string(name)),
            span: (span.start, span.end),
            detail: Detail::Occurrences(1),
        });
    }

    pub(crate) fn add_possible_non_counter_info(&mut self, name: &str, span: Span) {
        let text =
            "metric might not be a counter, name does not end in _total/_sum/_count/_bucket:";
        self.add_info_annotation(&format!("{text} {}", quote_go_string(name)), span);
    }

    pub(crate) fn add_non_counter_type_label_info(&mut self, name: &str, kind: &str, span: Span) {
        let text = "metric might not be a counter, __type__ label is not set to \"counter\" or \"histogram\"";
        self.add_info_annotation(
            &format!(
                "{text}, got {}: {}",
                quote_go_string(kind),
                quote_go_string(name)
            ),
            span,
        );
    }

    pub(crate) fn add_forced_monotonicity_info(
        &mut self,
        name: &str,
        time_ms: i64,
        forced: crate::quantile::ForcedMonotonicity,
        span: Span,
    ) {
        let text = "PromQL info: input to histogram_quantile needed to be fixed for monotonicity \
                    (see https://prometheus.io/docs/prometheus/latest/querying/functions/#histogram_quantile)";
        let text = append_metric_name_to_annotation(text, name);
        let share = Annotation {
            kind: AnnotationKind::Info,
            text: String::new(),
            span: (span.start, span.end),
            detail: Detail::ForcedMonotonicity {
                samples: 1,
                first_ms: time_ms,
                last_ms: time_ms,
                lowest: forced.lowest,
                highest: forced.highest,
                largest_difference: forced.largest_difference,
            },
        };
        add_share_of_time(
            self.forced_by_time.entry(text.clone()).or_default(),
            time_ms,
            share.clone(),
        );
        self.insert(Annotation { text, ..share });
    }

    pub(crate) fn add_incompatible_types_info(
        &mut self,
        lhs: &str,
        operator: &str,
        rhs: &str,
        span: Span,
    ) {
        let text = "incompatible sample types encountered for binary operator";
        self.add_info_annotation(
            &format!("{text} \"{operator}\": {lhs} {operator} {rhs}"),
            span,
        );
    }

    pub(crate) fn add_histogram_ignored_in_aggregation_info(
        &mut self,
        aggregation: &str,
        span: Span,
    ) {
        self.add_info_annotation(
            &format!("ignored histogram in {aggregation} aggregation"),
            span,
        );
    }

    pub(crate) fn add_histogram_ignored_in_range_info(&mut self, name: &str, span: Span) {
        let text =
            "ignored histograms in a range containing both floats and histograms for metric name";
        self.add_info_annotation(&format!("{text} {}", quote_go_string(name)), span);
    }

    pub(crate) fn add_quantile_nan_result_info(&mut self, name: &str, span: Span) {
        self.add_info_annotation(
            &append_metric_name_to_annotation(
                "input to histogram_quantile has NaN observations, result is NaN",
                name,
            ),
            span,
        );
    }

    pub(crate) fn add_quantile_nan_skew_info(&mut self, name: &str, span: Span) {
        self.add_info_annotation(
            &append_metric_name_to_annotation(
                "input to histogram_quantile has NaN observations, result is skewed higher",
                name,
            ),
            span,
        );
    }

    pub(crate) fn add_fraction_nans_info(&mut self, name: &str, span: Span) {
        let text = "input to histogram_fraction has NaN observations, which are excluded from all fractions";
        self.add_info_annotation(&append_metric_name_to_annotation(text, name), span);
    }

    pub(crate) fn add_mismatched_custom_buckets_info(&mut self, operation: Operation, span: Span) {
        self.add_info_annotation(
            &format!(
                "mismatched custom buckets were reconciled during {}",
                operation.as_str()
            ),
            span,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_annotations_keep_a_position_independent_of_insertion_order() {
        let span = |start, end| Span { start, end };
        // Of two equal annotations, the one with the enclosing span is kept, or else the one
        // further right.
        for (a, b, kept) in [
            ((10, 30), (15, 25), 10),
            ((10, 30), (40, 50), 40),
            ((10, 50), (40, 50), 10),
        ] {
            for (first, second) in [(a, b), (b, a)] {
                let mut annotations = Annotations::default();
                annotations.add(AnnotationKind::Info, "text", span(first.0, first.1));
                annotations.add(AnnotationKind::Info, "text", span(second.0, second.1));
                assert_eq!(
                    annotations.iter().map(|a| a.span.0).collect::<Vec<_>>(),
                    [kept],
                    "{first:?} {second:?}"
                );
            }
        }

        for spans in [[span(10, 30), span(40, 50)], [span(40, 50), span(10, 30)]] {
            let mut annotations = Annotations::default();
            spans
                .into_iter()
                .for_each(|span| annotations.add_start_time_overlap_warning("m", span));
            assert_eq!(
                annotations.iter().map(|a| a.span.0).collect::<Vec<_>>(),
                [10]
            );
        }
    }
}

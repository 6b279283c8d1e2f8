//! Formats the series of a write batch for error messages.

use model::seam::WriteBatch;
use model::{Labels, LabelsBuilder};

/// The maximum number of bytes of a request that an error message quotes, excluding the ellipsis.
const MAX_ECHO_BYTES: usize = 200;

/// Formats series `index` of `batch` for an error message.
pub(crate) fn format_batch_series(batch: &WriteBatch, index: u32) -> String {
    let labels = batch
        .series
        .get(index as usize)
        .map(|series| batch.series_labels(series, &mut LabelsBuilder::new()));
    match labels.unwrap_or(Ok(Labels::empty())) {
        Ok(labels) => format_labels(&labels),
        Err(error) => truncate_text(&error.to_string(), MAX_ECHO_BYTES),
    }
}

/// Truncates `text` to `limit` bytes, appending an ellipsis if it was longer.
pub(crate) fn truncate_text(text: &str, limit: usize) -> String {
    if text.len() <= limit {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(limit)])
}

/// Formats `labels` as `name{label="value"}`, truncated for use in a message.
pub(crate) fn format_labels(labels: &Labels) -> String {
    let mut out = labels.metric_name().to_owned();
    out.push('{');
    for (index, (name, value)) in labels
        .iter()
        .filter(|(name, _)| *name != model::METRIC_NAME)
        .enumerate()
    {
        if index > 0 {
            out.push_str(", ");
        }
        out.push_str(&format!("{name}={value:?}"));
        if out.len() > 150 {
            break;
        }
    }
    out.push('}');
    truncate_text(&out, 150)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_labels_are_truncated() {
        let value = "é\u{0}\"".repeat(1_000);
        let labels =
            Labels::from_pairs([("__name__", "m".repeat(300).as_str()), ("a", &value)]).unwrap();
        assert!(
            format_labels(&labels).len() <= 153,
            "{}",
            format_labels(&labels).len()
        );
    }
}

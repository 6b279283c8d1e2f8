//! Formats the series of a batch for messages.

use model::seam::WriteBatch;
use model::{Labels, LabelsBuilder};

/// The most bytes of a request that a message echoes, cut marks aside.
const MAX_ECHO: usize = 200;

/// Series `index` of `batch` in words.
pub(crate) fn series_text(batch: &WriteBatch, index: u32) -> String {
    let labels =
        batch.series.get(index as usize).map(|series| batch.labels(series, &mut LabelsBuilder::new()));
    match labels.unwrap_or(Ok(Labels::empty())) {
        Ok(labels) => show(&labels),
        Err(error) => shorten(&error.to_string(), MAX_ECHO),
    }
}

/// `text`, or its first `limit` bytes and a mark that there is more.
pub(crate) fn shorten(text: &str, limit: usize) -> String {
    if text.len() <= limit {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(limit)])
}

/// `labels` as `name{label="value"}`, cut to what a message may echo.
pub(crate) fn show(labels: &Labels) -> String {
    let mut out = labels.metric_name().to_owned();
    out.push('{');
    for (at, (name, value)) in labels.iter().filter(|(name, _)| *name != model::METRIC_NAME).enumerate() {
        if at > 0 {
            out.push_str(", ");
        }
        out.push_str(&format!("{name}={value:?}"));
        if out.len() > 150 {
            break;
        }
    }
    out.push('}');
    shorten(&out, 150)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_stay_short() {
        let value = "é\u{0}\"".repeat(1_000);
        let labels = Labels::from_pairs([("__name__", "m".repeat(300).as_str()), ("a", &value)]).unwrap();
        assert!(show(&labels).len() <= 153, "{}", show(&labels).len());
    }
}

//! Logging: one line per event, in logfmt (as Prometheus 3 writes it) or JSON.
//!
//! Control characters in values are escaped, so that malicious labels cannot forge log lines or
//! inject terminal escape sequences.

use std::fmt::{self, Write as _};

use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt as _;

/// Installs the process-wide logger, which writes to standard error. Later calls have no effect.
pub(crate) fn init_logging(level: &str, format: &str) {
    // The Raft and HTTP libraries log routine events at "info", which is useful only for debugging.
    let library_level = if level == "debug" { "info" } else { "error" };
    // The audit log, whose component is `api::http::access`, is written at every level.
    let filter = format!(
        "{level},api::http::access=info,openraft={library_level},hyper={library_level},h2={library_level},tower={library_level},pprof={library_level}"
    );
    let filter = tracing_subscriber::EnvFilter::new(filter);

    let base = tracing_subscriber::registry().with(filter);
    let writer = std::io::stderr;
    let installed = if format == "json" {
        base.with(
            tracing_subscriber::fmt::layer()
                .json()
                .flatten_event(true)
                .with_writer(writer),
        )
        .try_init()
    } else {
        base.with(
            tracing_subscriber::fmt::layer()
                .event_format(Logfmt)
                .with_writer(writer),
        )
        .try_init()
    };
    if let Err(error) = installed {
        tracing::debug!(%error, "a log writer is already installed");
    }
}

struct Logfmt;

impl<S, N> FormatEvent<S, N> for Logfmt
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = LogLine::default();
        event.record(&mut line);
        let now = model::time::format_rfc3339(model::seam::Clock::now_ms(
            &model::seam::SystemClock::new(),
        ));
        let level = event.metadata().level();
        let target = event.metadata().target();
        write!(
            out,
            "time={now} level={level} component={target} msg={}",
            quote_logfmt_value_if_needed(&line.message)
        )?;
        writeln!(out, "{}", line.fields)
    }
}

#[derive(Default)]
struct LogLine {
    message: String,
    fields: String,
}

impl Visit for LogLine {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.message);
        } else {
            // Writing to a String does not fail.
            let _ = write!(
                self.fields,
                " {}={}",
                field.name(),
                quote_logfmt_value_if_needed(value)
            );
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

/// Formats a logfmt value: bare if it is unambiguous, otherwise quoted and escaped.
fn quote_logfmt_value_if_needed(value: &str) -> String {
    let is_unambiguous = !value.is_empty()
        && value
            .chars()
            .all(|c| c.is_ascii_graphic() && !"\"=\\".contains(c));
    if is_unambiguous {
        value.to_owned()
    } else {
        format!("{value:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::quote_logfmt_value_if_needed;

    #[test]
    fn ambiguous_logfmt_values_are_quoted() {
        assert_eq!(quote_logfmt_value_if_needed("plain/path:1"), "plain/path:1");
        assert_eq!(quote_logfmt_value_if_needed("two words"), "\"two words\"");
        assert_eq!(
            quote_logfmt_value_if_needed("\u{1b}[31m\nforged=1"),
            "\"\\u{1b}[31m\\nforged=1\""
        );
        assert_eq!(quote_logfmt_value_if_needed(""), "\"\"");
    }
}

//! Service level objectives in Sloth's format. `file` reads them, `rules` expands each to a rule group, and `backfill` records
//! the first period of a new one from stored samples.

mod backfill;
mod file;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use promql::{Expr, ParseOptions, ValueType};
use regex::Regex;

pub use file::parse_slos;

const MINUTE: i64 = 60_000;
const DAY: i64 = 1_440 * MINUTE;
const PERIOD_DAYS: i64 = 30;

/// The label that identifies the SLO of a series.
pub const SLO_ID_LABEL: &str = "sloth_id";

#[allow(clippy::expect_used, reason = "the pattern is a constant")]
static WINDOW: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\{\{ *\.window *\}\}").expect("a valid pattern"));

type Texts = BTreeMap<String, String>;

/// A checked SLO.
#[derive(Clone, Debug)]
pub struct Slo {
    service: String,
    name: String,
    /// In percent.
    objective: f64,
    labels: Texts,
    indicator: Indicator,
    /// The page and the ticket, unless disabled.
    alerts: [Option<BurnRateAlert>; 2],
}

/// Queries with `{{.window}}`.
#[derive(Clone, Debug)]
enum Indicator {
    Events { errors: String, total: String },
    Ratio(String),
}

#[derive(Clone, Debug)]
struct BurnRateAlert {
    name: String,
    labels: Texts,
    annotations: Texts,
}

impl Slo {
    /// The value of [`SLO_ID_LABEL`].
    pub fn id(&self) -> String {
        format!("{}-{}", self.service, self.name)
    }
}

/// A query of an indicator for one window.
fn query(template: &str, window: &str, options: &ParseOptions) -> Result<Expr, String> {
    if !WINDOW.is_match(template) {
        return Err("the query must contain {{.window}}".into());
    }
    let expr =
        promql::parse(&WINDOW.replace_all(template, window), options).map_err(|error| error.to_string())?;
    if expr.value_type() == ValueType::Vector {
        Ok(expr)
    } else {
        Err("the query must return an instant vector".into())
    }
}

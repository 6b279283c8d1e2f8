//! Service level objectives in Sloth's format.
//!
//! `file` reads them, and `indicator`, `operands`, `filters` and `counting` rewrite their queries so that these count exactly the
//! stored events. `inputs`, `buckets` and `groups` tell when there is data to count.
//! `rules` and `alerts` expand each SLO to a rule group. `history` computes its past from stored samples, and `backfill` decides
//! when. `expiry` notices samples that are gone.

mod alerts;
mod backfill;
mod buckets;
#[cfg(test)]
mod budget_tests;
mod counting;
mod expiry;
mod file;
mod filters;
mod groups;
mod history;
mod indicator;
mod inputs;
mod operands;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use promql::ParseOptions;

pub use file::parse_slos;
pub(crate) use history::History;
use indicator::Indicator;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// The label that identifies the SLO of a series.
pub const SLO_ID_LABEL: &str = "sloth_id";

/// How long the series of SLOs are kept at least, ms: the longest period, or a calendar month.
pub const SLO_RETENTION: i64 = 31 * DAY;

type Texts = BTreeMap<String, String>;

/// The rolling time that an error budget covers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SloPeriod {
    /// 7 days.
    Week,
    /// 28 days.
    FourWeeks,
    /// 30 days.
    #[default]
    Month,
}

impl SloPeriod {
    /// The period that is `ms` long.
    pub fn from_ms(ms: i64) -> Result<Self, &'static str> {
        let known = [Self::Week, Self::FourWeeks, Self::Month];
        known.into_iter().find(|period| period.ms() == ms).ok_or("the period must be 7d, 28d or 30d")
    }

    fn days(self) -> i64 {
        match self {
            Self::Week => 7,
            Self::FourWeeks => 28,
            Self::Month => 30,
        }
    }

    fn ms(self) -> i64 {
        self.days() * DAY
    }

    /// As in Sloth's names: `1w`, `4w` or `30d`.
    fn window(self) -> String {
        model::time::format_duration(self.ms())
    }
}

/// A checked SLO.
#[derive(Clone, Debug)]
pub struct Slo {
    service: String,
    name: String,
    description: String,
    /// In percent.
    objective: f64,
    period: SloPeriod,
    labels: Texts,
    /// With `{{.window}}`.
    indicator: Indicator<String>,
    /// The page and the ticket, unless disabled.
    alerts: [Option<AlertSettings>; 2],
    no_data: Option<NoDataAlert>,
}

#[derive(Clone, Debug)]
struct AlertSettings {
    name: String,
    labels: Texts,
    annotations: Texts,
}

#[derive(Clone, Debug)]
struct NoDataAlert {
    settings: AlertSettings,
    /// A service without a sample in this time has no data, ms.
    window: i64,
    /// Its `for`, ms.
    hold: i64,
    /// How long a group without data is missed, ms. Zero if groups may disappear.
    group_timeout: i64,
}

impl Slo {
    /// The value of [`SLO_ID_LABEL`].
    pub fn id(&self) -> String {
        format!("{}-{}", self.service, self.name)
    }

    /// What is valid, but may not be what its author meant.
    pub fn warnings(&self, options: &ParseOptions) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.objective <= 1.0 {
            warnings.push(format!(
                "objective is a percentage, so {} lets almost every event fail; write 99.9 for 99.9 %",
                self.objective
            ));
        }
        // An invalid query is an error of `rules`.
        if let Ok((_, findings)) = self.indicator.normalized("5m", options) {
            let guards = findings.inventing_guards.iter();
            warnings.extend(
                guards.map(|guard| format!("`{}` is ignored, since it would count as events", guard.text)),
            );
            if findings.inputs.traffic.is_empty() {
                warnings.push("its series may be absent while it is healthy, so it has no no-data alert and no backfill".to_owned());
            }
        }
        warnings.into_iter().map(|warning| format!("SLO {}: {warning}", self.id())).collect()
    }
}

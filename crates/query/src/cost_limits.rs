//! Prometheus's limits on the cost of a query, which the feature `query-cost` enables.

use std::time::Duration;

use crate::error::QueryError;
use crate::frontend::CallLimits;

/// Limits on each evaluation of an expression, as set in the `global` section or by a request.
/// Zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CostLimits {
    /// The maximum number of series, summed over all selectors.
    pub series: u64,
    /// The maximum number of samples read.
    pub samples: u64,
    /// The maximum duration.
    pub duration: Duration,
}

impl CostLimits {
    /// Replaces `limits` by the values that are set in `self`. `names` are the settings that hold
    /// the number of series, the number of samples and the duration.
    pub(crate) fn replace_limits(&self, limits: &mut CallLimits, names: [&'static str; 3]) {
        if self.series != 0 {
            (limits.query.series, limits.query.series_setting) = (self.series, names[0]);
        }
        if self.samples != 0 {
            (limits.query.samples, limits.query.samples_setting) = (self.samples, names[1]);
        }
        if !self.duration.is_zero() {
            (limits.timeout, limits.timeout_setting) = (self.duration, names[2]);
        }
    }

    /// Lowers `limits` to the values that a request asks for. As in Prometheus, a request for a
    /// higher limit fails.
    pub(crate) fn lower_limits_as_requested(
        &self,
        limits: &mut CallLimits,
    ) -> Result<(), QueryError> {
        let names = ["max_series", "max_samples_read", "max_query_duration"];
        let is_raised = [
            (1..self.series).contains(&limits.query.series),
            (1..self.samples).contains(&limits.query.samples),
            self.duration > limits.timeout,
        ];
        let ceilings = [
            limits.query.series_setting,
            limits.query.samples_setting,
            limits.timeout_setting,
        ];
        if let Some(index) = is_raised.iter().position(|is_raised| *is_raised) {
            return Err(QueryError::Invalid(format!(
                "the parameter {} can only lower the limit that {} sets",
                names[index], ceilings[index]
            )));
        }

        self.replace_limits(limits, names);
        Ok(())
    }
}

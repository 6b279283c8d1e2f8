//! Sets the labels of `extra_label` on the series of a write request.

use http::request::Parts;
use model::seam::{RejectReason, WriteBatch, WriteReport};

use super::{parse_extra_labels, reject_empty_restrictions, url_pairs};
use crate::error::ApiError;
use crate::state::ApiState;

/// The labels that a write request sets on all its series, in place of those of the same name.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExtraLabels(pub(crate) Vec<(String, String)>);

impl ExtraLabels {
    pub(crate) fn of_request(request: &Parts) -> Result<Self, ApiError> {
        let url = url_pairs(request)?;
        reject_empty_restrictions(request, &url)?;
        parse_extra_labels(&url).map(Self)
    }

    /// Returns the most by which the labels of `series` series grow.
    pub(crate) fn added_bytes(&self, series: usize) -> u64 {
        let sizes = self
            .0
            .iter()
            .map(|(name, value)| name.len() + value.len() + 8);
        sizes.sum::<usize>() as u64 * series as u64
    }

    /// Stores `batch` with these labels.
    pub(crate) async fn write(
        &self,
        state: &ApiState,
        mut batch: WriteBatch,
    ) -> Result<WriteReport, ApiError> {
        if batch.series.is_empty() && batch.metadata.is_empty() {
            return Ok(WriteReport::default());
        } else if self.0.is_empty() {
            return Ok(state.sink.write(batch).await?);
        }

        let received =
            (batch.label_resolver.as_ref()).map_or(batch.buffer.len(), |it| it.total_label_bytes());
        let bytes = received as u64 + self.added_bytes(batch.series.len());
        if bytes > u64::from(u32::MAX) {
            return Err(ApiError::write_too_large(state.settings.write_limits));
        }
        let mut memory = state.reserve_write_memory(&batch.tenant);
        memory.grow_outside_share(bytes)?;

        let labels = self.0.clone();
        let change = move || Ok((batch.set_labels(&labels), batch));
        let (invalid, batch) = state
            .write_permits
            .decode_on_blocking_thread(change)
            .await?;
        let mut report = state.sink.write(batch).await?;
        for (series, error) in invalid {
            let reason = RejectReason::InvalidLabels;
            let samples = series.samples.len() + series.histograms.len();
            *report.rejected.entry(reason).or_default() += samples.max(1) as u64;
            report.examples.entry(reason).or_insert_with(|| {
                report.first_reasons.push(error.to_string());
                error.to_string()
            });
        }
        Ok(report)
    }
}

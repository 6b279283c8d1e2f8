//! Splits the series of an import time window into batches, and keeps a bounded number of batch
//! requests in flight.

use formats::import::{self, Series};
use model::TimeRange;
use model::seam::SeriesData;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::progress::Progress;
use super::retention::Retention;
use super::source::{Source, hash_job_and_instance_labels};

/// The maximum batch size, as measured by [`import::estimate_memory_bytes`]: 700,000 floats, or two
/// hours of a target with 1,400 series at 15 s.
const MAX_BATCH_BYTES: usize = 16 << 20;
/// The maximum number of series in a batch. The server joins their label values into a selector.
const MAX_BATCH_SERIES: usize = 10_000;

pub(super) struct BatchPipeline<'a> {
    pub(super) runtime: &'a Runtime,
    concurrency: usize,
    batch_bytes: usize,
}

/// The batch of series being built and the requests in flight for one time window of the import.
struct WindowRequests<'a, T, R, D> {
    pipeline: &'a BatchPipeline<'a>,
    request: R,
    on_result: D,
    in_flight: JoinSet<Result<T, String>>,
    batch: Vec<Series>,
    bytes: usize,
    target: u32,
}

impl<'a> BatchPipeline<'a> {
    pub(super) fn new(runtime: &'a Runtime, concurrency: usize, max_request_bytes: usize) -> Self {
        Self {
            runtime,
            concurrency,
            batch_bytes: MAX_BATCH_BYTES.min(max_request_bytes / 2),
        }
    }

    /// Runs `request` for each batch of series in `range` and passes its result to `on_result`.
    /// When all requests have finished, returns the number of samples that were left out because of
    /// the `retention`.
    pub(super) fn send_time_window_in_batches<
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    >(
        &self,
        source: &mut dyn Source,
        range: TimeRange,
        retention: &Retention,
        progress: &mut Progress,
        request: impl Fn(Vec<Series>) -> F,
        on_result: impl FnMut(T),
    ) -> Result<u64, String> {
        let mut requests = WindowRequests {
            pipeline: self,
            request,
            on_result,
            in_flight: JoinSet::new(),
            batch: Vec::new(),
            bytes: 0,
            target: 0,
        };

        let mut expired = 0;
        source.read_series_in_time_window(range, &mut |mut data, work| {
            progress.record_progress(work, data.timestamps.len());
            expired += retention.remove_expired_samples(&mut data);
            if data.timestamps.is_empty() {
                Ok(())
            } else {
                requests.add_series_to_batch(range, data)
            }
        })?;

        requests.send_batch()?;
        requests.wait_until_in_flight_at_most(0)?;
        Ok(expired)
    }
}

impl<T, F, R, D> WindowRequests<'_, T, R, D>
where
    T: Send + 'static,
    F: Future<Output = Result<T, String>> + Send + 'static,
    R: Fn(Vec<Series>) -> F,
    D: FnMut(T),
{
    fn add_series_to_batch(&mut self, range: TimeRange, data: SeriesData) -> Result<(), String> {
        let bytes = import::estimate_memory_bytes(&data);
        let limit = self.pipeline.batch_bytes;
        let count = data.timestamps.len();
        if bytes > limit && count > 1 {
            let middle = data.timestamps[count / 2 - 1];
            self.add_series_to_batch(
                TimeRange {
                    until: middle,
                    ..range
                },
                import::copy_samples_at_positions(&data, 0..count / 2),
            )?;
            // The series was split in two by time. Wait for the requests with its older half to
            // finish, so that the newer half cannot arrive first.
            self.send_batch()?;
            self.wait_until_in_flight_at_most(0)?;
            return self.add_series_to_batch(
                TimeRange {
                    after: middle,
                    ..range
                },
                import::copy_samples_at_positions(&data, count / 2..count),
            );
        }

        let target = hash_job_and_instance_labels(&data.labels);
        // End the batch early where the series of another scrape target begin, so that all series
        // of that target have room in the next batch.
        let ends_early = target != self.target && self.bytes >= limit / 5;
        if ends_early || self.bytes + bytes > limit || self.batch.len() >= MAX_BATCH_SERIES {
            self.send_batch()?;
        }

        (self.target, self.bytes) = (target, self.bytes + bytes);
        self.batch.push(Series { range, data });
        Ok(())
    }

    fn send_batch(&mut self) -> Result<(), String> {
        if !self.batch.is_empty() {
            self.wait_until_in_flight_at_most(self.pipeline.concurrency - 1)?;
            self.bytes = 0;
            self.in_flight.spawn_on(
                (self.request)(std::mem::take(&mut self.batch)),
                self.pipeline.runtime.handle(),
            );
        }
        Ok(())
    }

    /// Waits until at most `max_in_flight` requests are in flight.
    fn wait_until_in_flight_at_most(&mut self, max_in_flight: usize) -> Result<(), String> {
        while self.in_flight.len() > max_in_flight {
            if let Some(joined) = self.pipeline.runtime.block_on(self.in_flight.join_next()) {
                (self.on_result)(joined.map_err(|error| format!("internal error: {error}"))??);
            }
        }
        Ok(())
    }
}

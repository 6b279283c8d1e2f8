//! Cuts the series of a window into batches, and keeps a bounded number of requests for them in flight.

use formats::import::{self, Series};
use model::TimeRange;
use model::seam::SeriesData;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use super::progress::Progress;
use super::retention::Retention;
use super::source::{Source, target_of};

/// The largest batch, as [`import::memory`] counts: 700,000 floats, or two hours of a target with 1,400 series at 15 s.
const MAX_BATCH_BYTES: usize = 16 << 20;
/// The most series of a batch, whose label values the server joins into a selector.
const MAX_BATCH_SERIES: usize = 10_000;

pub(super) struct Pipeline<'a> {
    pub(super) runtime: &'a Runtime,
    concurrency: usize,
    batch_bytes: usize,
}

/// The state of one window.
struct Requests<'a, T, R, D> {
    pipeline: &'a Pipeline<'a>,
    request: R,
    done: D,
    in_flight: JoinSet<Result<T, String>>,
    batch: Vec<Series>,
    bytes: usize,
    target: u32,
}

impl<'a> Pipeline<'a> {
    pub(super) fn new(runtime: &'a Runtime, concurrency: usize, max_request_bytes: usize) -> Self {
        Self { runtime, concurrency, batch_bytes: MAX_BATCH_BYTES.min(max_request_bytes / 2) }
    }

    /// Runs `request` for each batch of `range` and passes its result to `done`. When all are done, returns the number
    /// of samples that were left out because of the `retention`.
    pub(super) fn window<T: Send + 'static, F: Future<Output = Result<T, String>> + Send + 'static>(
        &self,
        source: &mut dyn Source,
        range: TimeRange,
        retention: &Retention,
        progress: &mut Progress,
        request: impl Fn(Vec<Series>) -> F,
        done: impl FnMut(T),
    ) -> Result<u64, String> {
        let mut requests = Requests {
            pipeline: self,
            request,
            done,
            in_flight: JoinSet::new(),
            batch: Vec::new(),
            bytes: 0,
            target: 0,
        };
        let mut expired = 0;
        source.read(range, &mut |mut data, work| {
            progress.advance(work, data.stamps.len());
            expired += retention.remove_expired(&mut data);
            if data.stamps.is_empty() { Ok(()) } else { requests.push(range, data) }
        })?;
        requests.flush()?;
        requests.wait(0)?;
        Ok(expired)
    }
}

impl<T, F, R, D> Requests<'_, T, R, D>
where
    T: Send + 'static,
    F: Future<Output = Result<T, String>> + Send + 'static,
    R: Fn(Vec<Series>) -> F,
    D: FnMut(T),
{
    fn push(&mut self, range: TimeRange, data: SeriesData) -> Result<(), String> {
        let (bytes, limit, count) = (import::memory(&data), self.pipeline.batch_bytes, data.stamps.len());
        if bytes > limit && count > 1 {
            let middle = data.stamps[count / 2 - 1];
            self.push(TimeRange { until: middle, ..range }, import::pick(&data, 0..count / 2))?;
            // The second half must not overtake the first.
            self.flush()?;
            self.wait(0)?;
            return self.push(TimeRange { after: middle, ..range }, import::pick(&data, count / 2..count));
        }
        let target = target_of(&data.labels);
        // Ending a batch early, between two targets, leaves room for a whole target in the next.
        let ends_early = target != self.target && self.bytes >= limit / 5;
        if ends_early || self.bytes + bytes > limit || self.batch.len() >= MAX_BATCH_SERIES {
            self.flush()?;
        }
        (self.target, self.bytes) = (target, self.bytes + bytes);
        self.batch.push(Series { range, data });
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        if !self.batch.is_empty() {
            self.wait(self.pipeline.concurrency - 1)?;
            self.bytes = 0;
            self.in_flight
                .spawn_on((self.request)(std::mem::take(&mut self.batch)), self.pipeline.runtime.handle());
        }
        Ok(())
    }

    /// Waits until at most `most` requests are in flight.
    fn wait(&mut self, most: usize) -> Result<(), String> {
        while self.in_flight.len() > most {
            if let Some(joined) = self.pipeline.runtime.block_on(self.in_flight.join_next()) {
                (self.done)(joined.map_err(|error| format!("internal error: {error}"))??);
            }
        }
        Ok(())
    }
}

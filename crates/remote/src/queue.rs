//! The send queue of one endpoint: applies the endpoint's relabelling and filters to the records
//! that the `send_loop` module releases, and batches samples into requests.
//!
//! A series always uses the same shard, which has one request in flight at a time, so its samples
//! arrive in order. Memory use is bounded; while the endpoint is unreachable, the backlog stays on
//! disk.

mod exemplars;
mod send_loop;

use std::collections::{HashMap, VecDeque};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use formats::remote_write::encode::{
    RequestBuilder, Version, decode_histogram, find_metric_family_metadata,
};
use model::relabel::apply_relabel_rules;
use model::{Labels, LabelsBuilder, METRIC_NAME, MetricMetadata, is_stale};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use self::exemplars::ExemplarJoin;
use crate::classic_histogram::ClassicSeries;
use crate::cursor::{PendingRequest, QueueMark};
use crate::journal::QueueEnd;
use crate::lane::{LANES, Lane, SeriesLanes};
use crate::lookahead::{Lookahead, PendingRecord};
use crate::metrics::CountsByKind;
use crate::order::{Peers, SendOrder};
use crate::record::Item;
use crate::segment::Position;
use crate::sender::{
    DROPPED_BY_RELABELING, NHCB_IN_V1, NO_SAMPLE, OutgoingRequest, QUEUE_LIMIT, Sender, TOO_OLD,
};

/// The relative deviation from the desired shard count that does not trigger resharding.
const RESHARD_TOLERANCE: f64 = 0.3;
/// The fraction of the backlog to catch up on per second.
const BACKLOG_CATCH_UP_RATE: f64 = 0.05;
/// The maximum number of metric families whose metadata is kept. More than that indicates a faulty
/// source of metrics.
const MAX_FAMILIES: usize = 100_000;

/// The state that the send queue of one remote write endpoint keeps for a series.
#[derive(Debug)]
struct EndpointSeries {
    /// The hash of the labels in the queue, before external labels and relabelling. As bytes, it
    /// needs no padding.
    source_hash: [u8; 16],
    /// The series with external labels and relabelling applied. Empty if relabelling drops it.
    outgoing: Labels,
    /// The hash of the relabelled series, which selects its shard of the send queue. It is
    /// never 0, so that an `Option` of this struct is no larger.
    hash: NonZeroU32,
    /// Only for remote write 2.0.
    metadata: Option<Box<SeriesMetadata>>,
    /// The classic series that are sent instead of the series' native histograms.
    classic: Option<Box<ClassicSeries>>,
    lanes: SeriesLanes,
}

/// The cached metadata of a series' metric family.
#[derive(Debug)]
struct SeriesMetadata {
    /// Labels with the metric name in the queue, which selects the metadata.
    source_labels: Labels,
    /// The value of the queue's metadata change counter at which it was looked up.
    version: u64,
    found: Option<Arc<MetricMetadata>>,
}

/// A request that is being filled.
struct OpenRequest {
    builder: RequestBuilder,
    counts: CountsByKind,
    max_timestamp: i64,
}

/// A shard of the send queue. It sends one request at a time, and batches the samples for the next
/// ones.
struct Shard {
    /// The batch: one request for each [`Lane`].
    lanes: [OpenRequest; LANES],
    /// The number of the batch, from 1.
    batch: u32,
    pending_request: Option<PendingRequest>,
    /// The time at which the shard's batch is sent even if it is not full.
    send_deadline: Instant,
    requests: mpsc::Sender<OutgoingRequest>,
    task: JoinHandle<()>,
}

/// Sends the records of the on-disk remote write queue to one remote write endpoint.
pub(crate) struct Queue {
    pub(crate) dir: PathBuf,
    pub(crate) sender: Arc<Sender>,
    pub(crate) end: watch::Receiver<QueueEnd>,
    /// The position in the on-disk queue up to which records have been put into remote write
    /// requests.
    read_mark: QueueMark,
    /// The position in the on-disk remote write queue at which sending resumes. Earlier records are
    /// read only for the series labels and metadata that they define.
    start_mark: QueueMark,
    /// The queue reader; `None` before the first read and while a blocking read uses it.
    lookahead: Option<Lookahead>,
    /// The position up to which the on-disk remote write queue has been read. The second element is
    /// set only if that is the end of the queue, and adds the queue's sample count at that
    /// position.
    scanned: (Position, Option<QueueMark>),
    pending_records: VecDeque<PendingRecord>,
    pending_bytes: usize,
    /// Coordinates with other nodes the order in which samples are sent; `None` in agent mode.
    order: Option<SendOrder>,
    /// The time at which the queue first observed the stop signal.
    stopped_at: OnceLock<Instant>,
    series: Vec<Option<EndpointSeries>>,
    metadata: HashMap<String, Arc<MetricMetadata>>,
    /// Incremented whenever `metadata` changes.
    metadata_version: u64,
    shards: Vec<Shard>,
    /// Only for remote write 2.0 with `send_exemplars`.
    exemplars: Option<ExemplarJoin>,
    /// When the record that is being read entered the queue, in ms. A record may lack it.
    received: Option<i64>,
    /// Whether the log already says that histograms with custom buckets are dropped.
    has_logged_nhcb: bool,
    /// The time of the last resharding check, and the end of the queue at that time.
    last_reshard_check: (Instant, QueueEnd),
}

/// The error that signals that the queue was stopped.
struct Stopped;

impl Queue {
    /// Creates a queue that resumes sending at `start_mark`.
    pub(crate) fn new(
        dir: PathBuf,
        sender: Arc<Sender>,
        peers: Option<Arc<dyn Peers>>,
        start_mark: QueueMark,
    ) -> Self {
        let end = sender.outstanding.end.clone();
        let last_reshard_check = (Instant::now(), *end.borrow());
        sender
            .outstanding
            .progress
            .set_queue_read_position(start_mark);

        let settings = &sender.destination.settings;
        let joins_exemplars = settings.version == Version::V2 && settings.send_exemplars;
        let mut queue = Self {
            dir,
            exemplars: joins_exemplars.then(ExemplarJoin::default),
            order: peers.map(|peers| SendOrder::new(peers, Arc::clone(&sender))),
            sender,
            end,
            read_mark: start_mark,
            start_mark,
            lookahead: None,
            scanned: (
                Position {
                    segment: start_mark.position.segment,
                    offset: 0,
                },
                None,
            ),
            pending_records: VecDeque::new(),
            pending_bytes: 0,
            stopped_at: OnceLock::new(),
            series: Vec::new(),
            metadata: HashMap::new(),
            metadata_version: 0,
            shards: Vec::new(),
            received: None,
            has_logged_nhcb: false,
            last_reshard_check,
        };
        queue.start_shards(queue.sender.destination.settings.min_shards);
        queue
    }

    async fn batch_queue_record_for_sending(
        &mut self,
        pending: &PendingRecord,
    ) -> Result<(), Stopped> {
        let record = &pending.record;
        let mark = Some(QueueMark {
            position: record.position,
            samples: record.samples_before,
        })
        .filter(|mark| mark.position >= self.start_mark.position);
        if let Some(mark) = mark {
            let dropped = record.samples_before.saturating_sub(self.read_mark.samples);
            if dropped > 0 {
                let settings = &self.sender.destination.settings;
                tracing::error!(remote = %settings.name, url = %settings.url, samples = dropped, "dropped unsent samples: the remote write queue reached its size or age limit, or the disk was full");
                self.sender
                    .metrics
                    .record_dropped_items(0, QUEUE_LIMIT, dropped);
            }
            self.sender
                .outstanding
                .progress
                .set_queue_read_position(mark);
        }

        self.received = None;
        let mut items = pending.queue_item_reader();
        loop {
            match items.decode_next_record_item() {
                Ok(Some(item)) => self.batch_queue_item_for_sending(&item, mark).await?,
                Ok(None) => break,
                Err(_) => {
                    let Position { segment, offset } = record.position;
                    tracing::error!(
                        segment,
                        offset,
                        "failed to decode a remote write record; skipping the rest of it"
                    );
                    break;
                }
            }
        }

        for shard_index in 0..self.shards.len() {
            if self.is_batch_full(shard_index) {
                self.flush_shard(shard_index).await?;
            }
        }

        if mark.is_some() {
            self.read_mark = QueueMark {
                position: record.end_position(),
                samples: record.samples_before + u64::from(record.samples),
            };
            self.sender
                .outstanding
                .progress
                .set_queue_read_position(self.read_mark);
        }
        Ok(())
    }

    /// Adds one item (such as a sample or an exemplar) of the queue record at position `mark` to
    /// its shard's batch. If `mark` is `None`, the record was already sent, and only series
    /// definitions and metadata are stored.
    async fn batch_queue_item_for_sending(
        &mut self,
        item: &Item<'_>,
        mark: Option<QueueMark>,
    ) -> Result<(), Stopped> {
        let (series, kind, timestamp) = match item {
            Item::Series { number, labels } => {
                self.register_series_labels(*number as usize, labels);
                return Ok(());
            }
            Item::Metadata(metadata) => {
                self.store_metadata(metadata);
                return Ok(());
            }
            Item::Received(time) => {
                self.received = Some(*time);
                return Ok(());
            }
            Item::Scrape { .. } => return Ok(()),
            Item::Float { series, sample, .. } => (*series, 0, sample.timestamp),
            Item::Histogram {
                series, timestamp, ..
            } => (*series, 1, *timestamp),
            Item::Exemplar { series, exemplar } => (*series, 2, exemplar.timestamp),
        };

        let Some(mark) = mark else { return Ok(()) };
        let settings = &self.sender.destination.settings;
        let sends_histograms = settings.send_native_histograms || settings.version == Version::V2;
        if kind == 1 && !sends_histograms && !settings.convert_nhcb_to_classic
            || kind == 2 && !settings.send_exemplars
        {
            return Ok(());
        }
        if settings.max_age > 0 && timestamp < self.sender.clock.now_ms() - settings.max_age {
            self.sender.metrics.record_dropped_items(kind, TOO_OLD, 1);
            return Ok(());
        }

        let Some(Some(state)) = self.series.get(series as usize) else {
            return Ok(());
        };
        let shard_index = state.hash.get() as usize % self.shards.len();
        // Endpoints skip an exemplar that they reject.
        let is_sample = kind != 2;
        let lane = match is_sample {
            true => (state.lanes).lane_of(timestamp, self.received.unwrap_or(timestamp)),
            false => Lane::Usual,
        };
        if is_sample
            && (self.is_batch_full(shard_index)
                || (state.lanes).would_overtake(lane, self.shards[shard_index].batch))
        {
            self.flush_shard(shard_index).await?;
        }

        let settings = &self.sender.destination.settings;
        let Some(Some(state)) = self.series.get_mut(series as usize) else {
            return Ok(());
        };
        let Some(outgoing) = Some(&state.outgoing).filter(|labels| !labels.is_empty()) else {
            self.sender
                .metrics
                .record_dropped_items(kind, DROPPED_BY_RELABELING, 1);
            return Ok(());
        };

        let classic = match item {
            Item::Histogram { encoded, .. } if settings.convert_nhcb_to_classic => {
                decode_histogram(encoded).and_then(|histogram| {
                    ClassicSeries::convert_to_classic_samples(
                        &mut state.classic,
                        outgoing,
                        (timestamp, &histogram),
                    )
                })
            }
            // A float sample in a histogram series means that the series has ended or changed type,
            // so its classic series become stale.
            Item::Float { .. } => state
                .classic
                .take()
                .map(|classic| classic.into_stale_markers(timestamp)),
            _ => None,
        };
        if kind == 1 && !sends_histograms && classic.is_none() {
            return Ok(());
        }
        if let Item::Histogram { encoded, .. } = item
            && classic.is_none()
            && settings.version == Version::V1
            && !settings.send_nhcb_in_v1
            && decode_histogram(encoded).is_some_and(|it| it.has_custom_buckets())
        {
            if !std::mem::replace(&mut self.has_logged_nhcb, true) {
                tracing::warn!(remote = %settings.name, url = %settings.url, "dropping histograms with custom buckets, which remote write 1.0 does not support; use 2.0, or set convert_nhcb_to_classic or send_nhcb_in_v1");
            }
            self.sender
                .metrics
                .record_dropped_items(kind, NHCB_IN_V1, 1);
            return Ok(());
        }

        let metadata = state.metadata.as_mut().and_then(|cached| {
            if cached.version != self.metadata_version {
                let found = find_metric_family_metadata(&cached.source_labels, |family| {
                    self.metadata.get(family).map(|metadata| &**metadata)
                });
                cached.found = found.map(|metadata| Arc::clone(&self.metadata[&metadata.family]));
                cached.version = self.metadata_version;
            }
            cached.found.as_deref()
        });

        let shard = &mut self.shards[shard_index];
        if shard.pending_request.is_none() {
            shard.pending_request = Some(
                self.sender
                    .outstanding
                    .progress
                    .register_pending_request(mark),
            );
            shard.send_deadline = Instant::now() + settings.batch_send_deadline;
        }
        if is_sample {
            state.lanes.record_sample(timestamp, lane, shard.batch);
        }

        // The original sample is not sent if it is a native histogram that was converted to classic
        // series, or a staleness marker that ends those series.
        let is_replaced = match item {
            Item::Float { sample, .. } => classic.is_some() && is_stale(sample.value),
            _ => classic.is_some(),
        };
        let request = &mut shard.lanes[lane as usize];
        request.max_timestamp = request.max_timestamp.max(timestamp);
        let mut record_sample = |request: &mut OpenRequest, kind: usize, series, position| {
            request.counts[kind] += 1;
            if let Some(exemplars) = &mut self.exemplars {
                exemplars.record_sample(series, (shard_index, lane, position), request);
            }
        };
        for (series, sample) in classic.iter().flatten() {
            let position = request.builder.add_sample(series, *sample, 0, metadata);
            record_sample(request, 0, series, position);
        }
        match item {
            _ if is_replaced => {}
            Item::Float { sample, start, .. } => {
                let position = (request.builder).add_sample(outgoing, *sample, *start, metadata);
                record_sample(request, kind, outgoing, position);
            }
            Item::Histogram { encoded, start, .. } => {
                let position = (request.builder).add_histogram(outgoing, encoded, *start, metadata);
                record_sample(request, kind, outgoing, position);
            }
            Item::Exemplar { exemplar, .. } => {
                let series = (state.classic.as_ref())
                    .map_or(outgoing, |classic| classic.bucket_of(exemplar.value));
                if let Some(exemplars) = &mut self.exemplars {
                    let batch = (shard_index, &mut shard.lanes[..]);
                    exemplars.add_exemplar(series, exemplar, batch, settings.capacity);
                } else {
                    request.builder.add_exemplar_alone(series, exemplar);
                    request.counts[kind] += 1;
                }
            }
            Item::Series { .. } | Item::Metadata(_) | Item::Scrape { .. } | Item::Received(_) => {}
        }

        // If exemplars need their sample, a full batch stays open for those that follow it, until
        // the next sample or the end of the record.
        if self.exemplars.is_none() && self.is_batch_full(shard_index) {
            self.flush_shard(shard_index).await?;
        }
        Ok(())
    }

    fn is_batch_full(&self, shard_index: usize) -> bool {
        let limit = self.sender.destination.settings.max_samples_per_send as u64;
        let mut requests = self.shards[shard_index].lanes.iter();
        requests.any(|request| request.counts.iter().sum::<u64>() >= limit)
    }

    /// Counts and logs the exemplars that found no sample. If the queue `is_stopping`, none will.
    fn report_dropped_exemplars(&mut self, is_stopping: bool) {
        let join = self.exemplars.as_mut();
        let exemplars = join.map_or(0, |join| join.take_dropped_count(is_stopping));
        if exemplars > 0 {
            let settings = &self.sender.destination.settings;
            tracing::warn!(remote = %settings.name, url = %settings.url, exemplars, "dropped exemplars: remote write 2.0 sends them only with a sample of their series");
            (self.sender.metrics).record_dropped_items(2, NO_SAMPLE, exemplars);
        }
    }

    /// Records the labels that series `number` stands for in the queue records that follow.
    fn register_series_labels(&mut self, number: usize, labels: &[u8]) {
        if self.series.len() <= number {
            self.series.resize_with(number + 1, || None);
        }

        let slot = &mut self.series[number];
        let source_hash = xxh3_128(labels).to_le_bytes();
        // Each segment file of the on-disk queue defines its series again, so the labels for this
        // series number are often unchanged and need no processing.
        if slot
            .as_ref()
            .is_some_and(|existing| existing.source_hash == source_hash)
        {
            return;
        }

        *slot = Labels::from_canonical_bytes(labels).ok().map(|labels| {
            let settings = &self.sender.destination.settings;
            let mut builder = LabelsBuilder::from_labels(&labels);
            for (name, value) in &settings.external_labels {
                if builder.get(name).is_none() {
                    builder.set(name, value);
                }
            }

            let outgoing = apply_relabel_rules(&settings.relabel, &mut builder)
                .then(|| builder.build().ok())
                .flatten()
                .unwrap_or_default();
            let metadata = (settings.version == Version::V2).then(|| SeriesMetadata {
                source_labels: match outgoing.metric_name() == labels.metric_name() {
                    true => outgoing.clone(),
                    false => labels.filter_labels_by_name(|name| name == METRIC_NAME),
                },
                version: u64::MAX,
                found: None,
            });
            EndpointSeries {
                source_hash,
                hash: NonZeroU32::new(outgoing.hash128() as u32).unwrap_or(NonZeroU32::MIN),
                outgoing,
                metadata: metadata.map(Box::new),
                classic: None,
                lanes: SeriesLanes::new(),
            }
        });
    }

    fn store_metadata(&mut self, metadata: &MetricMetadata) {
        let existing = self.metadata.get(&metadata.family);
        if existing.is_some_and(|existing| **existing == *metadata)
            || existing.is_none() && self.metadata.len() >= MAX_FAMILIES
        {
            return;
        }
        self.metadata
            .insert(metadata.family.clone(), Arc::new(metadata.clone()));
        self.metadata_version += 1;
    }

    /// Takes the samples batched in a queue shard as remote write requests, in sending order.
    fn take_shard_batch_as_requests(&mut self, shard_index: usize) -> Vec<OutgoingRequest> {
        let shard = &mut self.shards[shard_index];
        let Some(pending_request) = shard.pending_request.take() else {
            return Vec::new();
        };
        shard.batch = shard.batch.wrapping_add(1).max(1);
        if let Some(exemplars) = &mut self.exemplars {
            exemplars.end_batch(shard_index);
        }

        let metrics = &self.sender.metrics;
        let mut requests = Vec::new();
        for lane in shard
            .lanes
            .iter_mut()
            .filter(|lane| !lane.builder.is_empty())
        {
            metrics.adjust_pending_data_gauges(lane.counts, 1);
            metrics.record_batched_timestamp(lane.max_timestamp);
            requests.push(OutgoingRequest {
                body: lane.builder.take_encoded_request(),
                counts: std::mem::take(&mut lane.counts),
                max_timestamp: std::mem::take(&mut lane.max_timestamp),
                pending_request: None,
            });
        }
        match requests.last_mut() {
            Some(last) => last.pending_request = Some(pending_request),
            None => (self.sender.outstanding.progress).remove_pending_request(pending_request),
        }
        requests
    }

    /// Hands the batch of a shard to its sender task. Waits while that task's channel is full.
    async fn flush_shard(&mut self, shard_index: usize) -> Result<(), Stopped> {
        for request in self.take_shard_batch_as_requests(shard_index) {
            self.enqueue_request(shard_index, request).await?;
        }
        Ok(())
    }

    async fn enqueue_request(
        &self,
        shard_index: usize,
        request: OutgoingRequest,
    ) -> Result<(), Stopped> {
        tokio::select! {
            biased;
            result = self.shards[shard_index].requests.send(request) => result.map_err(|_| Stopped),
            () = self.wait_for_shutdown_timeout() => Err(Stopped),
        }
    }

    /// Flushes the shards whose deadline has passed at `now`, or all shards if `now` is `None`.
    async fn flush_shards(&mut self, now: Option<Instant>) -> Result<(), Stopped> {
        for shard_index in 0..self.shards.len() {
            if self.shards[shard_index].pending_request.is_some()
                && now.is_none_or(|now| self.shards[shard_index].send_deadline <= now)
            {
                self.flush_shard(shard_index).await?;
            }
        }
        Ok(())
    }

    async fn send_metadata(&mut self) -> Result<(), Stopped> {
        let Some((_, max_per_request)) = self.sender.destination.settings.metadata else {
            return Ok(());
        };
        let families: Vec<Arc<MetricMetadata>> = self.metadata.values().cloned().collect();
        for chunk in families.chunks(max_per_request.max(1)) {
            let mut builder = RequestBuilder::new(Version::V1);
            chunk
                .iter()
                .for_each(|metadata| builder.add_metadata(metadata));
            let counts = [0, 0, 0, chunk.len() as u64];
            self.enqueue_request(
                0,
                OutgoingRequest {
                    body: builder.take_encoded_request(),
                    counts,
                    max_timestamp: 0,
                    pending_request: None,
                },
            )
            .await?;
        }
        Ok(())
    }

    fn start_shards(&mut self, count: usize) {
        let settings = &self.sender.destination.settings;
        let channel_capacity = (settings.capacity / settings.max_samples_per_send.max(1)).max(1);
        self.sender.metrics.set_shard_gauges([
            count,
            settings.min_shards,
            settings.max_shards,
            settings.capacity,
            settings.max_samples_per_send,
        ]);

        let shard = |_| {
            let (requests, incoming) = mpsc::channel(channel_capacity);
            Shard {
                lanes: std::array::from_fn(|_| OpenRequest {
                    builder: RequestBuilder::new(settings.version),
                    counts: [0; 4],
                    max_timestamp: 0,
                }),
                batch: 1,
                pending_request: None,
                send_deadline: Instant::now(),
                requests,
                task: tokio::spawn(Arc::clone(&self.sender).run_send_loop(incoming)),
            }
        };
        self.shards = (0..count.max(1)).map(shard).collect();
    }

    /// Adjusts the number of shards to keep up with incoming samples. All in-flight requests finish
    /// first, because otherwise the samples of a series could be reordered.
    async fn adjust_shard_count(&mut self) -> Result<(), Stopped> {
        let end = *self.end.borrow();
        let sent = self.sender.outstanding.progress.queue_resume_position();
        let (since, previous_end) =
            std::mem::replace(&mut self.last_reshard_check, (Instant::now(), end));
        let incoming_rate =
            (end.samples - previous_end.samples) as f64 / since.elapsed().as_secs_f64().max(1.0);
        let send_stats = std::mem::take(&mut *self.sender.send_stats.lock());
        let backlog = end.samples.saturating_sub(sent.samples) as f64;

        let settings = &self.sender.destination.settings;
        // Skip resharding while requests fail, because more shards would not help.
        if send_stats.samples == 0 || send_stats.retried {
            return Ok(());
        }

        let current = self.shards.len();
        let desired = send_stats.seconds / send_stats.samples as f64
            * (incoming_rate + BACKLOG_CATCH_UP_RATE * backlog);
        self.sender.metrics.set_desired_shards(desired);
        let next =
            (desired.ceil() as usize).clamp(settings.min_shards.max(1), settings.max_shards.max(1));
        if next == current
            || (next as f64 - current as f64).abs() <= current as f64 * RESHARD_TOLERANCE
        {
            return Ok(());
        }

        tracing::info!(remote = %settings.name, url = %settings.url, from = current, to = next, "remote write resharding");
        for shard_index in 0..current {
            self.flush_shard(shard_index).await?;
        }
        self.close_shards().await;
        if self.sender.stop.is_cancelled() {
            return Err(Stopped);
        }
        self.start_shards(next);
        Ok(())
    }

    /// Closes all shards and waits until their sender tasks have sent the queued requests.
    async fn close_shards(&mut self) {
        // Dropping a shard closes its channel, which ends its sender task once the channel is
        // drained.
        let senders: Vec<_> = self.shards.drain(..).map(|shard| shard.task).collect();
        for mut sender in senders {
            tokio::select! {
                // Joining the sender task fails only if it panicked; its request is then sent again
                // after a restart.
                _ = &mut sender => {}
                () = self.wait_for_shutdown_timeout() => sender.abort(),
            }
        }
    }
}

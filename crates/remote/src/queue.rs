//! The queue of one endpoint: applies its rules to the records that `flow` releases, and batches samples into requests.
//!
//! A series always uses the same shard, which has one request in flight at a time, so its samples arrive in order. Memory
//! use is bounded; while the endpoint is unreachable, the backlog stays on disk.

mod flow;

use std::collections::{HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use formats::remote_write::encode::{RequestBuilder, SentSeries, Version, metadata_of, read_histogram};
use model::relabel::relabel;
use model::{Labels, LabelsBuilder, MetricMetadata, is_stale};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::classic::ClassicSeries;
use crate::cursor::{PendingRequest, QueueMark};
use crate::journal::End;
use crate::lookahead::{Lookahead, PendingRecord};
use crate::metrics::CountsByKind;
use crate::order::{Peers, SendOrder};
use crate::record::Item;
use crate::segment::Position;
use crate::sender::{BY_RULE, OutgoingRequest, QUEUE, Sender, TOO_OLD};

/// How much a number of shards may be off.
const TOLERANCE: f64 = 0.3;
/// How much of what waits is to be caught up with in a second.
const CATCH_UP: f64 = 0.05;
/// Families whose metadata is remembered: more are a mistake of somebody's.
const MAX_FAMILIES: usize = 100_000;

/// What a series is to this receiver.
#[derive(Debug)]
struct EndpointSeries {
    labels: Labels,
    /// `None` when the rules leave it out.
    sent: Option<SentSeries>,
    /// Decides by which shard it goes.
    hash: u64,
    /// Its family's metadata, as of that version of all.
    about: (u64, Option<Arc<MetricMetadata>>),
    /// What goes instead of its native histograms.
    classic: Option<ClassicSeries>,
}

/// A request at a time, and what waits for the next one.
struct Shard {
    builder: RequestBuilder,
    counts: CountsByKind,
    newest: i64,
    open: Option<PendingRequest>,
    /// When it is sent though it is not full.
    due: Instant,
    requests: mpsc::Sender<OutgoingRequest>,
    task: JoinHandle<()>,
}

/// Sends the queue to one receiver.
pub(crate) struct Queue {
    pub(crate) dir: PathBuf,
    pub(crate) sender: Arc<Sender>,
    pub(crate) end: watch::Receiver<End>,
    /// What has been put into requests.
    read: QueueMark,
    /// Up to here a restart reads what series there are, and sends nothing.
    from: QueueMark,
    /// Taken while it reads.
    lookahead: Option<Lookahead>,
    /// How far it has read, and the same with the count of samples when that is the end of the queue.
    scanned: (Position, Option<QueueMark>),
    waiting: VecDeque<PendingRecord>,
    waiting_bytes: usize,
    /// `None` in an agent.
    order: Option<SendOrder>,
    /// When the stop was noticed.
    stopped: OnceLock<Instant>,
    series: Vec<Option<EndpointSeries>>,
    metadata: HashMap<String, Arc<MetricMetadata>>,
    /// How often `metadata` changed.
    version: u64,
    shards: Vec<Shard>,
    /// What the end was when shards were counted last.
    before: (Instant, End),
}

/// The queue was told to stop.
struct Stopped;

impl Queue {
    /// A queue that goes on at `from`.
    pub(crate) fn new(
        dir: PathBuf,
        sender: Arc<Sender>,
        peers: Option<Arc<dyn Peers>>,
        from: QueueMark,
    ) -> Self {
        let end = sender.outstanding.end.clone();
        let before = (Instant::now(), *end.borrow());
        sender.outstanding.progress.read(from);
        let mut queue = Self {
            dir,
            order: peers.map(|peers| SendOrder::new(peers, Arc::clone(&sender))),
            sender,
            end,
            read: from,
            from,
            lookahead: None,
            scanned: (Position { segment: from.at.segment, offset: 0 }, None),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            stopped: OnceLock::new(),
            series: Vec::new(),
            metadata: HashMap::new(),
            version: 0,
            shards: Vec::new(),
            before,
        };
        queue.start(queue.sender.to.settings.min_shards);
        queue
    }

    async fn record(&mut self, waiting: &PendingRecord) -> Result<(), Stopped> {
        let record = &waiting.record;
        let mark =
            Some(QueueMark { at: record.at, samples: record.before }).filter(|mark| mark.at >= self.from.at);
        if let Some(mark) = mark {
            let gone = record.before.saturating_sub(self.read.samples);
            if gone > 0 {
                let to = &self.sender.to.settings;
                tracing::error!(remote = %to.name, url = %to.url, samples = gone, "dropped unsent samples: the remote write queue reached its size or age limit, or the disk was full");
                self.sender.figures.dropped(0, QUEUE, gone);
            }
            self.sender.outstanding.progress.read(mark);
        }
        let mut items = waiting.items();
        loop {
            match items.next() {
                Ok(Some(item)) => self.item(&item, mark).await?,
                Ok(None) => break,
                Err(_) => {
                    let Position { segment, offset } = record.at;
                    tracing::error!(
                        segment,
                        offset,
                        "failed to decode a remote write record; skipping the rest of it"
                    );
                    break;
                }
            }
        }
        if mark.is_some() {
            self.read = QueueMark { at: record.end(), samples: record.before + u64::from(record.samples) };
            self.sender.outstanding.progress.read(self.read);
        }
        Ok(())
    }

    /// Takes an item of the record at `mark`; without one only what later records need of it.
    async fn item(&mut self, item: &Item<'_>, mark: Option<QueueMark>) -> Result<(), Stopped> {
        let (series, kind, timestamp) = match item {
            Item::Series { number, labels } => {
                self.define(*number as usize, labels);
                return Ok(());
            }
            Item::Metadata(metadata) => {
                self.note(metadata);
                return Ok(());
            }
            Item::Scrape { .. } | Item::Received(_) => return Ok(()),
            Item::Float { series, sample, .. } => (*series, 0, sample.timestamp),
            Item::Histogram { series, timestamp, .. } => (*series, 1, *timestamp),
            Item::Exemplar { series, exemplar } => (*series, 2, exemplar.timestamp),
        };
        let Some(mark) = mark else { return Ok(()) };
        let settings = &self.sender.to.settings;
        if kind == 1 && !settings.histograms && !settings.classic || kind == 2 && !settings.exemplars {
            return Ok(());
        }
        if settings.max_age > 0 && timestamp < self.sender.clock.now_ms() - settings.max_age {
            self.sender.figures.dropped(kind, TOO_OLD, 1);
            return Ok(());
        }
        let Some(Some(known)) = self.series.get_mut(series as usize) else { return Ok(()) };
        let Some(sent) = &known.sent else {
            self.sender.figures.dropped(kind, BY_RULE, 1);
            return Ok(());
        };
        let classic = match item {
            Item::Histogram { encoded, .. } if settings.classic => read_histogram(encoded).and_then(|it| {
                ClassicSeries::parts(&mut known.classic, sent, (timestamp, &it), settings.version)
            }),
            // The series has ended, or has other samples now.
            Item::Float { .. } => known.classic.take().map(|classic| classic.end(timestamp)),
            _ => None,
        };
        if kind == 1 && !settings.histograms && classic.is_none() {
            return Ok(());
        }
        if settings.version == Version::V2 && known.about.0 != self.version {
            let found = metadata_of(&known.labels, |family| self.metadata.get(family).map(|about| &**about));
            known.about = (self.version, found.map(|about| Arc::clone(&self.metadata[&about.family])));
        }
        let about = known.about.1.as_deref();
        let at = (known.hash % self.shards.len() as u64) as usize;
        let shard = &mut self.shards[at];
        if shard.open.is_none() {
            shard.open = Some(self.sender.outstanding.progress.begin(mark));
            shard.due = Instant::now() + settings.deadline;
        }
        for (series, sample) in classic.iter().flatten() {
            shard.builder.sample(series, *sample, 0, about);
            shard.counts[0] += 1;
        }
        // What has become classic series, or ends them, does not go itself.
        let is_done = match item {
            Item::Float { sample, .. } => classic.is_some() && is_stale(sample.value),
            _ => classic.is_some(),
        };
        match item {
            _ if is_done => {}
            Item::Float { sample, start, .. } => shard.builder.sample(sent, *sample, *start, about),
            Item::Histogram { encoded, start, .. } => shard.builder.histogram(sent, encoded, *start, about),
            Item::Exemplar { exemplar, .. } => shard.builder.exemplar(sent, exemplar, about),
            Item::Series { .. } | Item::Metadata(_) | Item::Scrape { .. } | Item::Received(_) => {}
        }
        shard.counts[kind] += u64::from(!is_done);
        shard.newest = shard.newest.max(timestamp);
        if shard.counts.iter().sum::<u64>() >= settings.max_samples as u64 {
            self.send(at).await?;
        }
        Ok(())
    }

    /// Takes note of what a number means from now on.
    fn define(&mut self, number: usize, labels: &[u8]) {
        if self.series.len() <= number {
            self.series.resize_with(number + 1, || None);
        }
        let slot = &mut self.series[number];
        // Each segment says it again.
        if slot.as_ref().is_some_and(|known| known.labels.as_bytes() == labels) {
            return;
        }
        *slot = Labels::from_canonical(labels).ok().map(|labels| {
            let settings = &self.sender.to.settings;
            let mut builder = LabelsBuilder::from_labels(&labels);
            for (name, value) in &settings.external {
                if builder.get(name).is_none() {
                    builder.set(name, value);
                }
            }
            let kept = relabel(&settings.relabel, &mut builder).then(|| builder.build().ok()).flatten();
            let kept = kept.filter(|labels| !labels.is_empty());
            let hash = kept.as_ref().map_or(0, |labels| labels.hash128() as u64);
            let sent = kept.map(|labels| SentSeries::new(labels, settings.version));
            EndpointSeries { labels, sent, hash, about: (u64::MAX, None), classic: None }
        });
    }

    fn note(&mut self, metadata: &MetricMetadata) {
        let known = self.metadata.get(&metadata.family);
        if known.is_some_and(|known| **known == *metadata)
            || known.is_none() && self.metadata.len() >= MAX_FAMILIES
        {
            return;
        }
        self.metadata.insert(metadata.family.clone(), Arc::new(metadata.clone()));
        self.version += 1;
    }

    /// What waits in a shard, as a request.
    fn take(&mut self, at: usize) -> Option<OutgoingRequest> {
        let shard = &mut self.shards[at];
        let open = shard.open.take()?;
        let counts = std::mem::take(&mut shard.counts);
        self.sender.figures.pending(counts, 1);
        self.sender.figures.read(shard.newest);
        Some(OutgoingRequest { body: shard.builder.take(), counts, newest: shard.newest, open: Some(open) })
    }

    /// Gives the request of a shard to its sender; waits while that has enough.
    async fn send(&mut self, at: usize) -> Result<(), Stopped> {
        match self.take(at) {
            Some(request) => self.give(at, request).await,
            None => Ok(()),
        }
    }

    async fn give(&self, at: usize, request: OutgoingRequest) -> Result<(), Stopped> {
        tokio::select! {
            biased;
            given = self.shards[at].requests.send(request) => given.map_err(|_| Stopped),
            () = self.out_of_time() => Err(Stopped),
        }
    }

    /// Sends what has waited long enough at `now`; without a time, everything.
    async fn flush(&mut self, now: Option<Instant>) -> Result<(), Stopped> {
        for at in 0..self.shards.len() {
            if self.shards[at].open.is_some() && now.is_none_or(|now| self.shards[at].due <= now) {
                self.send(at).await?;
            }
        }
        Ok(())
    }

    async fn send_metadata(&mut self) -> Result<(), Stopped> {
        let Some((_, most)) = self.sender.to.settings.metadata else { return Ok(()) };
        let all: Vec<Arc<MetricMetadata>> = self.metadata.values().cloned().collect();
        for some in all.chunks(most.max(1)) {
            let mut builder = RequestBuilder::new(Version::V1);
            some.iter().for_each(|metadata| builder.metadata(metadata));
            let counts = [0, 0, 0, some.len() as u64];
            self.give(0, OutgoingRequest { body: builder.take(), counts, newest: 0, open: None }).await?;
        }
        Ok(())
    }

    fn start(&mut self, count: usize) {
        let settings = &self.sender.to.settings;
        let waiting = (settings.capacity / settings.max_samples.max(1)).max(1);
        self.sender.figures.shards([
            count,
            settings.min_shards,
            settings.max_shards,
            settings.capacity,
            settings.max_samples,
        ]);
        let shard = |_| {
            let (requests, incoming) = mpsc::channel(waiting);
            Shard {
                builder: RequestBuilder::new(settings.version),
                counts: [0; 4],
                newest: 0,
                open: None,
                due: Instant::now(),
                requests,
                task: tokio::spawn(Arc::clone(&self.sender).run(incoming)),
            }
        };
        self.shards = (0..count.max(1)).map(shard).collect();
    }

    /// Changes the number of shards to what keeps up. Nothing may be under way then, or a series' samples could overtake each
    /// other.
    async fn reshard(&mut self) -> Result<(), Stopped> {
        let (end, sent) = (*self.end.borrow(), self.sender.outstanding.progress.cursor());
        let (since, before) = std::mem::replace(&mut self.before, (Instant::now(), end));
        let incoming = (end.samples - before.samples) as f64 / since.elapsed().as_secs_f64().max(1.0);
        let pace = std::mem::take(&mut *self.sender.pace.lock());
        let behind = end.samples.saturating_sub(sent.samples) as f64;
        let settings = &self.sender.to.settings;
        // Where requests fail, more of them do not help.
        if pace.samples == 0 || pace.retried {
            return Ok(());
        }
        let now = self.shards.len();
        let wanted = pace.seconds / pace.samples as f64 * (incoming + CATCH_UP * behind);
        self.sender.figures.desired(wanted);
        let next = (wanted.ceil() as usize).clamp(settings.min_shards.max(1), settings.max_shards.max(1));
        if next == now || (next as f64 - now as f64).abs() <= now as f64 * TOLERANCE {
            return Ok(());
        }
        tracing::info!(remote = %settings.name, url = %settings.url, from = now, to = next, "remote write resharding");
        for at in 0..now {
            self.send(at).await?;
        }
        self.close_shards().await;
        if self.sender.stop.is_cancelled() {
            return Err(Stopped);
        }
        self.start(next);
        Ok(())
    }

    /// Waits until the senders have sent what they were given.
    async fn close_shards(&mut self) {
        // Without its channel a sender ends then.
        let senders: Vec<_> = self.shards.drain(..).map(|shard| shard.task).collect();
        for mut sender in senders {
            tokio::select! {
                // Fails only when it panicked; its request is sent again after a restart.
                _ = &mut sender => {}
                () = self.out_of_time() => sender.abort(),
            }
        }
    }
}

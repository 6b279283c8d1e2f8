//! Writes the queue: encodes batches as records, with one write and one `fdatasync` for all that wait, and creates and
//! deletes segments.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use model::TenantId;
use model::seam::{Clock, ScrapeMark, WriteBatch, WriteReport};

use crate::append::put;
use crate::last_scrape;
use crate::record::{Item, Writer};
use crate::segment::{self, FRAME, HEADER, Position};
use crate::table::Table;

/// A segment gets no larger than that, if series do not take most of it, bytes.
const SEGMENT: u64 = 16 << 20;
/// A segment is not written to for longer, ms: what is too old goes by whole segments.
const SEGMENT_AGE: i64 = 10 * 60 * 1000;
/// Into how many segments the queue is divided at least when it is full, or has what is just not too old.
const PARTS: u64 = 8;
/// How much is kept for receivers that do not take it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Folder of the queue; created when missing.
    pub dir: PathBuf,
    /// Most bytes; the oldest go first.
    pub max_bytes: u64,
    /// Longest time, ms.
    pub max_age: i64,
    /// Nobody else scrapes the targets of this process: one that is not scraped any more after a start has ended.
    pub alone: bool,
}

/// How far the queue reaches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct End {
    pub(crate) position: Position,
    /// Samples since the queue began.
    pub(crate) samples: u64,
    /// The newest timestamp since this process began, ms; 0 = none yet.
    pub(crate) newest: i64,
}

#[derive(Debug)]
struct Kept {
    number: u64,
    bytes: u64,
    begun: i64,
}

pub(crate) struct Journal {
    limits: Limits,
    clock: Arc<dyn Clock>,
    table: Table,
    /// The last one is written to.
    segments: VecDeque<Kept>,
    file: File,
    /// Bytes of the last segment that say what numbers mean.
    defining: u64,
    end: End,
    /// When it was opened, ms.
    opened: i64,
    /// A write failed: nobody knows what the last segment has, so another one must be begun.
    unsure: bool,
}

impl Journal {
    /// Opens the queue and begins a segment of its own, later than any of `cursors`.
    pub(crate) fn open(limits: Limits, clock: Arc<dyn Clock>, cursors: &[Position]) -> io::Result<Self> {
        std::fs::create_dir_all(&limits.dir)?;
        let mut segments = VecDeque::new();
        let mut samples = 0;
        for number in segment::list(&limits.dir)? {
            let path = segment::path(&limits.dir, number);
            let file = File::open(&path)?;
            let bytes = file.metadata()?.len();
            let begun = match segment::begun(&file) {
                Ok(begun) => begun,
                Err(error) => {
                    // A power cut while it was begun: there is nothing in it.
                    tracing::warn!(segment = %path.display(), %error, "skipping a remote write segment without a header");
                    std::fs::remove_file(&path)?;
                    continue;
                }
            };
            segments.push_back(Kept { number, bytes, begun });
        }
        if let Some(last) = segments.back() {
            let file = File::open(segment::path(&limits.dir, last.number))?;
            let mut at = HEADER;
            loop {
                let chunk = segment::read(&file, last.number, at, last.bytes)?;
                let Some(record) = chunk.records.last() else { break };
                (at, samples) = (chunk.next, record.before + u64::from(record.samples));
            }
        }
        // The one before the last may know of a target that the last one does not, see [`Journal::sent`].
        let known: Vec<u64> = segments.iter().rev().take(2).rev().map(|segment| segment.number).collect();
        let table = Table::new(last_scrape::read(&limits.dir, &known)?);
        let last =
            cursors.iter().map(|cursor| cursor.segment).chain(segments.back().map(|last| last.number)).max();
        let (number, now) = (last.unwrap_or(0) + 1, clock.now_ms());
        let file = segment::create(&limits.dir, number, now)?;
        segments.push_back(Kept { number, bytes: HEADER, begun: now });
        let position = Position { segment: number, offset: HEADER };
        let end = End { position, samples, newest: 0 };
        Ok(Self { limits, clock, table, segments, file, defining: 0, end, opened: now, unsure: false })
    }

    /// Where the next record will stand.
    pub(crate) fn end(&self) -> End {
        self.end
    }

    /// Bytes of all segments.
    pub(crate) fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Appends `batches`. When this returns well they are on the disk; after an error some may be, and sending them again is
    /// harmless. A report says what of a batch cannot be sent.
    pub(crate) fn append(&mut self, batches: &[WriteBatch]) -> io::Result<Vec<WriteReport>> {
        let now = self.clock.now_ms();
        let age = (self.limits.max_age / PARTS as i64).min(SEGMENT_AGE);
        let size = (self.limits.max_bytes / PARTS).min(SEGMENT).max(3 * self.defining);
        let (bytes, begun) =
            self.segments.back().map_or((0, now), |last| (last.bytes - self.defining, last.begun));
        if self.unsure || bytes > HEADER && (bytes >= size || now - begun >= age) {
            self.begin(now)?;
        }
        let (mut end, mut records) = (self.end, Vec::new());
        let mut reports = Vec::with_capacity(batches.len());
        let missing = self.missing(now);
        for batch in batches.iter().chain(&missing) {
            let mut writer = Writer::behind(FRAME);
            writer.put(&Item::Received(now));
            let empty = writer.out.len();
            let taken = put(batch, &mut self.table, end.position.segment, &mut writer);
            if writer.out.len() > empty {
                segment::seal(&mut writer.out, end.samples, taken.samples);
                records.extend_from_slice(&writer.out);
            }
            end.samples += u64::from(taken.samples);
            end.newest = end.newest.max(taken.newest);
            self.defining += taken.defining;
            reports.push(taken.report);
        }
        reports.truncate(batches.len());
        self.unsure = true;
        self.write(&records)?;
        self.unsure = false;
        end.position.offset += records.len() as u64;
        self.end = end;
        if let Some(last) = self.segments.back_mut() {
            last.bytes = end.position.offset;
        }
        Ok(reports)
    }

    /// The ends of targets that nobody scrapes any more since this was opened.
    fn missing(&self, now: i64) -> Vec<WriteBatch> {
        let missing = if self.limits.alone { self.table.missing(self.opened, now) } else { Vec::new() };
        let end = |target| {
            let mut batch = WriteBatch::new(TenantId::anonymous());
            batch.scrape = Some(ScrapeMark { target, timestamp: now });
            batch
        };
        missing.into_iter().map(end).collect()
    }

    /// Whether [`Journal::append`] may find something to write without any batch.
    pub(crate) fn may_miss(&self) -> bool {
        self.limits.alone && self.table.may_miss()
    }

    fn write(&mut self, records: &[u8]) -> io::Result<()> {
        loop {
            let written = self.file.write_all_at(records, self.end.position.offset);
            match written.and_then(|()| self.file.sync_data()) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull && self.segments.len() > 1 => {
                    tracing::warn!("no space for the remote write queue; dropping the oldest samples");
                    self.drop_oldest()?;
                }
                outcome => return outcome,
            }
        }
    }

    /// Begins the next segment, and lets those go that are too much or too old.
    fn begin(&mut self, now: i64) -> io::Result<()> {
        let number = self.end.position.segment + 1;
        self.file = segment::create(&self.limits.dir, number, now)?;
        self.end.position = Position { segment: number, offset: HEADER };
        self.segments.push_back(Kept { number, bytes: HEADER, begun: now });
        (self.defining, self.unsure) = (0, false);
        self.table.clean(number - 1, now);
        while self.segments.len() > 1
            && (self.bytes() > self.limits.max_bytes || self.segments[1].begun < now - self.limits.max_age)
        {
            self.drop_oldest()?;
        }
        Ok(())
    }

    /// Lets the segments go that all have sent, but for one that alone says what some target had last.
    pub(crate) fn sent(&mut self, until: Position) -> io::Result<()> {
        while self.segments.len() > 1
            && self.segments[0].number < until.segment
            && (self.segments.len() > 2 || !self.table.needs(self.segments[0].number))
        {
            self.drop_oldest()?;
        }
        Ok(())
    }

    fn drop_oldest(&mut self) -> io::Result<()> {
        let Some(oldest) = self.segments.pop_front() else { return Ok(()) };
        std::fs::remove_file(segment::path(&self.limits.dir, oldest.number))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use model::seam::fake::ManualClock;
    use model::{Labels, Sample};

    use super::*;

    fn batch(name: &str, count: i64) -> WriteBatch {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        let labels = Labels::from_pairs([("__name__", name)]).unwrap();
        batch.push(&labels, (0..count).map(|timestamp| Sample { timestamp, value: 1.0 }), []);
        batch
    }

    struct World {
        dir: tempfile::TempDir,
        clock: Arc<ManualClock>,
        limits: Limits,
    }

    impl World {
        fn new(max_bytes: u64, max_age: i64) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let limits = Limits { dir: dir.path().join("queue"), max_bytes, max_age, alone: false };
            Self { dir, clock: Arc::new(ManualClock::new(1_000_000)), limits }
        }

        fn open(&self, cursors: &[Position]) -> Journal {
            Journal::open(self.limits.clone(), Arc::clone(&self.clock) as _, cursors).unwrap()
        }

        fn segments(&self) -> Vec<u64> {
            segment::list(&self.dir.path().join("queue")).unwrap()
        }
    }

    #[test]
    fn the_count_of_samples_goes_on_after_a_restart_and_segments_do_not_get_old_numbers() {
        let world = World::new(1 << 30, 1 << 40);
        let mut journal = world.open(&[]);
        let reports = journal.append(&[batch("a", 3), batch("b", 2)]).unwrap();
        assert_eq!(reports[0].written.samples, 3);
        assert_eq!((journal.end().samples, journal.end().newest), (5, 2));
        drop(journal);
        let journal = world.open(&[Position { segment: 7, offset: 0 }]);
        assert_eq!((journal.end().samples, world.segments()), (5, vec![1, 8]));
    }

    #[test]
    fn the_oldest_go_when_it_is_too_much_or_too_old() {
        let world = World::new(40_000, 80_000);
        let mut journal = world.open(&[]);
        for _ in 0..100 {
            journal.append(&[batch("a", 200)]).unwrap();
        }
        assert!(journal.bytes() <= 50_000, "{}", journal.bytes());
        assert!(world.segments()[0] > 1);
        world.clock.advance(Duration::from_millis(200_000));
        journal.append(&[batch("a", 1)]).unwrap();
        assert_eq!(
            world.segments().len(),
            2,
            "the last one has samples that were just put in for all it knows"
        );
        let last = *world.segments().last().unwrap();
        journal.sent(Position { segment: last, offset: HEADER }).unwrap();
        assert_eq!(world.segments(), [last]);
    }
}

//! Writes the remote write queue to disk: encodes batches as records, with one write and one
//! `fdatasync` for all waiting batches, and creates and deletes segments.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use model::TenantId;
use model::seam::{Clock, ScrapeMark, WriteBatch, WriteReport};

use crate::append::encode_batch_for_remote_write_queue;
use crate::cursor::QueueMark;
use crate::last_scrape;
use crate::record::{Item, Writer};
use crate::segment::{self, HEADER_BYTES, Position, RECORD_HEADER_BYTES};
use crate::series_table::SeriesTable;

/// The size in bytes at which a new segment is started. The limit is raised for a segment with many
/// series definitions.
const MAX_SEGMENT_BYTES: u64 = 16 << 20;
/// The maximum time in milliseconds for which a segment is written to, because expired data is
/// deleted in whole segments.
const MAX_SEGMENT_AGE_MS: i64 = 10 * 60 * 1000;
/// Segment files of the remote write queue are kept small enough that a queue at its size or age
/// limit has at least this many.
const MIN_SEGMENTS_AT_LIMIT: u64 = 8;
/// The directory of the on-disk remote write queue, and how much it retains for endpoints that fall
/// behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The directory of the queue; created if missing.
    pub dir: PathBuf,
    /// The maximum size of the queue in bytes. The oldest data is dropped first.
    pub max_bytes: u64,
    /// The maximum age of queued data in milliseconds.
    pub max_age: i64,
    /// Whether no other node scrapes this process's targets. If so, a target that is not scraped
    /// again after a restart is marked stale.
    pub is_sole_scraper: bool,
}

/// The current end of the remote write queue, where the next record will be written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct QueueEnd {
    pub(crate) position: Position,
    /// The number of samples appended since the queue was created.
    pub(crate) samples: u64,
    /// The newest timestamp appended since this process started, in milliseconds; 0 if there is
    /// none.
    pub(crate) max_timestamp: i64,
}

#[derive(Debug)]
struct SegmentInfo {
    number: u64,
    bytes: u64,
    created_at: i64,
}

pub(crate) struct Journal {
    limits: Limits,
    clock: Arc<dyn Clock>,
    table: SeriesTable,
    /// The segments on disk, oldest first. Records are appended to the last one.
    segments: VecDeque<SegmentInfo>,
    file: File,
    /// The number of bytes in the remote write queue's newest segment file that hold the labels of
    /// series rather than samples.
    definition_bytes: u64,
    end: QueueEnd,
    /// The time at which the journal was opened, as a Unix timestamp in milliseconds.
    opened_at: i64,
    /// Whether a write to the remote write queue's newest segment file failed. The file's content
    /// is then unknown, so a new segment must be started.
    needs_new_segment: bool,
}

/// Returns the number of samples up to the end of the newest record. The newest segments may have
/// none, because every start creates one.
pub(crate) fn read_sample_count(dir: &Path) -> io::Result<u64> {
    for number in segment::list_segment_numbers(dir)?.into_iter().rev() {
        let file = File::open(segment::queue_segment_file_path(dir, number))?;
        let bytes = file.metadata()?.len();
        if bytes <= HEADER_BYTES {
            continue;
        }
        let (mut offset, mut samples) = (HEADER_BYTES, None);
        loop {
            let chunk = segment::read_segment_records(&file, number, offset, bytes)?;
            let Some(record) = chunk.records.last() else {
                break;
            };
            offset = chunk.next_offset;
            samples = Some(record.samples_before + u64::from(record.samples));
        }
        if let Some(samples) = samples {
            return Ok(samples);
        }
    }
    Ok(0)
}

impl Journal {
    /// Opens the on-disk remote write queue and starts a new segment file. Its number is higher
    /// than that of any existing segment and of any segment in `cursors`, the endpoints' read
    /// positions.
    pub(crate) fn open(
        limits: Limits,
        clock: Arc<dyn Clock>,
        cursors: &[QueueMark],
    ) -> io::Result<Self> {
        std::fs::create_dir_all(&limits.dir)?;
        let mut segments = VecDeque::new();
        for number in segment::list_segment_numbers(&limits.dir)? {
            let path = segment::queue_segment_file_path(&limits.dir, number);
            let file = File::open(&path)?;
            let bytes = file.metadata()?.len();
            let created_at = match segment::read_segment_creation_time(&file) {
                Ok(created_at) => created_at,
                // Records have their own checksums, and may not have been sent yet.
                Err(error) if bytes > HEADER_BYTES => {
                    tracing::warn!(segment = %path.display(), %error, "the header of a remote write segment is corrupt; sending its intact records");
                    clock.now_ms()
                }
                Err(error) => {
                    // A power cut interrupted the creation of this segment, so it holds no data.
                    tracing::warn!(segment = %path.display(), %error, "skipping a remote write segment without a header");
                    std::fs::remove_file(&path)?;
                    continue;
                }
            };
            segments.push_back(SegmentInfo {
                number,
                bytes,
                created_at,
            });
        }

        // If all records were sent and deleted, only the cursors still have the count.
        let recorded = read_sample_count(&limits.dir)?;
        let samples = cursors
            .iter()
            .map(|cursor| cursor.samples)
            .fold(recorded, u64::max);

        // Read the two newest segments with records, because a target's last scrape may be in the
        // older of them; see [`Journal::remove_sent_segments`].
        let written: Vec<u64> = segments
            .iter()
            .filter(|segment| segment.bytes > HEADER_BYTES)
            .map(|segment| segment.number)
            .collect();
        let table = SeriesTable::new(last_scrape::read_last_scrapes_from_remote_write_queue(
            &limits.dir,
            &written[written.len().saturating_sub(2)..],
        )?);

        let last = cursors
            .iter()
            .map(|cursor| cursor.position.segment)
            .chain(segments.back().map(|last| last.number))
            .max();
        let number = last.unwrap_or(0) + 1;
        let now = clock.now_ms();
        let file = segment::create_segment_file(&limits.dir, number, now)?;
        segments.push_back(SegmentInfo {
            number,
            bytes: HEADER_BYTES,
            created_at: now,
        });

        let position = Position {
            segment: number,
            offset: HEADER_BYTES,
        };
        let end = QueueEnd {
            position,
            samples,
            max_timestamp: 0,
        };
        Ok(Self {
            limits,
            clock,
            table,
            segments,
            file,
            definition_bytes: 0,
            end,
            opened_at: now,
            needs_new_segment: false,
        })
    }

    /// Returns the end of the queue, where the next record will be written.
    pub(crate) fn queue_end(&self) -> QueueEnd {
        self.end
    }

    /// Returns the total size of all segments in bytes.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Appends `batches` and returns a report for each, which counts the samples that cannot be
    /// sent. On success the batches are on disk. After an error some may be, and appending them
    /// again is harmless.
    pub(crate) fn append(&mut self, batches: &[WriteBatch]) -> io::Result<Vec<WriteReport>> {
        let now = self.clock.now_ms();
        let max_segment_age =
            (self.limits.max_age / MIN_SEGMENTS_AT_LIMIT as i64).min(MAX_SEGMENT_AGE_MS);
        let max_segment_bytes = (self.limits.max_bytes / MIN_SEGMENTS_AT_LIMIT)
            .min(MAX_SEGMENT_BYTES)
            .max(3 * self.definition_bytes);
        let (bytes, created_at) = self.segments.back().map_or((0, now), |last| {
            (last.bytes - self.definition_bytes, last.created_at)
        });
        if self.needs_new_segment
            || bytes > HEADER_BYTES
                && (bytes >= max_segment_bytes || now - created_at >= max_segment_age)
        {
            self.rotate_segment(now)?;
        }

        let mut end = self.end;
        let mut records = Vec::new();
        let mut reports = Vec::with_capacity(batches.len());
        let missing = self.staleness_batches_for_unscraped_targets(now);
        for batch in batches.iter().chain(&missing) {
            let mut writer = Writer::with_reserved_header_bytes(RECORD_HEADER_BYTES);
            writer.write_item(&Item::Received(now));
            let empty_len = writer.out.len();
            let outcome = encode_batch_for_remote_write_queue(
                batch,
                &mut self.table,
                end.position.segment,
                &mut writer,
            );
            if writer.out.len() > empty_len {
                segment::write_record_header(&mut writer.out, end.samples, outcome.samples);
                records.extend_from_slice(&writer.out);
            }
            end.samples += u64::from(outcome.samples);
            end.max_timestamp = end.max_timestamp.max(outcome.max_timestamp);
            self.definition_bytes += outcome.definition_bytes;
            reports.push(outcome.report);
        }
        reports.truncate(batches.len());

        self.needs_new_segment = true;
        self.write_and_sync(&records)?;
        self.needs_new_segment = false;

        end.position.offset += records.len() as u64;
        self.end = end;
        if let Some(last) = self.segments.back_mut() {
            last.bytes = end.position.offset;
        }
        Ok(reports)
    }

    /// Returns an empty scrape batch for each target that has not been scraped since the journal
    /// was opened, to mark its series stale.
    fn staleness_batches_for_unscraped_targets(&self, now: i64) -> Vec<WriteBatch> {
        let missing = if self.limits.is_sole_scraper {
            self.table
                .targets_overdue_since_restart(self.opened_at, now)
        } else {
            Vec::new()
        };
        let empty_scrape = |target| {
            let mut batch = WriteBatch::new(TenantId::anonymous());
            batch.scrape = Some(ScrapeMark {
                target,
                timestamp: now,
            });
            batch
        };
        missing.into_iter().map(empty_scrape).collect()
    }

    /// Whether some targets may not have been scraped since the restart. If so, [`Journal::append`]
    /// may have staleness markers to write even without any batch.
    pub(crate) fn may_have_targets_unscraped_since_restart(&self) -> bool {
        self.limits.is_sole_scraper && self.table.has_targets_unscraped_since_restart()
    }

    fn write_and_sync(&mut self, records: &[u8]) -> io::Result<()> {
        loop {
            let written = self.file.write_all_at(records, self.end.position.offset);
            match written.and_then(|()| self.file.sync_data()) {
                Err(error)
                    if error.kind() == io::ErrorKind::StorageFull && self.segments.len() > 1 =>
                {
                    tracing::warn!(
                        "no space for the remote write queue; dropping the oldest samples"
                    );
                    self.remove_oldest_segment()?;
                }
                outcome => return outcome,
            }
        }
    }

    /// Starts the next segment, and deletes the segments that exceed the size or age limit.
    fn rotate_segment(&mut self, now: i64) -> io::Result<()> {
        let number = self.end.position.segment + 1;
        self.file = segment::create_segment_file(&self.limits.dir, number, now)?;
        self.end.position = Position {
            segment: number,
            offset: HEADER_BYTES,
        };
        self.segments.push_back(SegmentInfo {
            number,
            bytes: HEADER_BYTES,
            created_at: now,
        });
        (self.definition_bytes, self.needs_new_segment) = (0, false);

        self.table.remove_unused_series_and_targets(number - 1, now);
        while self.segments.len() > 1
            && (self.total_bytes() > self.limits.max_bytes
                || self.segments[1].created_at < now - self.limits.max_age)
        {
            self.remove_oldest_segment()?;
        }
        Ok(())
    }

    /// Deletes the segments that all endpoints have sent. Keeps the second-to-last segment if it
    /// holds the last scrape of some target.
    pub(crate) fn remove_sent_segments(&mut self, until: Position) -> io::Result<()> {
        while self.segments.len() > 1
            && self.segments[0].number < until.segment
            && (self.segments.len() > 2
                || !self
                    .table
                    .queue_segment_may_hold_latest_scrape_of_a_target(self.segments[0].number))
        {
            self.remove_oldest_segment()?;
        }
        Ok(())
    }

    fn remove_oldest_segment(&mut self) -> io::Result<()> {
        let Some(oldest) = self.segments.pop_front() else {
            return Ok(());
        };
        std::fs::remove_file(segment::queue_segment_file_path(
            &self.limits.dir,
            oldest.number,
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use model::seam::fake::ManualClock;
    use model::{Labels, Sample};

    use super::*;

    fn batch_with_samples(name: &str, count: i64) -> WriteBatch {
        let mut batch = WriteBatch::new(TenantId::anonymous());
        let labels = Labels::from_pairs([("__name__", name)]).unwrap();
        batch.push(
            &labels,
            (0..count).map(|timestamp| Sample {
                timestamp,
                value: 1.0,
            }),
            [],
        );
        batch
    }

    struct Fixture {
        dir: tempfile::TempDir,
        clock: Arc<ManualClock>,
        limits: Limits,
    }

    impl Fixture {
        fn new(max_bytes: u64, max_age: i64) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let limits = Limits {
                dir: dir.path().join("queue"),
                max_bytes,
                max_age,
                is_sole_scraper: false,
            };
            Self {
                dir,
                clock: Arc::new(ManualClock::new(1_000_000)),
                limits,
            }
        }

        fn open_journal(&self, cursors: &[QueueMark]) -> Journal {
            Journal::open(self.limits.clone(), Arc::clone(&self.clock) as _, cursors).unwrap()
        }

        fn list_segment_numbers(&self) -> Vec<u64> {
            segment::list_segment_numbers(&self.dir.path().join("queue")).unwrap()
        }
    }

    #[test]
    fn remote_write_queue_keeps_its_sample_count_and_reuses_no_segment_number_after_a_restart() {
        let fixture = Fixture::new(1 << 30, 1 << 40);
        let mut journal = fixture.open_journal(&[]);
        let reports = journal
            .append(&[batch_with_samples("a", 3), batch_with_samples("b", 2)])
            .unwrap();
        assert_eq!(reports[0].written.samples, 3);
        assert_eq!(
            (
                journal.queue_end().samples,
                journal.queue_end().max_timestamp
            ),
            (5, 2)
        );

        drop(journal);
        let journal = fixture.open_journal(&[QueueMark {
            position: Position {
                segment: 7,
                offset: 0,
            },
            samples: 0,
        }]);
        assert_eq!(
            (journal.queue_end().samples, fixture.list_segment_numbers()),
            (5, vec![1, 8])
        );
    }

    #[test]
    fn sample_count_survives_restarts_that_queue_nothing() {
        let fixture = Fixture::new(1 << 30, 1 << 40);
        let mut journal = fixture.open_journal(&[]);
        journal.append(&[batch_with_samples("a", 5)]).unwrap();
        for _ in 0..3 {
            journal = fixture.open_journal(&[]);
            assert_eq!(journal.queue_end().samples, 5);
        }

        let position = journal.queue_end().position;
        journal.remove_sent_segments(position).unwrap();
        assert!(!fixture.list_segment_numbers().contains(&1));
        let mut journal = fixture.open_journal(&[QueueMark {
            position,
            samples: 5,
        }]);
        journal.append(&[batch_with_samples("a", 2)]).unwrap();
        assert_eq!(journal.queue_end().samples, 7);
    }

    #[test]
    fn remote_write_queue_drops_its_oldest_segments_at_the_size_and_age_limits() {
        let fixture = Fixture::new(40_000, 80_000);
        let mut journal = fixture.open_journal(&[]);
        for _ in 0..100 {
            journal.append(&[batch_with_samples("a", 200)]).unwrap();
        }
        assert!(journal.total_bytes() <= 50_000, "{}", journal.total_bytes());
        assert!(fixture.list_segment_numbers()[0] > 1);

        fixture.clock.advance(Duration::from_millis(200_000));
        journal.append(&[batch_with_samples("a", 1)]).unwrap();
        assert_eq!(
            fixture.list_segment_numbers().len(),
            2,
            "the previous segment is kept because it may hold recent samples"
        );

        let last = *fixture.list_segment_numbers().last().unwrap();
        journal
            .remove_sent_segments(Position {
                segment: last,
                offset: HEADER_BYTES,
            })
            .unwrap();
        assert_eq!(fixture.list_segment_numbers(), [last]);
    }
}

//! Reads the on-disk remote write queue sequentially, across segments.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use crate::segment::{self, Chunk, HEADER_BYTES, Position};

/// Reads the remote write queue sequentially. It starts at the beginning of a segment file, because
/// earlier records hold the labels of the series that later ones refer to.
#[derive(Debug)]
pub(crate) struct Reader {
    dir: PathBuf,
    position: Position,
    file: Option<File>,
}

impl Reader {
    /// Creates a reader that starts at the beginning of `segment`.
    pub(crate) fn new(dir: PathBuf, segment: u64) -> Self {
        Self {
            dir,
            position: Position {
                segment,
                offset: HEADER_BYTES,
            },
            file: None,
        }
    }

    /// Reads the next records before `end`, or returns `None` once `end` is reached. Blocks on I/O.
    pub(crate) fn read_next_record_batch(&mut self, end: Position) -> io::Result<Option<Chunk>> {
        loop {
            let file = match self.file.take() {
                Some(file) => file,
                None => {
                    match File::open(segment::queue_segment_file_path(
                        &self.dir,
                        self.position.segment,
                    )) {
                        Ok(file) => file,
                        // The segment was deleted because of the size or age limit, or after it had
                        // been sent to all endpoints.
                        Err(error)
                            if error.kind() == io::ErrorKind::NotFound
                                && self.position.segment < end.segment =>
                        {
                            self.advance_to_next_segment(end)?;
                            continue;
                        }
                        Err(error) => return Err(error),
                    }
                }
            };

            let is_last = self.position.segment >= end.segment;
            let end_offset = if is_last {
                end.offset
            } else {
                file.metadata()?.len()
            };
            let chunk = segment::read_segment_records(
                &file,
                self.position.segment,
                self.position.offset,
                end_offset,
            )?;
            if !chunk.records.is_empty() {
                self.position.offset = chunk.next_offset;
                self.file = Some(file);
                return Ok(Some(chunk));
            }

            if is_last {
                self.file = Some(file);
                return Ok(None);
            }
            self.advance_to_next_segment(end)?;
        }
    }

    /// Advances to the next existing segment.
    fn advance_to_next_segment(&mut self, end: Position) -> io::Result<()> {
        let next = segment::list_segment_numbers(&self.dir)?
            .into_iter()
            .find(|number| *number > self.position.segment);
        self.position = Position {
            segment: next.unwrap_or(end.segment),
            offset: HEADER_BYTES,
        };
        Ok(())
    }
}

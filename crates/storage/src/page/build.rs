//! Builds a page from series.

use std::sync::Arc;

use chunk::Encoder;
use model::Histogram;

use super::format::{
    ColumnEntry, EXTRA_PARTS, HISTOGRAMS, PRESENCE, PageTable, SAME_AS, STARTS, SeriesEntry,
    push_varint,
};
use super::{MAX_ROWS, MAX_SERIES, PageError, PageMeta, presence};

/// The samples of one series for a page.
#[derive(Clone, Copy, Debug, Default)]
pub struct SeriesInput<'a> {
    /// The series' slot: its index among the series of its target.
    pub slot: u32,
    /// The sample timestamps in ms. They must be strictly ascending and not empty.
    pub timestamps: &'a [i64],
    /// One float per timestamp. The value at the position of a histogram is ignored.
    pub values: &'a [f64],
    /// The native histogram samples, each with its position in `timestamps`, ascending.
    pub histograms: &'a [(u32, Arc<Histogram>)],
    /// One start timestamp per sample (0 = unknown), or empty.
    pub starts: &'a [i64],
}

/// A summary of a finished page, for its key and for bookkeeping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageSummary {
    /// The oldest timestamp in the page, in ms.
    pub min_time: i64,
    /// The newest timestamp in the page, in ms.
    pub max_time: i64,
    /// The lowest slot (index among a target's series) in the page.
    pub first_slot: u32,
    /// The highest slot (index among a target's series) in the page.
    pub last_slot: u32,
    /// The number of series in the page.
    pub series: usize,
    /// The number of samples in the page, counting both floats and histograms.
    pub samples: u64,
}

/// Builds pages one at a time and reuses its scratch memory between them.
#[derive(Debug)]
pub struct PageBuilder {
    encoder: Encoder,
    meta: PageMeta,
    /// The distinct timestamp columns. The vectors beyond `n_columns` are kept for reuse.
    timestamp_columns: Vec<Vec<i64>>,
    n_columns: usize,
    series: Vec<SeriesEntry>,
    body: Vec<u8>,
    part: Vec<u8>,
    floats: Vec<f64>,
    min_time: i64,
    max_time: i64,
    samples: u64,
}

impl Default for PageBuilder {
    fn default() -> Self {
        Self::new()
    }
}

impl PageBuilder {
    /// Creates a builder. Call [`Self::begin_page`] before each page.
    pub fn new() -> Self {
        Self {
            encoder: Encoder::new(),
            meta: PageMeta::for_in_order_samples(model::LogIndex(0)),
            timestamp_columns: Vec::new(),
            n_columns: 0,
            series: Vec::new(),
            body: Vec::new(),
            part: Vec::new(),
            floats: Vec::new(),
            min_time: i64::MAX,
            max_time: i64::MIN,
            samples: 0,
        }
    }

    /// Begins a page and discards any unfinished one.
    pub fn begin_page(&mut self, meta: PageMeta) {
        self.meta = meta;
        self.n_columns = 0;
        self.series.clear();
        self.body.clear();
        (self.min_time, self.max_time, self.samples) = (i64::MAX, i64::MIN, 0);
    }

    /// Returns the number of series added since [`Self::begin_page`].
    pub fn len(&self) -> usize {
        self.series.len()
    }

    /// Returns whether no series was added since [`Self::begin_page`].
    pub fn is_empty(&self) -> bool {
        self.series.is_empty()
    }

    /// Adds a series to the page. Series must come in ascending order of `slot`, at most
    /// [`MAX_SERIES`] of them, with at most [`MAX_ROWS`] samples each. On an error the page is
    /// unchanged.
    pub fn add_series(&mut self, input: &SeriesInput<'_>) -> Result<(), PageError> {
        if let Some(what) = self.invalid_series_input_reason(input) {
            return Err(PageError::Input {
                slot: input.slot,
                what,
            });
        }

        let start = self.body.len();
        let has_starts = input.starts.iter().any(|s| *s != 0);
        let flags = if input.histograms.is_empty() {
            0
        } else {
            HISTOGRAMS
        } | if has_starts { STARTS } else { 0 };
        let rows = input.timestamps.len();
        if flags & EXTRA_PARTS == 0 {
            self.encoder
                .encode_float_column(input.values, &mut self.body);
            self.deduplicate_values(rows, start);
        } else {
            self.append_values_histograms_and_start_timestamps(input, flags);
        }

        let column = self.intern_timestamp_column(input.timestamps);
        let len = self.body.len() - start;
        self.series.push(SeriesEntry {
            slot: input.slot,
            flags,
            column,
            rows,
            start,
            len,
        });
        if let (Some(first), Some(last)) = (input.timestamps.first(), input.timestamps.last()) {
            self.min_time = self.min_time.min(*first);
            self.max_time = self.max_time.max(*last);
        }
        self.samples += rows as u64;
        Ok(())
    }

    fn invalid_series_input_reason(&self, input: &SeriesInput<'_>) -> Option<&'static str> {
        let rows = input.timestamps.len();
        let histograms_ascend = input.histograms.is_sorted_by(|a, b| a.0 < b.0);
        let histograms_in_range = input
            .histograms
            .last()
            .is_none_or(|(at, _)| (*at as usize) < rows);

        if self.series.len() >= MAX_SERIES {
            Some("the page is full")
        } else if self
            .series
            .last()
            .is_some_and(|last| last.slot >= input.slot)
        {
            Some("slots are not ascending")
        } else if rows == 0 {
            Some("it has no samples")
        } else if rows > MAX_ROWS {
            Some("it has too many rows")
        } else if input.values.len() != rows
            || !(input.starts.is_empty() || input.starts.len() == rows)
        {
            Some("its columns differ in length")
        } else if !input.timestamps.is_sorted_by(|a, b| a < b) {
            Some("its stamps are not ascending")
        } else if !histograms_ascend || !histograms_in_range {
            Some("its histograms are not ascending rows")
        } else {
            None
        }
    }

    /// Replaces the encoded sample values of the current series (the page body from `start` on)
    /// with a reference to an earlier series that has the same values, as a histogram's count and
    /// its +Inf bucket do.
    fn deduplicate_values(&mut self, rows: usize, start: usize) {
        let (earlier_bytes, values) = self.body.split_at(start);
        if values.len() <= 2 {
            return;
        }
        let equal = self.series.iter().position(|other| {
            (other.len, other.rows, other.flags & EXTRA_PARTS) == (values.len(), rows, 0)
                && earlier_bytes[other.start..other.start + other.len] == *values
        });
        if let Some(position) = equal.and_then(|at| u8::try_from(at).ok()) {
            self.body.truncate(start);
            self.body.extend_from_slice(&[SAME_AS, position]);
        }
    }

    /// Appends a series' float values, histograms and start timestamps to the page body, each
    /// prefixed with its length.
    fn append_values_histograms_and_start_timestamps(
        &mut self,
        input: &SeriesInput<'_>,
        flags: u8,
    ) {
        self.floats.clear();
        self.floats.extend_from_slice(input.values);
        for (row, _) in input.histograms {
            // The float at the position of a histogram sample is only a placeholder. Repeat the
            // previous float there, which compresses best.
            let row = *row as usize;
            self.floats[row] = if row > 0 { self.floats[row - 1] } else { 0.0 };
        }

        let floats = std::mem::take(&mut self.floats);
        self.append_length_prefixed(|encoder, part| {
            encoder.encode_float_column(&floats, part);
        });
        self.floats = floats;

        if flags & HISTOGRAMS != 0 {
            let positions: Vec<i64> = input
                .histograms
                .iter()
                .map(|(row, _)| i64::from(*row))
                .collect();
            let histograms: Vec<&Histogram> = input.histograms.iter().map(|(_, h)| &**h).collect();
            push_varint(&mut self.body, histograms.len() as u64);
            self.append_length_prefixed(|encoder, part| {
                encoder.encode_timestamp_column(&positions, part)
            });
            self.append_length_prefixed(|encoder, part| {
                encoder.encode_histogram_column_quickly(&histograms, part)
            });
        }
        if flags & STARTS != 0 {
            self.append_length_prefixed(|encoder, part| {
                encoder.encode_timestamp_column(input.starts, part)
            });
        }
    }

    fn append_length_prefixed(&mut self, write: impl FnOnce(&mut Encoder, &mut Vec<u8>)) {
        self.part.clear();
        write(&mut self.encoder, &mut self.part);
        push_varint(&mut self.body, self.part.len() as u64);
        self.body.extend_from_slice(&self.part);
    }

    /// Returns the number of the page's timestamp column that equals `timestamps`, and adds the
    /// column if it is new.
    fn intern_timestamp_column(&mut self, timestamps: &[i64]) -> usize {
        // Search from the newest timestamp column, because adjacent series mostly have the same
        // timestamps.
        let existing = self.timestamp_columns[..self.n_columns]
            .iter()
            .rposition(|column| column[..] == *timestamps);
        existing.unwrap_or_else(|| {
            if self.n_columns == self.timestamp_columns.len() {
                self.timestamp_columns.push(Vec::new());
            }
            self.timestamp_columns[self.n_columns].clear();
            self.timestamp_columns[self.n_columns].extend_from_slice(timestamps);
            self.n_columns += 1;
            self.n_columns - 1
        })
    }

    /// Appends the page to `out`. Fails only when no series was added.
    pub fn finish_page(&mut self, out: &mut Vec<u8>) -> Result<PageSummary, PageError> {
        let (Some(first), Some(last)) = (self.series.first(), self.series.last()) else {
            return Err(PageError::Format("number of series"));
        };
        let summary = PageSummary {
            min_time: self.min_time,
            max_time: self.max_time,
            first_slot: first.slot,
            last_slot: last.slot,
            series: self.series.len(),
            samples: self.samples,
        };

        // A list of timestamps that is a subset of a longer one in the page is not stored. Its
        // series refer to the longer list and record which of its timestamps they have.
        let mut order: Vec<usize> = (0..self.n_columns).collect();
        order.sort_by_key(|i| std::cmp::Reverse(self.timestamp_columns[*i].len()));
        let mut kept: Vec<usize> = Vec::new();
        let mut column_and_presence: Vec<(usize, Vec<u8>)> = vec![(0, Vec::new()); self.n_columns];
        for i in order {
            let mut bytes = Vec::new();
            let superset = kept.iter().position(|k| {
                presence::encode_timestamp_subset(
                    &self.timestamp_columns[*k],
                    &self.timestamp_columns[i],
                    &mut bytes,
                )
            });
            let column = superset.unwrap_or_else(|| {
                kept.push(i);
                kept.len() - 1
            });
            column_and_presence[i] = (column, bytes);
        }

        let mut table = PageTable {
            meta: self.meta,
            min_time: self.min_time,
            max_time: self.max_time,
            columns: Vec::with_capacity(kept.len()),
            series: self.series.clone(),
        };
        self.part.clear();
        for column in kept {
            let start = self.part.len();
            self.encoder
                .encode_timestamp_column(&self.timestamp_columns[column], &mut self.part);
            table.columns.push(ColumnEntry {
                rows: self.timestamp_columns[column].len(),
                start,
                len: self.part.len() - start,
            });
        }

        for series in &mut table.series {
            let (column, presence) = &column_and_presence[series.column];
            series.column = *column;
            if !presence.is_empty() {
                series.flags |= PRESENCE;
                series.len += presence.len();
            }
        }

        let page_start = out.len();
        table.encode(out);
        out.extend_from_slice(&self.part);
        for series in &self.series {
            out.extend_from_slice(&column_and_presence[series.column].1);
            out.extend_from_slice(&self.body[series.start..series.start + series.len]);
        }
        let checksum = crc32c::crc32c(&out[page_start..]);
        out.extend_from_slice(&checksum.to_le_bytes());
        Ok(summary)
    }
}

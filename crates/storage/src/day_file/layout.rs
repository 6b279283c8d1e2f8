//! The layout of a day file: numbered records in checksummed blocks, the series table, and the
//! directory that locates them.

use std::ops::Range;
use std::sync::Arc;

use super::blocks::BlockTable;
use super::{SeriesLocation, VERSION};
use crate::codec::{
    DecodeError, Reader, decode_checksummed_record, encode_checksummed_record, put_signed_varint,
    put_varint,
};
use crate::periods::{Periods, decode_periods, encode_periods};

/// The number of series in one page of a day file's series table, which maps each series to the
/// record with its samples.
pub(super) const PAGE_SERIES: usize = 1024;
/// The size in bytes of the trailer at the end of the file, which locates the directory.
pub(super) const TRAILER_BYTES: usize = 21;
/// The size in bytes of the blocks into which the body of a label index is divided.
pub(super) const INDEX_BLOCK_BYTES: usize = 8 << 10;
/// The maximum compression ratio, which bounds a reader's allocation for a block.
const MAX_COMPRESSION_RATIO: usize = 4096;

/// What a day file has besides its samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum FileLayout {
    /// Each label index is one block. Repairs compare hashes, so these bytes must never change.
    #[default]
    WholeIndexes,
    /// Label indexes are divided into blocks, and the series table has the periods of each series.
    IndexBlocks,
}

impl FileLayout {
    pub(crate) const ALL: [Self; 2] = [Self::IndexBlocks, Self::WholeIndexes];

    fn magic(self) -> &'static [u8] {
        match self {
            Self::WholeIndexes => b"ISOBDAY\n",
            Self::IndexBlocks => b"ISOBDA2\n",
        }
    }
}

/// Encodes `contents` as a checksummed block of a day file. It is compressed only if that saves
/// enough space to justify the cost of decompression.
pub(super) fn encode_compressed_checksummed_block(contents: &[u8]) -> Vec<u8> {
    let frame = native_zstd::compress(contents, contents.len() - contents.len() / 32).ok();
    let frame = frame.filter(|frame| contents.len() <= frame.len() * MAX_COMPRESSION_RATIO);
    let mut body = Vec::with_capacity(contents.len() + 8);
    put_varint(
        &mut body,
        frame.as_ref().map_or(0, |_| contents.len() as u64),
    );
    body.extend_from_slice(frame.as_deref().unwrap_or(contents));
    encode_checksummed_record(VERSION, &body)
}

pub(super) fn decode_compressed_checksummed_block(block: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let mut reader = Reader::new(decode_checksummed_record(VERSION, block)?);
    let contents = match reader.read_varint()? as usize {
        0 => Some(reader.remaining_bytes().to_vec()),
        len if len <= reader.remaining_len() * MAX_COMPRESSION_RATIO => {
            (native_zstd::decompress(reader.remaining_bytes(), len).ok())
                .filter(|contents| contents.len() == len)
        }
        _ => None,
    };
    contents.ok_or_else(|| reader.invalid_field("compressed block"))
}

pub(super) fn encode_day_file_trailer(directory_offset: u64, layout: FileLayout) -> Vec<u8> {
    let body = [&directory_offset.to_le_bytes(), layout.magic()].concat();
    encode_checksummed_record(VERSION, &body)
}

/// Returns the offset of the directory, and the file's layout.
pub(super) fn decode_day_file_trailer(trailer: &[u8]) -> Result<(u64, FileLayout), DecodeError> {
    let mut reader = Reader::new(decode_checksummed_record(VERSION, trailer)?);
    let offset = reader.read_u64()?;
    let mut layouts = FileLayout::ALL.into_iter();
    let layout = layouts.find(|layout| layout.magic() == reader.remaining_bytes());
    Ok((
        offset,
        layout.ok_or_else(|| reader.invalid_field("magic number"))?,
    ))
}

/// A decompressed block of a day file, with the byte range of each record in it.
#[derive(Debug, Default)]
pub(super) struct RecordBlock {
    first_record: u32,
    contents: Vec<u8>,
    records: Vec<Range<usize>>,
}

impl RecordBlock {
    pub(super) fn decode(block: &[u8], record_numbers: Range<u32>) -> Result<Self, DecodeError> {
        let contents = decode_compressed_checksummed_block(block)?;
        let mut reader = Reader::new(&contents);
        let mut records = Vec::new();
        for _ in record_numbers.clone() {
            let len = reader.read_bytes()?.len();
            let end = contents.len() - reader.remaining_len();
            records.push(end - len..end);
        }
        Ok(Self {
            first_record: record_numbers.start,
            contents,
            records,
        })
    }

    pub(super) fn get(&self, record: u32) -> Option<&[u8]> {
        self.contents.get(
            self.records
                .get(record.checked_sub(self.first_record)? as usize)?
                .clone(),
        )
    }

    /// Returns one record without copying it, since a label index has megabytes.
    pub(super) fn into_record(mut self, record: u32) -> Vec<u8> {
        let position = record.wrapping_sub(self.first_record) as usize;
        let bytes = self.records.get(position).cloned().unwrap_or_default();
        self.contents.truncate(bytes.end);
        self.contents.drain(..bytes.start);
        self.contents
    }

    pub(super) fn decompressed_len(&self) -> usize {
        self.contents.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.contents.len() + size_of_val(&*self.records)
    }
}

/// An entry of a day file's series table, which is ordered by source (a target's series) and slot
/// (the index within it). The entry's position is the series' ordinal in the label index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TableEntry {
    pub(super) location: SeriesLocation,
    /// The number of the record that holds the series' samples.
    pub(super) record: u32,
    pub(super) periods: Periods,
}

pub(super) fn encode_series_table_page(
    entries: impl Iterator<Item = TableEntry> + Clone,
    layout: FileLayout,
) -> Vec<u8> {
    let mut out = Vec::new();
    if layout == FileLayout::IndexBlocks {
        put_varint(&mut out, 2 * entries.clone().count() as u64);
        encode_periods(entries.clone().map(|entry| entry.periods), &mut out);
    }
    let mut previous = [0; 4];
    for TableEntry {
        location: (source, slot, reference),
        record,
        ..
    } in entries
    {
        let numbers = [
            source.into(),
            slot.into(),
            reference.cast_signed(),
            record.into(),
        ];
        numbers.iter().zip(previous).for_each(|(number, previous)| {
            put_signed_varint(&mut out, number.wrapping_sub(previous))
        });
        previous = numbers;
    }
    out
}

pub(super) fn decode_series_table_page(
    record: &[u8],
    layout: FileLayout,
) -> Result<Vec<TableEntry>, DecodeError> {
    let mut reader = Reader::new(record);
    let mut periods = decode_periods(match layout {
        FileLayout::WholeIndexes => &[],
        FileLayout::IndexBlocks => reader.read_bytes()?,
    });
    let mut numbers = [0i64; 4];
    let mut entries = Vec::with_capacity(PAGE_SERIES.min(record.len() / 4));
    while !reader.is_empty() {
        for number in &mut numbers {
            *number = number.wrapping_add(reader.read_signed_varint()?);
        }
        let [source, slot, reference, record] = numbers;
        let location = (source as u32, slot as u32, reference.cast_unsigned());
        entries.push(TableEntry {
            location,
            record: record as u32,
            periods: periods.next().unwrap_or(Periods::WHOLE_DAY),
        });
    }
    Ok(entries)
}

/// The directory entry of a tenant that has series in a day file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TenantEntry {
    pub(super) number: u32,
    /// The number of the first record of the tenant's label index. Its blocks follow, up to the
    /// index of the next tenant.
    pub(super) index_record: u32,
    /// The timestamp of the tenant's oldest sample, in ms.
    pub(super) min_time: i64,
}

/// For each page of the series table, the source (a target's series) and slot (the index within it)
/// of its first series, and the number of the record that holds the page.
pub(super) type TablePages = Vec<((u32, u32), u32)>;

/// The periods of all series on a page of the series table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PagePeriods {
    /// No series overlaps what this does not overlap.
    pub(super) union: Periods,
    /// Every series overlaps what this overlaps.
    pub(super) intersection: Periods,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FileDirectory {
    pub(super) layout: FileLayout,
    pub(super) shard: u32,
    pub(super) day: i64,
    pub(super) blocks: BlockTable,
    pub(super) n_series: u32,
    pub(super) pages: Arc<TablePages>,
    /// One element for each page, or none if the layout has no periods.
    pub(super) page_periods: Vec<PagePeriods>,
    /// The tenants that have series in the day file, in ascending order of their numbers.
    pub(super) tenants: Vec<TenantEntry>,
}

impl FileDirectory {
    /// Returns the offsets of the blocks of samples, or `None` if they share a block with other records.
    pub(super) fn sample_byte_range(&self) -> Option<Range<u64>> {
        let start_of_record = |record: u32| {
            let block = self.blocks.iter_from_record(record).next()?;
            (block.records.start == record).then_some(block.bytes.start)
        };
        // Each series has one record, and the series table follows the last of them.
        let (_, table) = self.pages.first()?;
        Some(start_of_record(table.checked_sub(self.n_series)?)?..start_of_record(*table)?)
    }

    pub(super) fn find_tenant(&self, number: u32) -> Option<&TenantEntry> {
        self.tenants.get(
            self.tenants
                .binary_search_by_key(&number, |tenant| tenant.number)
                .ok()?,
        )
    }

    /// Returns the records of a tenant's label index.
    pub(super) fn index_records(&self, tenant: u32) -> Option<Range<u32>> {
        let next = self.tenants.partition_point(|it| it.number <= tenant);
        let end = (self.tenants.get(next)).map_or(self.blocks.end_record(), |it| it.index_record);
        Some(self.find_tenant(tenant)?.index_record..end)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.shard.into());
        put_signed_varint(&mut out, self.day);

        self.blocks.encode_into(&mut out);
        put_varint(&mut out, self.n_series.into());
        for ((source, slot), record) in self.pages.iter() {
            [source, slot, record]
                .into_iter()
                .for_each(|number| put_varint(&mut out, (*number).into()));
        }
        for PagePeriods {
            union,
            intersection,
        } in &self.page_periods
        {
            out.extend([
                union.first,
                union.last,
                intersection.first,
                intersection.last,
            ]);
        }
        for tenant in &self.tenants {
            put_varint(&mut out, tenant.number.into());
            put_varint(&mut out, tenant.index_record.into());
            put_signed_varint(&mut out, tenant.min_time);
        }

        encode_compressed_checksummed_block(&out)
    }

    /// Decodes the block directory of a day file. `offset` is the position in the file at which the
    /// directory begins.
    pub(super) fn decode(
        block: &[u8],
        (offset, layout): (u64, FileLayout),
    ) -> Result<Self, DecodeError> {
        let contents = decode_compressed_checksummed_block(block)?;
        let mut reader = Reader::new(&contents);
        let mut directory = Self {
            layout,
            shard: reader.read_varint32("shard")?,
            day: reader.read_signed_varint()?,
            blocks: BlockTable::decode_from(&mut reader, offset)?,
            n_series: reader.read_varint32("series")?,
            ..Self::default()
        };

        for _ in 0..(directory.n_series as usize).div_ceil(PAGE_SERIES) {
            let first = (
                reader.read_varint32("source")?,
                reader.read_varint32("slot")?,
            );
            Arc::make_mut(&mut directory.pages).push((first, reader.read_varint32("record")?));
        }

        for _ in (0..directory.pages.len()).filter(|_| layout == FileLayout::IndexBlocks) {
            let mut read_periods = || {
                let (first, last) = (reader.read_u8()?, reader.read_u8()?);
                Ok::<_, DecodeError>(Periods { first, last })
            };
            directory.page_periods.push(PagePeriods {
                union: read_periods()?,
                intersection: read_periods()?,
            });
        }

        while !reader.is_empty() {
            let number = reader.read_varint32("tenant")?;
            let index = reader.read_varint32("record")?;
            directory.tenants.push(TenantEntry {
                number,
                index_record: index,
                min_time: reader.read_signed_varint()?,
            });
        }
        Ok(directory)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let pages = size_of_val(&**self.pages) + size_of_val(&*self.page_periods);
        self.blocks.memory_bytes() + pages + size_of_val(&*self.tenants)
    }
}

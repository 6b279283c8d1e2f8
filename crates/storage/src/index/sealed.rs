//! Lookups in the bytes of a sealed index, which decode only the parts that they touch. The byte
//! layout is in `seal.rs`.

use std::borrow::Cow;
use std::sync::Arc;

use hashbrown::HashMap;
use model::labels::push_label_pair;
use model::seam::Terms;
use model::{Labels, Matcher, StringList};
use roaring::RoaringBitmap;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::postings::PostingsView;
use super::query::{self, IndexView};
use super::reader::{IndexBlocks, Reader};
use super::seal::{
    BITMAP, GROUP_ENTRY_LEN, HEADER_LEN, LIST, NAME_LEN, SERIES_PER_GROUP, SINGLE, SPLIT_VERSION,
    VALUES_PER_GROUP, VERSION,
};
use super::{IndexError, SeriesIndex, TermsWithSeries};

/// The immutable label index of a past day. It reads directly from the serialized bytes. Clones
/// share them.
#[derive(Clone, Debug)]
pub struct SealedIndex {
    resident: Arc<ResidentPart>,
    blocks: Option<Arc<dyn IndexBlocks>>,
}

/// The part of an index that is in memory as long as it is open.
#[derive(Clone, Debug)]
struct ResidentPart {
    bytes: Vec<u8>,
    /// The position in `bytes` from which the offsets of values, postings and series count.
    body_start: usize,
    all_series: RoaringBitmap,
    /// If set, lookups find only these series.
    visible: Option<RoaringBitmap>,
    /// For each distinct set of label names that a series has (a shape), the numbers of those names
    /// in the index.
    shapes: Vec<Vec<u32>>,
    n_names: usize,
    postings_offset: usize,
    forward_offset: usize,
}

/// The entry of a label name in the sealed index's directory of names.
#[derive(Clone, Copy)]
struct NameEntry<'a> {
    text: &'a str,
    n_values: usize,
    groups_offset: usize,
}

impl SealedIndex {
    /// Opens an index after verifying its version and checksum. `bytes` must be one block, followed
    /// by any prefix of its body.
    pub fn open(bytes: Vec<u8>) -> Result<Self, IndexError> {
        let version = *bytes.first().ok_or(IndexError::Format("length"))?;
        if !(VERSION..=SPLIT_VERSION).contains(&version) {
            return Err(IndexError::Version(version));
        }
        let len = read_u32_at(&bytes, 8)? as usize;
        let block = (bytes.get(..len))
            .filter(|_| len >= HEADER_LEN && (version == SPLIT_VERSION || len == bytes.len()))
            .ok_or(IndexError::Format("length"))?;

        let found = read_u32_at(block, 4)?;
        let expected = crc32c::crc32c(&block[8..]);
        if found != expected {
            return Err(IndexError::Checksum { found, expected });
        }

        let header_field = |i: usize| read_u32_at(block, 12 + 4 * i).map(|n| n as usize);
        let n_names = header_field(0)?;
        let n_series = header_field(1)?;
        let n_shapes = header_field(2)?;
        let shapes_offset = header_field(3)?;
        let postings_offset = header_field(4)?;
        let forward_offset = header_field(5)?;
        let all_offset = header_field(6)?;
        let all_series = deserialize_bitmap(
            block
                .get(all_offset..)
                .ok_or(IndexError::Format("offset"))?,
        )?;
        if all_series.len() != n_series as u64
            || n_names > block.len() / NAME_LEN
            || n_shapes > block.len()
        {
            return Err(IndexError::Format("header"));
        }

        let mut reader = Reader::new(block, None, shapes_offset);
        let mut shapes = Vec::with_capacity(n_shapes);
        for _ in 0..n_shapes {
            let len = reader.read_u32_varint()?;
            if len as usize > n_names {
                return Err(IndexError::Format("shape"));
            }
            let shape: Vec<u32> = (0..len)
                .map(|_| reader.read_u32_varint())
                .collect::<Result<_, _>>()?;
            if shape.iter().any(|name| *name as usize >= n_names) {
                return Err(IndexError::Format("shape"));
            }
            shapes.push(shape);
        }
        let resident = Arc::new(ResidentPart {
            body_start: if version == VERSION { 0 } else { len },
            all_series,
            visible: None,
            shapes,
            n_names,
            postings_offset,
            forward_offset,
            bytes,
        });
        Ok(Self {
            resident,
            blocks: None,
        })
    }

    /// Returns an index that reads the rest of its body from `blocks`.
    pub(crate) fn with_blocks(&self, blocks: Arc<dyn IndexBlocks>) -> Self {
        Self {
            resident: Arc::clone(&self.resident),
            blocks: Some(blocks),
        }
    }

    /// Hides all other series from lookups. The digest still covers them.
    pub(crate) fn restrict_to_series(&mut self, visible: RoaringBitmap) {
        let resident = Arc::make_mut(&mut self.resident);
        resident.visible = Some(visible & &resident.all_series);
    }

    /// Returns the label names without reading the body, or `None` if series are hidden.
    pub(crate) fn label_names_of_all_series(&self) -> Result<Option<StringList>, IndexError> {
        if self.resident.visible.is_some() {
            return Ok(None);
        }
        let mut names = StringList::default();
        self.visit_label_names(&mut |_, name| names.push(name))?;
        Ok(Some(names))
    }

    fn keep_visible(&self, series: RoaringBitmap) -> RoaringBitmap {
        match &self.resident.visible {
            Some(visible) => series & visible,
            None => series,
        }
    }

    /// `None` stands for all series, in the argument and in the result.
    fn visible_among<'s>(
        &'s self,
        series: Option<&'s RoaringBitmap>,
    ) -> Option<Cow<'s, RoaringBitmap>> {
        match (series, &self.resident.visible) {
            (Some(series), Some(visible)) => Some(Cow::Owned(series & visible)),
            (series, visible) => series.or(visible.as_ref()).map(Cow::Borrowed),
        }
    }

    /// Returns the number of series, including hidden ones.
    pub fn len(&self) -> u64 {
        self.resident.all_series.len()
    }

    /// Returns whether the index has no series.
    pub fn is_empty(&self) -> bool {
        self.resident.all_series.is_empty()
    }

    /// Calls `visit` for each series in `within`, in ascending order, with those of its labels that
    /// have one of `names`, and with the sum of [`hash_label`] over all its labels. Each distinct label
    /// is decoded once.
    pub(crate) fn visit_named_labels(
        &self,
        within: &RoaringBitmap,
        names: &[String],
        mut visit: impl FnMut(Labels, u128),
    ) -> Result<(), IndexError> {
        type Pair = (u32, u32);
        let numbers = names.iter().map(|name| self.find_label_name_number(name));
        let wanted: Vec<Option<u32>> = numbers.collect::<Result<_, _>>()?;
        let decode = |(name, value): Pair| {
            Ok::<_, IndexError>((
                self.label_name_text(name)?,
                self.label_value_text(name, value)?,
            ))
        };
        let mut hashes: HashMap<Pair, u128> = HashMap::new();
        let mut label_sets: HashMap<Vec<Pair>, Labels> = HashMap::new();
        // Adjacent series share most of their labels, which then need no lookup.
        let mut previous: Vec<(Option<Pair>, u128, bool)> = Vec::new();
        let mut kept = Vec::new();

        self.visit_series_label_pairs(within, &mut |_, pairs| {
            previous.resize(pairs.len(), (None, 0, false));
            kept.clear();
            let mut sum = 0u128;
            for (pair, (previous_pair, hash, is_wanted)) in pairs.iter().zip(&mut previous) {
                if previous_pair.replace(*pair) != Some(*pair) {
                    if !hashes.contains_key(pair) {
                        let (name, value) = decode(*pair)?;
                        hashes.insert(*pair, hash_label(name, &value));
                    }
                    (*hash, *is_wanted) = (hashes[pair], wanted.contains(&Some(pair.0)));
                }
                sum = sum.wrapping_add(*hash);
                kept.extend(is_wanted.then_some(*pair));
            }

            let labels = match label_sets.get(&kept) {
                Some(labels) => labels.clone(),
                None => {
                    let texts = kept.iter().map(|pair| decode(*pair));
                    let labels = Labels::from_pairs(texts.collect::<Result<Vec<_>, _>>()?)
                        .map_err(|_| IndexError::Format("label set"))?;
                    label_sets.insert(kept.clone(), labels.clone());
                    labels
                }
            };
            visit(labels, sum);
            Ok(true)
        })
    }

    fn read_body_at(&self, offset: usize) -> Reader<'_> {
        let body = &self.resident.bytes[self.resident.body_start..];
        Reader::new(body, self.blocks.as_deref(), offset)
    }

    fn read_label_name_entry(&self, number: usize) -> Result<NameEntry<'_>, IndexError> {
        if number >= self.resident.n_names {
            return Err(IndexError::Format("name number"));
        }
        let text = std::str::from_utf8(self.read_label_name_bytes(number)?);
        Ok(NameEntry {
            text: text.map_err(|_| IndexError::Format("label name"))?,
            n_values: self.read_label_name_field(number, 2)?,
            groups_offset: self.read_label_name_field(number, 3)?,
        })
    }

    fn read_label_name_field(&self, number: usize, field: usize) -> Result<usize, IndexError> {
        let offset = HEADER_LEN + NAME_LEN * number + 4 * field;
        Ok(read_u32_at(&self.resident.bytes, offset)? as usize)
    }

    fn read_label_name_bytes(&self, number: usize) -> Result<&[u8], IndexError> {
        let start = self.read_label_name_field(number, 0)?;
        let end = start + self.read_label_name_field(number, 1)?;
        (self.resident.bytes.get(start..end)).ok_or(IndexError::Format("length"))
    }

    /// Returns a reader at the start of the prefix-compressed group number `group` among the sorted
    /// values of the label `name`.
    fn open_label_value_group(
        &self,
        name: NameEntry<'_>,
        group: usize,
    ) -> Result<GroupReader<'_>, IndexError> {
        let mut entry = self.read_body_at(name.groups_offset + GROUP_ENTRY_LEN * group);
        let offset = entry.read_u32()? as usize;
        let postings_offset = self.resident.postings_offset + entry.read_u32()? as usize;
        let remaining = name
            .n_values
            .saturating_sub(VALUES_PER_GROUP * group)
            .min(VALUES_PER_GROUP);
        Ok(GroupReader {
            reader: self.read_body_at(offset),
            postings_offset,
            remaining,
            text: Vec::new(),
        })
    }

    /// Returns the number of the prefix-compressed group of sorted label values that would contain
    /// `value`. All values at or after `value` are in this group or later ones.
    fn find_label_value_group(
        &self,
        name: NameEntry<'_>,
        value: &str,
    ) -> Result<usize, IndexError> {
        let mut low = 0;
        let mut high = name.n_values.div_ceil(VALUES_PER_GROUP);
        while high - low > 1 {
            let middle = low.midpoint(high);
            let mut values = self.open_label_value_group(name, middle)?;
            values.next_label_value()?;
            if values.text.as_slice() <= value.as_bytes() {
                low = middle;
            } else {
                high = middle;
            }
        }
        Ok(low)
    }

    fn read_postings(&self, location: PostingsLocation) -> Result<PostingsView<'_>, IndexError> {
        match location {
            PostingsLocation::Single(ordinal) => Ok(PostingsView::Few(Cow::Owned(vec![ordinal]))),
            PostingsLocation::Stored { kind, at, len } => {
                let mut reader = self.read_body_at(at);
                if kind == BITMAP {
                    let bitmap = deserialize_bitmap(&reader.take_bytes(len)?)?;
                    return Ok(PostingsView::Many(Cow::Owned(bitmap)));
                }

                let mut ids = Vec::new();
                let mut last = 0u32;
                while reader.offset() - at < len {
                    last = last
                        .checked_add(reader.read_u32_varint()?)
                        .ok_or(IndexError::Format("ordinal"))?;
                    ids.push(last);
                }
                Ok(PostingsView::Few(Cow::Owned(ids)))
            }
        }
    }
}

/// The location of a label value's postings in a sealed index.
#[derive(Clone, Copy)]
enum PostingsLocation {
    Single(u32),
    Stored { kind: u64, at: usize, len: usize },
}

/// Decodes the label values of one prefix-compressed group, in order.
struct GroupReader<'a> {
    reader: Reader<'a>,
    postings_offset: usize,
    remaining: usize,
    text: Vec<u8>,
}

impl GroupReader<'_> {
    /// Decodes the next label value into `text` and returns the location of its postings. Returns
    /// `None` after the last value.
    fn next_label_value(&mut self) -> Result<Option<PostingsLocation>, IndexError> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;

        let prefix_len = self.reader.read_u32_varint()? as usize;
        let suffix_len = self.reader.read_u32_varint()? as usize;
        if prefix_len > self.text.len() {
            return Err(IndexError::Format("label value"));
        }
        self.text.truncate(prefix_len);
        self.text
            .extend_from_slice(&self.reader.take_bytes(suffix_len)?);

        let packed = self.reader.read_varint()?;
        let kind = packed & 3;
        let rest = packed >> 2;
        let location = match kind {
            SINGLE => PostingsLocation::Single(
                u32::try_from(rest).map_err(|_| IndexError::Format("ordinal"))?,
            ),
            BITMAP | LIST => {
                let len = usize::try_from(rest).map_err(|_| IndexError::Format("length"))?;
                let at = self.postings_offset;
                self.postings_offset = at.checked_add(len).ok_or(IndexError::Format("length"))?;
                PostingsLocation::Stored { kind, at, len }
            }
            _ => return Err(IndexError::Format("kind of postings")),
        };
        Ok(Some(location))
    }

    fn current_label_value(&self) -> Result<&str, IndexError> {
        std::str::from_utf8(&self.text).map_err(|_| IndexError::Format("label value"))
    }
}

impl IndexView for SealedIndex {
    const PAIRS_COST: u64 = 4;

    fn all_series_ordinals(&self) -> &RoaringBitmap {
        &self.resident.all_series
    }

    fn find_label_name_number(&self, name: &str) -> Result<Option<u32>, IndexError> {
        let mut low = 0;
        let mut high = self.resident.n_names;
        while low < high {
            let middle = low.midpoint(high);
            match self.read_label_name_bytes(middle)?.cmp(name.as_bytes()) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(u32::try_from(middle).ok()),
            }
        }
        Ok(None)
    }

    fn visit_label_names(&self, visit: &mut dyn FnMut(u32, &str)) -> Result<(), IndexError> {
        for number in (0..).take(self.resident.n_names) {
            visit(number, self.read_label_name_entry(number as usize)?.text);
        }
        Ok(())
    }

    fn label_value_count(&self, name: u32) -> Result<usize, IndexError> {
        Ok(self.read_label_name_entry(name as usize)?.n_values)
    }

    fn find_postings(
        &self,
        name: u32,
        value: &str,
    ) -> Result<Option<PostingsView<'_>>, IndexError> {
        let name = self.read_label_name_entry(name as usize)?;
        let mut values =
            self.open_label_value_group(name, self.find_label_value_group(name, value)?)?;
        while let Some(location) = values.next_label_value()? {
            if values.text.as_slice() == value.as_bytes() {
                return self.read_postings(location).map(Some);
            }
        }
        Ok(None)
    }

    fn visit_label_values<'s>(
        &'s self,
        name: u32,
        prefix: &str,
        visit: &mut query::ValueVisitor<'_, 's>,
    ) -> Result<(), IndexError> {
        let name = self.read_label_name_entry(name as usize)?;
        for group in
            self.find_label_value_group(name, prefix)?..name.n_values.div_ceil(VALUES_PER_GROUP)
        {
            let mut values = self.open_label_value_group(name, group)?;
            while let Some(location) = values.next_label_value()? {
                let text = values.current_label_value()?;
                if prefix.is_empty() || text.starts_with(prefix) {
                    if !visit(text, &|| self.read_postings(location))? {
                        return Ok(());
                    }
                } else if text > prefix {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn label_name_text(&self, name: u32) -> Result<&str, IndexError> {
        Ok(self.read_label_name_entry(name as usize)?.text)
    }

    fn label_value_text(&self, name: u32, value: u32) -> Result<Cow<'_, str>, IndexError> {
        let value = value as usize;
        let mut values = self.open_label_value_group(
            self.read_label_name_entry(name as usize)?,
            value / VALUES_PER_GROUP,
        )?;
        for _ in 0..=value % VALUES_PER_GROUP {
            values
                .next_label_value()?
                .ok_or(IndexError::Format("value number"))?;
        }
        String::from_utf8(values.text)
            .map(Cow::Owned)
            .map_err(|_| IndexError::Format("label value"))
    }

    fn visit_series_label_pairs(
        &self,
        within: &RoaringBitmap,
        visit: &mut query::PairsVisitor<'_>,
    ) -> Result<(), IndexError> {
        let mut reader = self.read_body_at(0);
        let mut pairs: Vec<(u32, u32)> = Vec::new();
        let mut shape = 0usize;
        // The position, in the forward index, of the series that `reader` decodes next.
        let mut next_row = usize::MAX;

        for ordinal in within {
            if !self.resident.all_series.contains(ordinal) {
                continue;
            }

            let row = usize::try_from(self.resident.all_series.rank(ordinal) - 1)
                .map_err(|_| IndexError::Format("ordinal"))?;
            if next_row > row || next_row / SERIES_PER_GROUP != row / SERIES_PER_GROUP {
                let group = row / SERIES_PER_GROUP;
                let start = self.resident.forward_offset;
                let offset = self.read_body_at(start + 4 * group).read_u32()?;
                reader = self.read_body_at(start + offset as usize);
                next_row = group * SERIES_PER_GROUP;
            }

            while next_row <= row {
                let tag = reader.read_u32_varint()? as usize;
                if tag > 0 {
                    shape = tag - 1;
                    let names = self
                        .resident
                        .shapes
                        .get(shape)
                        .ok_or(IndexError::Format("shape number"))?;
                    pairs.clear();
                    for name in names {
                        pairs.push((*name, reader.read_u32_varint()?));
                    }
                } else {
                    if next_row % SERIES_PER_GROUP == 0
                        || self
                            .resident
                            .shapes
                            .get(shape)
                            .is_none_or(|s| s.len() != pairs.len())
                    {
                        return Err(IndexError::Format("shape number"));
                    }
                    let differs = reader.take_bytes(pairs.len().div_ceil(8))?;
                    for (i, (_, value)) in pairs.iter_mut().enumerate() {
                        if differs[i / 8] >> (i % 8) & 1 != 0 {
                            *value = reader.read_u32_varint()?;
                        }
                    }
                }
                next_row += 1;
            }

            if !visit(ordinal, &pairs)? {
                break;
            }
        }
        Ok(())
    }
}

impl SeriesIndex for SealedIndex {
    fn all_series(&self) -> Cow<'_, RoaringBitmap> {
        Cow::Borrowed(
            self.resident
                .visible
                .as_ref()
                .unwrap_or(&self.resident.all_series),
        )
    }

    fn select_series(&self, matchers: &[Matcher]) -> Result<RoaringBitmap, IndexError> {
        Ok(self.keep_visible(query::select_series_by_matchers(self, matchers)?))
    }

    fn find_label_names_or_values(
        &self,
        terms: Terms<'_>,
        within: Option<&RoaringBitmap>,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<TermsWithSeries, IndexError> {
        let within = self.visible_among(within);
        let within = within.as_deref();
        query::find_label_names_or_values_with_example_series(self, terms, within, is_wanted)
    }

    fn n_label_values(&self, name: &str) -> Result<usize, IndexError> {
        let number = self.find_label_name_number(name)?;
        number.map_or(Ok(0), |number| self.label_value_count(number))
    }

    fn first_label_values(
        &self,
        name: &str,
        within: Option<&RoaringBitmap>,
        count: usize,
    ) -> Result<TermsWithSeries, IndexError> {
        let within = self.visible_among(within);
        let within = within.as_deref();
        query::first_label_values(self, name, within, count)
    }

    fn series_with_label_name_or_value(
        &self,
        terms: Terms<'_>,
        term: &str,
    ) -> Result<RoaringBitmap, IndexError> {
        Ok(self.keep_visible(query::series_with_label_name_or_value(self, terms, term)?))
    }

    fn label_digest(&self) -> Result<model::digest::Digest, IndexError> {
        query::summarize_label_names_and_values(self)
    }

    fn visit_labels(
        &self,
        within: &RoaringBitmap,
        visit: &mut dyn FnMut(u32, Labels) -> bool,
    ) -> Result<(), IndexError> {
        // Adjacent series share most of their labels, so only those that differ are decoded again.
        let mut decoded: Vec<((u32, u32), String)> = Vec::new();
        let mut bytes = Vec::new();
        self.visit_series_label_pairs(within, &mut |ordinal, pairs| {
            bytes.clear();
            decoded.truncate(pairs.len());
            for (i, pair) in pairs.iter().enumerate() {
                if decoded.get(i).is_none_or(|(previous, _)| previous != pair) {
                    let value = self.label_value_text(pair.0, pair.1)?.into_owned();
                    if i < decoded.len() {
                        decoded[i] = (*pair, value);
                    } else {
                        decoded.push((*pair, value));
                    }
                }
                push_label_pair(
                    &mut bytes,
                    self.read_label_name_entry(pair.0 as usize)?.text,
                    &decoded[i].1,
                );
            }
            let labels = Labels::from_canonical_bytes(&bytes)
                .map_err(|_| IndexError::Format("label set"))?;
            Ok(visit(ordinal, labels))
        })
    }

    fn memory_bytes(&self) -> usize {
        let shapes: usize = self
            .resident
            .shapes
            .iter()
            .map(|shape| 24 + 4 * shape.capacity())
            .sum();
        let visible = self
            .resident
            .visible
            .as_ref()
            .map_or(0, RoaringBitmap::serialized_size);
        self.resident.bytes.len() + self.resident.all_series.serialized_size() + visible + shapes
    }
}

/// The sum of these hashes identifies a label set. It is never stored.
pub(super) fn hash_label(name: &str, value: &str) -> u128 {
    xxh3_128_with_seed(value.as_bytes(), xxh3_64(name.as_bytes()))
}

fn deserialize_bitmap(bytes: &[u8]) -> Result<RoaringBitmap, IndexError> {
    RoaringBitmap::deserialize_from(bytes).map_err(|_| IndexError::Format("bitmap"))
}

fn read_u32_at(bytes: &[u8], offset: usize) -> Result<u32, IndexError> {
    let word = bytes
        .get(offset..)
        .and_then(|rest| rest.first_chunk())
        .ok_or(IndexError::Format("offset"))?;
    Ok(u32::from_le_bytes(*word))
}

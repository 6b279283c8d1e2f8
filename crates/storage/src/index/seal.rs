//! Serializes an in-memory label index into the sealed index of a past day, which is one block of
//! bytes. All numbers are little-endian.
//!
//! ```text
//! header     version byte, 3 zero bytes | crc32c of all that follows | length of the block | number of names
//!            | of series | of shapes | offsets of shapes, postings, forward, all      (each u32, from the start)
//! names      for each, ascending: offset and length of its text, number of values, offset of its groups (u32)
//!            | the texts
//! groups     for each name, for each 16 values, ascending: offset of the values, offset of the postings (u32)
//! values     shared bytes with the value before varint (0 for the first of a group) | further bytes varint | they
//!            | varint: kind:2, rest: 0 = bitmap of `rest` bytes, 1 = the only ordinal, 2 = list of `rest` bytes
//! shapes     for each set of label names that occurs: how many varint | their numbers varint
//! postings   bitmaps (roaring's portable format) and lists (varint: first, then differences), in values' order
//! forward    for each 32 series of `all`: offset (u32) | for each series: 0 = shape of the one before, bitmap of
//!            the values that differ, or shape number + 1 varint, all values follow | numbers of values varint
//! all        a bitmap
//! ```
//!
//! Version 2 moves the groups, values, postings and forward index into a *body*, which follows the
//! block and has its own offsets. A reader can then load just the parts of the body that it needs.

use hashbrown::HashMap;
use model::varint;
use roaring::RoaringBitmap;

use super::postings::PostingsView;
use super::{IndexError, MemIndex};

/// The format version of a sealed index, stored in its first byte.
pub(super) const VERSION: u8 = 1;
/// The version of an index with a separate body.
pub(super) const SPLIT_VERSION: u8 = 2;
pub(super) const HEADER_LEN: usize = 40;
/// The size in bytes of one entry in the sealed index's directory of label names.
pub(super) const NAME_LEN: usize = 16;
/// The number of label values in one prefix-compressed group of a sealed index.
pub(super) const VALUES_PER_GROUP: usize = 16;
/// The size in bytes of the two offsets that locate a group of label values and their postings.
pub(super) const GROUP_ENTRY_LEN: usize = 8;
/// The number of series in one delta-encoded group of the forward index (series to labels).
pub(super) const SERIES_PER_GROUP: usize = 32;

pub(super) const BITMAP: u64 = 0;
pub(super) const SINGLE: u64 = 1;
pub(super) const LIST: u64 = 2;

/// Serializes `index` as a sealed index of `version`. Returns its block and its body.
pub(super) fn serialize_immutable_label_index(
    index: &MemIndex,
    version: u8,
) -> Result<(Vec<u8>, Vec<u8>), IndexError> {
    let mut block = vec![0; HEADER_LEN];
    let mut separate_body = Vec::new();

    let mut names: Vec<_> = index.label_names_in_use().collect();
    names.sort_unstable_by(|a, b| a.1.text.cmp(&b.1.text));
    let directory = block.len();
    block.resize(directory + NAME_LEN * names.len(), 0);
    let mut postings: Vec<u8> = Vec::new();
    // `name_numbers` and `value_numbers` map the in-memory numbers of label names and pairs to
    // their numbers in the sealed index.
    let mut name_numbers: HashMap<u32, u32> = HashMap::new();
    let mut value_numbers: HashMap<u32, u32> = HashMap::with_capacity(index.label_pair_count());

    for (name_index, (number, name)) in names.iter().enumerate() {
        name_numbers.insert(*number, try_convert_to_u32(name_index)?);
        let text_offset = block.len();
        block.extend_from_slice(name.text.as_bytes());

        let body = match version {
            VERSION => &mut block,
            _ => &mut separate_body,
        };
        let values = name.values.to_sorted();
        let groups = body.len();
        body.resize(
            groups + GROUP_ENTRY_LEN * values.len().div_ceil(VALUES_PER_GROUP),
            0,
        );
        for (group, group_values) in values.chunks(VALUES_PER_GROUP).enumerate() {
            let entry = groups + GROUP_ENTRY_LEN * group;
            let values_offset = try_convert_to_u32(body.len())?;
            write_u32_at(body, entry, values_offset);
            write_u32_at(body, entry + 4, try_convert_to_u32(postings.len())?);

            let mut previous: &[u8] = &[];
            for (index_in_group, value) in group_values.iter().enumerate() {
                value_numbers.insert(
                    value.pair,
                    try_convert_to_u32(group * VALUES_PER_GROUP + index_in_group)?,
                );
                let pair = index.label_pair_by_id(value.pair);
                let value = name.values[*value].as_bytes();
                let shared = previous
                    .iter()
                    .zip(value)
                    .take_while(|(a, b)| a == b)
                    .count();
                varint::push_varint(body, shared as u64);
                varint::push_varint(body, (value.len() - shared) as u64);
                body.extend_from_slice(&value[shared..]);
                write_postings(pair.postings.as_postings_view(), body, &mut postings)?;
                previous = value;
            }
        }

        let entry = directory + NAME_LEN * name_index;
        write_u32_at(&mut block, entry, try_convert_to_u32(text_offset)?);
        write_u32_at(&mut block, entry + 4, try_convert_to_u32(name.text.len())?);
        write_u32_at(&mut block, entry + 8, try_convert_to_u32(values.len())?);
        write_u32_at(&mut block, entry + 12, try_convert_to_u32(groups)?);
    }

    let mut shapes: HashMap<Vec<u32>, u32> = HashMap::new();
    let mut shape_bytes = Vec::new();
    let forward = encode_forward_index(
        index,
        &name_numbers,
        &value_numbers,
        &mut shapes,
        &mut shape_bytes,
    )?;
    let all_series = index.all_series_ids_bitmap();
    let mut header = vec![
        try_convert_to_u32(names.len())?,
        try_convert_to_u32(try_convert_to_usize(all_series.len())?)?,
        try_convert_to_u32(shapes.len())?,
    ];
    let mut all_bytes = Vec::with_capacity(all_series.serialized_size());
    serialize_bitmap(all_series.clone(), &mut all_bytes)?;

    for (section, is_in_body) in [
        (&shape_bytes, false),
        (&postings, true),
        (&forward, true),
        (&all_bytes, false),
    ] {
        let out = match is_in_body && version != VERSION {
            true => &mut separate_body,
            false => &mut block,
        };
        header.push(try_convert_to_u32(out.len())?);
        out.extend_from_slice(section);
    }

    block[0] = version;
    try_convert_to_u32(separate_body.len())?;
    let len = try_convert_to_u32(block.len())?;
    write_u32_at(&mut block, 8, len);
    for (i, number) in header.into_iter().enumerate() {
        write_u32_at(&mut block, 12 + 4 * i, number);
    }
    let checksum = crc32c::crc32c(&block[8..]);
    write_u32_at(&mut block, 4, checksum);
    Ok((block, separate_body))
}

fn write_postings(
    ids: PostingsView<'_>,
    block: &mut Vec<u8>,
    postings: &mut Vec<u8>,
) -> Result<(), IndexError> {
    let start = postings.len();
    let kind = match ids {
        PostingsView::Few(few) if few.len() == 1 => {
            varint::push_varint(block, u64::from(few[0]) << 2 | SINGLE);
            return Ok(());
        }
        PostingsView::Few(few) => {
            let mut previous = 0;
            for id in &*few {
                varint::push_varint(postings, u64::from(id - previous));
                previous = *id;
            }
            LIST
        }
        PostingsView::Many(many) => {
            serialize_bitmap(many.into_owned(), postings)?;
            BITMAP
        }
    };
    varint::push_varint(block, ((postings.len() - start) as u64) << 2 | kind);
    Ok(())
}

fn encode_forward_index(
    index: &MemIndex,
    name_numbers: &HashMap<u32, u32>,
    value_numbers: &HashMap<u32, u32>,
    shapes: &mut HashMap<Vec<u32>, u32>,
    shape_bytes: &mut Vec<u8>,
) -> Result<Vec<u8>, IndexError> {
    let missing = IndexError::Format("pair of a series");
    let all_series = index.all_series_ids_bitmap();
    let groups = try_convert_to_usize(all_series.len())?.div_ceil(SERIES_PER_GROUP);
    let mut out = vec![0; 4 * groups];
    let mut shape = Vec::new();
    let mut values = Vec::new();
    let mut previous_shape = u32::MAX;
    let mut previous_values = Vec::new();

    for (row, ordinal) in all_series.iter().enumerate() {
        if row % SERIES_PER_GROUP == 0 {
            let offset = try_convert_to_u32(out.len())?;
            write_u32_at(&mut out, 4 * (row / SERIES_PER_GROUP), offset);
            previous_shape = u32::MAX;
        }

        shape.clear();
        values.clear();
        for number in index.label_pair_ids_of_series(ordinal) {
            let name = index.label_pair_by_id(number).name;
            shape.push(*name_numbers.get(&name).ok_or(missing.clone())?);
            values.push(*value_numbers.get(&number).ok_or(missing.clone())?);
        }

        let number = match shapes.get(&shape) {
            Some(number) => *number,
            None => {
                let number = try_convert_to_u32(shapes.len())?;
                varint::push_varint(shape_bytes, shape.len() as u64);
                shape
                    .iter()
                    .for_each(|name| varint::push_varint(shape_bytes, u64::from(*name)));
                shapes.insert(shape.clone(), number);
                number
            }
        };

        if number == previous_shape {
            out.push(0);
            let bitmap = out.len();
            out.resize(bitmap + values.len().div_ceil(8), 0);
            for (i, (value, previous)) in values.iter().zip(&previous_values).enumerate() {
                if value != previous {
                    out[bitmap + i / 8] |= 1 << (i % 8);
                    varint::push_varint(&mut out, u64::from(*value));
                }
            }
        } else {
            varint::push_varint(&mut out, u64::from(number) + 1);
            values
                .iter()
                .for_each(|value| varint::push_varint(&mut out, u64::from(*value)));
        }
        previous_shape = number;
        previous_values.clone_from(&values);
    }
    Ok(out)
}

fn serialize_bitmap(mut bitmap: RoaringBitmap, out: &mut Vec<u8>) -> Result<(), IndexError> {
    bitmap.optimize();
    bitmap.serialize_into(out).map_err(|_| IndexError::TooLarge)
}

fn try_convert_to_u32(number: usize) -> Result<u32, IndexError> {
    u32::try_from(number).map_err(|_| IndexError::TooLarge)
}

fn try_convert_to_usize(number: u64) -> Result<usize, IndexError> {
    usize::try_from(number).map_err(|_| IndexError::TooLarge)
}

fn write_u32_at(block: &mut [u8], offset: usize, number: u32) {
    block[offset..offset + 4].copy_from_slice(&number.to_le_bytes());
}

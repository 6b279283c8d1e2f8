//! The fuzz target for the decoders of a day file, bypassing its checksums.

use model::TimeRange;
use model::seam::{SeriesData, Windows};

use super::samples::{ChunkScratch, Timeline};
use super::{VERSION, layout};
use crate::codec::{Reader, encode_checksummed_record};

/// Decodes `data` as each kind of block and record, and as a length-prefixed timeline followed by
/// the chunks of a series.
pub fn fuzz_decoders(data: &[u8]) {
    let block = encode_checksummed_record(VERSION, data);
    for layout in layout::FileLayout::ALL {
        if let Ok(directory) = layout::FileDirectory::decode(&block, (145, layout)) {
            let _ = (directory.sample_byte_range(), directory.index_records(0));
        }
        let _ = layout::decode_series_table_page(data, layout);
    }
    let _ = crate::ColdInventory::decode(&block);
    let _ = layout::RecordBlock::decode(&block, 0..3);

    for (width, is_increase) in [(7000, false), (7000, true), (9100, true)] {
        let mut windows = Windows::new((4000, 22_000), 9000, width).expect("the windows are valid");
        let mut reader = Reader::new(data);
        let mut samples = SeriesData::default();
        let Ok(mut timeline) = reader.read_bytes().and_then(Timeline::decode) else {
            return;
        };
        windows.is_increase = is_increase;
        if timeline
            .read_samples(
                reader,
                (TimeRange::ALL, Some(&windows)),
                &mut ChunkScratch::default(),
                &mut samples,
            )
            .is_ok()
        {
            assert_eq!(samples.timestamps.len(), samples.values.len());
        }
    }
}

//! Decides whether the imported blocks have the samples of a block that is skipped.

use std::collections::BTreeSet;

use formats::tsdb::Meta;

use super::catalog::Block;

/// The label with which Mimir's compactor names a part of the series, such as `2_of_4`.
const SHARD_LABEL: &str = "__compactor_shard_id__";
/// Above any number of shards that Mimir is run with.
const MAX_PARTS: u64 = 4096;

/// The series whose hash leaves the remainder `index` when it is divided by `count`.
#[derive(Clone, Copy, Debug)]
struct SeriesShard {
    index: u64,
    count: u64,
}

impl SeriesShard {
    /// Returns `None` if the label is invalid.
    fn of(meta: &Meta) -> Option<Self> {
        let label = meta.labels.get(SHARD_LABEL);
        let (number, count) = label.map_or("1_of_1", String::as_str).split_once("_of_")?;
        let (number, count): (u64, u64) = (number.parse().ok()?, count.parse().ok()?);
        let index = number.checked_sub(1)?;
        (index < count).then_some(Self { index, count })
    }

    fn contains(self, hash: u64) -> bool {
        hash % self.count == self.index
    }
}

/// Whether `imported` has all series of `block`, from the same sources or, if `time_range_counts`, for
/// the same time. The shards of a split block list the same sources, so each is judged alone.
pub(super) fn is_replaced_by(block: &Block, imported: &[Block], time_range_counts: bool) -> bool {
    let Some(own) = SeriesShard::of(&block.meta) else {
        return false;
    };
    let shards = imported
        .iter()
        .filter_map(|it| Some((it, SeriesShard::of(&it.meta)?)));
    let shards = Vec::from_iter(shards);
    let counts = BTreeSet::from_iter(shards.iter().map(|(_, it)| it.count).chain([own.count]));
    // The number of shards may have changed. Each of these parts is within one shard of any block.
    let Some(parts) = (1..=MAX_PARTS).find(|n| counts.iter().all(|count| n % count == 0)) else {
        return false;
    };
    (0..parts).filter(|part| own.contains(*part)).all(|part| {
        let with_part = shards.iter().filter(|(_, shard)| shard.contains(part));
        let with_part = Vec::from_iter(with_part.map(|(block, _)| *block));
        has_sources_of(block, &with_part) || time_range_counts && spans(block, &with_part)
    })
}

/// Whether every original block that was compacted into `block` is also contained in one of `others`.
fn has_sources_of(block: &Block, others: &[&Block]) -> bool {
    let mut missing: BTreeSet<&String> = block.meta.sources.iter().collect();
    for source in others.iter().flat_map(|other| &other.meta.sources) {
        missing.remove(source);
    }
    missing.is_empty()
}

/// Whether `others` cover the time range of `block`. Blocks of another replica do not count, because
/// that replica may have had an outage.
fn spans(block: &Block, others: &[&Block]) -> bool {
    let same_sender = others.iter().filter(|raw| {
        raw.external == block.external && (raw.replica == block.replica || raw.replica.is_empty())
    });
    let mut raw = Vec::from_iter(same_sender.map(|raw| &raw.meta));
    raw.sort_by_key(|meta| meta.min_time);

    // Tolerate small gaps between blocks, because a block begins with its first sample, which
    // is a little after the end of the block before.
    let extend = |covered: i64, meta: &&Meta| match meta.min_time.saturating_sub(covered) {
        ..=formats::import::LOOKBACK_MS => covered.max(meta.max_time),
        _ => covered,
    };
    raw.iter().fold(block.meta.min_time, extend) >= block.meta.max_time
}

#[cfg(test)]
mod tests {
    use model::Labels;

    use super::super::files::Files;
    use super::*;

    fn block(shard: &str) -> Block {
        let label = (!shard.is_empty()).then(|| (SHARD_LABEL.to_owned(), shard.to_owned()));
        Block {
            files: Files::Local,
            dir: shard.into(),
            meta: Meta {
                ulid: shard.to_owned(),
                min_time: 0,
                max_time: 7_200_000,
                is_deletable: false,
                sources: vec!["ingested".to_owned()],
                labels: label.into_iter().collect(),
                resolution: 0,
            },
            external: Labels::default(),
            replica: Labels::default(),
            series_replica_labels: Vec::new(),
            is_replica_ambiguous: false,
            is_from_receive: false,
        }
    }

    #[test]
    fn a_split_block_is_replaced_only_by_blocks_with_all_its_series() {
        for (skipped, imported, is_replaced) in [
            ("1_of_2", &["2_of_2"][..], false),
            ("1_of_2", &["1_of_2"], true),
            ("1_of_2", &[""], true),
            ("", &["2_of_2"], false),
            ("", &["1_of_2", "2_of_2"], true),
            ("1_of_2", &["1_of_4", "2_of_4"], false),
            ("1_of_2", &["1_of_4", "3_of_4"], true),
            ("3_of_4", &["1_of_2"], true),
            ("", &["0_of_0"], false),
        ] {
            let blocks = Vec::from_iter(imported.iter().map(|shard| block(shard)));
            let found = is_replaced_by(&block(skipped), &blocks, true);
            assert_eq!(found, is_replaced, "{skipped} {imported:?}");
        }
    }
}

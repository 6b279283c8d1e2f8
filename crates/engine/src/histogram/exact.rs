//! Exact sums and means of native histograms across series, independent of the order of the series
//! and of how they were partitioned.
//!
//! Added histograms are kept separate by layout (schema, width of the zero bucket, custom bounds)
//! in exact accumulators. The layouts are reconciled only at the end, all at once: to the coarsest
//! schema, to the smallest zero bucket that covers all zero buckets and cuts no populated bucket,
//! and to the common custom bounds. For two histograms this matches the pairwise addition in
//! `add.rs`. Not here: sums over time (`sum.rs`), which depend on order.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use model::histogram::{CUSTOM_BUCKETS_SCHEMA, ResetHint, Span, exponential_bucket_upper_bound};
use model::{Failure, Histogram};

use super::buckets::{
    LayoutBuilder, bucket_index_in_coarser_schema, iter_bucket_indexes_and_counts,
};
use super::{add, custom_bucket_bounds};
use crate::encoding::{MAX_BUCKETS, Reader, Writer};
use crate::sum::ExactSum;

/// An exact sum of histograms.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExactHistogram {
    histogram_count: u64,
    /// The only histogram added so far, kept unchanged; `None` once a second one has been added.
    single: Option<Arc<Histogram>>,
    /// The counter reset hints seen so far, as a bit set; see `reset_hint_bit`.
    hints: u8,
    count: ExactSum,
    sum: ExactSum,
    layouts: Vec<LayoutSum>,
}

/// The exact sum of all added histograms that have the same bucket layout.
#[derive(Clone, Debug)]
struct LayoutSum {
    schema: i8,
    zero_threshold: f64,
    custom_bounds: Option<Arc<[f64]>>,
    zero_count: ExactSum,
    positive: BucketSums,
    negative: BucketSums,
}

/// The exact sums of the positive or negative buckets. Adjacent spans are always merged.
#[derive(Clone, Debug, Default)]
struct BucketSums {
    spans: Vec<Span>,
    buckets: Vec<ExactSum>,
}

fn reset_hint_bit(hint: ResetHint) -> u8 {
    match hint {
        ResetHint::Unknown => 1,
        ResetHint::Reset => 2,
        ResetHint::NotReset => 4,
        ResetHint::Gauge => 8,
    }
}

impl BucketSums {
    fn add(&mut self, spans: &[Span], buckets: &[f64]) {
        if self.spans == spans && self.buckets.len() == buckets.len() {
            self.buckets
                .iter_mut()
                .zip(buckets)
                .for_each(|(sum, b)| sum.add(*b));
            return;
        }
        let other: Vec<(i32, ExactSum)> = iter_bucket_indexes_and_counts(spans, buckets)
            .map(|(index, count)| (index, ExactSum::from_value(count)))
            .collect();
        self.merge_sums_by_bucket_index(other.iter().map(|(index, exact)| (*index, exact)));
    }

    fn merge(&mut self, other: &Self) {
        if self.spans == other.spans && self.buckets.len() == other.buckets.len() {
            self.buckets
                .iter_mut()
                .zip(&other.buckets)
                .for_each(|(sum, b)| sum.merge(b));
            return;
        }
        self.merge_sums_by_bucket_index(other.sums_by_bucket_index());
    }

    fn sums_by_bucket_index(&self) -> impl Iterator<Item = (i32, &ExactSum)> {
        let placeholders: Vec<f64> = vec![0.0; self.buckets.len()];
        let indices: Vec<i32> = iter_bucket_indexes_and_counts(&self.spans, &placeholders)
            .map(|(index, _)| index)
            .collect();
        indices.into_iter().zip(&self.buckets)
    }

    fn merge_sums_by_bucket_index<'e>(&mut self, other: impl Iterator<Item = (i32, &'e ExactSum)>) {
        let mut by_index: BTreeMap<i32, ExactSum> = self
            .sums_by_bucket_index()
            .map(|(index, sum)| (index, sum.clone()))
            .collect();
        for (index, exact) in other {
            by_index.entry(index).or_default().merge(exact);
        }
        *self = Self::from_sums_by_bucket_index(by_index);
    }

    fn from_sums_by_bucket_index(by_index: BTreeMap<i32, ExactSum>) -> Self {
        let mut layout = LayoutBuilder::default();
        let mut buckets = Vec::with_capacity(by_index.len());
        for (index, exact) in by_index {
            layout.push(index, 0.0);
            buckets.push(exact);
        }
        Self {
            spans: layout.spans,
            buckets,
        }
    }
}

impl LayoutSum {
    fn with_bucket_layout_of(h: &Histogram) -> Self {
        Self {
            schema: h.schema,
            zero_threshold: h.zero_threshold,
            custom_bounds: h.custom_values.clone(),
            zero_count: ExactSum::default(),
            positive: BucketSums::default(),
            negative: BucketSums::default(),
        }
    }

    fn has_custom_buckets(&self) -> bool {
        self.schema == CUSTOM_BUCKETS_SCHEMA
    }

    fn custom_bounds(&self) -> &[f64] {
        self.custom_bounds.as_deref().unwrap_or(&[])
    }

    /// Compares layouts in a total order, in which only identical layouts are equal.
    fn compare_bucket_layout(&self, other: &Self) -> Ordering {
        let by_bounds = || {
            let bits = |l: &Self| {
                l.custom_bounds()
                    .iter()
                    .map(|b| b.to_bits())
                    .collect::<Vec<_>>()
            };
            bits(self).cmp(&bits(other))
        };
        self.schema
            .cmp(&other.schema)
            .then(self.zero_threshold.total_cmp(&other.zero_threshold))
            .then_with(by_bounds)
    }

    fn has_bucket_layout_of(&self, h: &Histogram) -> bool {
        self.schema == h.schema
            && self.zero_threshold.to_bits() == h.zero_threshold.to_bits()
            && self.custom_bounds().len() == custom_bucket_bounds(h).len()
            && self
                .custom_bounds()
                .iter()
                .zip(custom_bucket_bounds(h))
                .all(|(a, b)| a.to_bits() == b.to_bits())
    }
}

impl ExactHistogram {
    /// Adds one histogram to the sum.
    pub(crate) fn add(&mut self, h: &Arc<Histogram>) {
        self.hints |= reset_hint_bit(h.reset_hint);
        self.histogram_count += 1;
        if self.histogram_count == 1 {
            self.single = Some(Arc::clone(h));
            return;
        }
        self.move_first_histogram_into_sums();
        self.accumulate_histogram(h);
    }

    fn move_first_histogram_into_sums(&mut self) {
        if let Some(single) = self.single.take() {
            self.accumulate_histogram(&single);
        }
    }

    fn accumulate_histogram(&mut self, h: &Histogram) {
        self.count.add(h.count);
        self.sum.add(h.sum);

        let index = match self.layouts.iter().position(|l| l.has_bucket_layout_of(h)) {
            Some(index) => index,
            None => {
                self.layouts.push(LayoutSum::with_bucket_layout_of(h));
                self.layouts.len() - 1
            }
        };

        let layout = &mut self.layouts[index];
        layout.zero_count.add(h.zero_count);
        layout.positive.add(&h.positive_spans, &h.positive_buckets);
        layout.negative.add(&h.negative_spans, &h.negative_buckets);
    }

    /// Merges another exact histogram sum into this one.
    pub(crate) fn merge(&mut self, mut other: Self) {
        if other.histogram_count == 0 {
            return;
        }
        if self.histogram_count == 0 {
            *self = other;
            return;
        }

        self.move_first_histogram_into_sums();
        other.move_first_histogram_into_sums();
        self.histogram_count += other.histogram_count;
        self.hints |= other.hints;
        self.count.merge(&other.count);
        self.sum.merge(&other.sum);

        for layout in other.layouts {
            match self
                .layouts
                .iter_mut()
                .find(|l| l.compare_bucket_layout(&layout).is_eq())
            {
                None => self.layouts.push(layout),
                Some(existing) => {
                    existing.zero_count.merge(&layout.zero_count);
                    existing.positive.merge(&layout.positive);
                    existing.negative.merge(&layout.negative);
                }
            }
        }
    }

    /// Whether exponential and custom buckets were mixed, in which case the sum is undefined.
    pub(crate) fn mixes_exponential_and_custom_buckets(&self) -> bool {
        let customs = self
            .layouts
            .iter()
            .filter(|l| l.has_custom_buckets())
            .count();
        customs > 0 && customs < self.layouts.len()
    }

    /// Whether histograms with different custom bounds were added.
    pub(crate) fn has_mismatched_bounds(&self) -> bool {
        let mut customs = self.layouts.iter().filter(|l| l.has_custom_buckets());
        let Some(first) = customs.next() else {
            return false;
        };
        customs.any(|l| !add::are_bucket_bounds_equal(l.custom_bounds(), first.custom_bounds()))
    }

    /// Whether the added histograms include both a `Reset` and a `NotReset` counter reset hint.
    pub(crate) fn has_conflicting_reset_hints(&self) -> bool {
        self.hints & 6 == 6
    }

    /// Returns the summed histogram, or the mean if `mean` is set, without removing empty buckets.
    /// The result is meaningless if [`ExactHistogram::mixes_exponential_and_custom_buckets`].
    pub(crate) fn to_sum_or_mean(&self, mean: bool) -> Histogram {
        if let Some(single) = &self.single {
            let mut h = (**single).clone();
            h.integer &= !mean;
            return h;
        }

        let divisor = self.histogram_count as f64;
        let round = |sum: &ExactSum| {
            if mean {
                sum.mean(divisor)
            } else {
                sum.rounded_sum()
            }
        };
        let mut h = Histogram {
            reset_hint: match self.hints {
                hints if hints & 8 != 0 => ResetHint::Gauge,
                2 => ResetHint::Reset,
                4 => ResetHint::NotReset,
                _ => ResetHint::Unknown,
            },
            count: round(&self.count),
            sum: round(&self.sum),
            ..Histogram::default()
        };

        let mut zero = ExactSum::default();
        let (positive, negative) = if self.layouts.iter().any(LayoutSum::has_custom_buckets) {
            h.schema = CUSTOM_BUCKETS_SCHEMA;
            self.merge_custom_bucket_layouts(&mut h)
        } else {
            self.merge_exponential_bucket_layouts(&mut h, &mut zero)
        };
        h.zero_count = round(&zero);

        let round_side = |round_side: &BucketSums| -> (Vec<Span>, Vec<f64>) {
            (
                round_side.spans.clone(),
                round_side.buckets.iter().map(&round).collect(),
            )
        };
        (h.positive_spans, h.positive_buckets) = round_side(&positive);
        (h.negative_spans, h.negative_buckets) = round_side(&negative);
        h
    }

    /// Merges the custom bucket layouts onto their common bounds, and stores these bounds in `h`.
    fn merge_custom_bucket_layouts(&self, h: &mut Histogram) -> (BucketSums, BucketSums) {
        if let [only] = self.layouts.as_slice() {
            h.custom_values.clone_from(&only.custom_bounds);
            return (only.positive.clone(), BucketSums::default());
        }

        let mut common: Vec<f64> = Vec::new();
        for (position, layout) in self.layouts.iter().enumerate() {
            common = if position == 0 {
                layout.custom_bounds().to_vec()
            } else {
                add::intersect_bounds(&common, layout.custom_bounds())
            };
        }

        let mut by_index: BTreeMap<i32, ExactSum> = BTreeMap::new();
        for layout in &self.layouts {
            for (index, exact) in layout.positive.sums_by_bucket_index() {
                let upper = usize::try_from(index)
                    .ok()
                    .and_then(|i| layout.custom_bounds().get(i));
                let target =
                    upper.map_or(common.len(), |upper| common.partition_point(|c| c < upper));
                by_index.entry(target as i32).or_default().merge(exact);
            }
        }

        h.custom_values = Some(common.into());
        (
            BucketSums::from_sums_by_bucket_index(by_index),
            BucketSums::default(),
        )
    }

    /// Merges the sums of histograms with different exponential bucket layouts into the coarsest
    /// schema and a common zero bucket, and stores that schema and zero threshold in `h`.
    fn merge_exponential_bucket_layouts(
        &self,
        h: &mut Histogram,
        zero: &mut ExactSum,
    ) -> (BucketSums, BucketSums) {
        h.schema = self.layouts.iter().map(|l| l.schema).min().unwrap_or(0);
        let thresholds = || self.layouts.iter().map(|l| l.zero_threshold);
        let mut threshold = thresholds()
            .filter(|t| !t.is_nan())
            .fold(f64::NEG_INFINITY, f64::max);
        if threshold == f64::NEG_INFINITY {
            threshold = thresholds().next().unwrap_or(0.0);
        }

        self.layouts.iter().for_each(|l| zero.merge(&l.zero_count));
        if let [only] = self.layouts.as_slice() {
            h.zero_threshold = only.zero_threshold;
            return (only.positive.clone(), only.negative.clone());
        }

        // Widen the zero bucket until its threshold does not fall inside any populated bucket.
        loop {
            let previous_threshold = threshold;
            for layout in self
                .layouts
                .iter()
                .filter(|l| l.zero_threshold < previous_threshold)
            {
                for (index, exact) in layout
                    .positive
                    .sums_by_bucket_index()
                    .chain(layout.negative.sums_by_bucket_index())
                {
                    let lower =
                        exponential_bucket_upper_bound(index.wrapping_sub(1), layout.schema);
                    let upper = exponential_bucket_upper_bound(index, layout.schema);
                    if lower < threshold && upper > threshold && exact.rounded_sum() != 0.0 {
                        threshold = upper;
                    }
                }
            }
            if threshold == previous_threshold || threshold.is_nan() {
                break;
            }
        }
        h.zero_threshold = threshold;

        let mut sides = [BTreeMap::new(), BTreeMap::new()];
        for layout in &self.layouts {
            for (side, by_index) in [&layout.positive, &layout.negative]
                .into_iter()
                .zip(&mut sides)
            {
                for (index, exact) in side.sums_by_bucket_index() {
                    let lower =
                        exponential_bucket_upper_bound(index.wrapping_sub(1), layout.schema);
                    if layout.zero_threshold < threshold && lower < threshold {
                        zero.merge(exact);
                    } else {
                        let target = bucket_index_in_coarser_schema(index, layout.schema, h.schema);
                        by_index
                            .entry(target)
                            .or_insert_with(ExactSum::default)
                            .merge(exact);
                    }
                }
            }
        }

        let [positive, negative] = sides.map(BucketSums::from_sums_by_bucket_index);
        (positive, negative)
    }

    /// Returns the memory size of the sum in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let buckets: usize = self
            .layouts
            .iter()
            .map(|l| l.positive.buckets.len() + l.negative.buckets.len())
            .sum();
        let single_bytes = self
            .single
            .as_ref()
            .map_or(0, |h| crate::column::histogram_bytes(h));
        (size_of::<Self>()
            + single_bytes
            + self.layouts.len() * size_of::<LayoutSum>()
            + buckets * size_of::<ExactSum>()) as u64
    }

    /// Encodes the sum. Equal sums have equal encodings.
    pub(crate) fn write(&self, writer: &mut Writer) {
        writer.write_varint(self.histogram_count);
        writer.write_u8(self.hints);
        if let Some(single) = &self.single {
            writer.write_histogram(single);
            return;
        }

        self.count.write(writer);
        self.sum.write(writer);

        let mut layouts: Vec<&LayoutSum> = self.layouts.iter().collect();
        layouts.sort_by(|a, b| a.compare_bucket_layout(b));
        writer.write_varint(layouts.len() as u64);
        for layout in layouts {
            writer.write_u8(layout.schema as u8);
            writer.write_float(layout.zero_threshold);
            writer.write_u8(u8::from(layout.custom_bounds.is_some()));
            if let Some(bounds) = &layout.custom_bounds {
                writer.write_varint(bounds.len() as u64);
                writer.write_floats(bounds);
            }

            layout.zero_count.write(writer);
            for side in [&layout.positive, &layout.negative] {
                writer.write_varint(side.buckets.len() as u64);
                let mut next = 0i64;
                for (index, exact) in side.sums_by_bucket_index() {
                    writer.write_signed_varint(i64::from(index) - next);
                    next = i64::from(index) + 1;
                    exact.write(writer);
                }
            }
        }
    }

    /// Decodes the output of [`ExactHistogram::write`].
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, Failure> {
        let histogram_count = reader.read_varint()?;
        let hints = reader.read_u8()?;
        if histogram_count == 0 || hints == 0 || hints > 15 {
            return Err(reader.corruption_error("a sum of no histograms"));
        }
        if histogram_count == 1 {
            let single = Some(Arc::new(reader.read_histogram()?));
            return Ok(Self {
                histogram_count,
                hints,
                single,
                ..Self::default()
            });
        }

        let count = ExactSum::read(reader)?;
        let sum = ExactSum::read(reader)?;
        let n_layouts = reader.read_list_len(13)?;
        let mut layouts: Vec<LayoutSum> = Vec::with_capacity(n_layouts);
        for _ in 0..n_layouts {
            let schema = reader.read_u8()? as i8;
            let zero_threshold = reader.read_float()?;
            let custom_bounds = if reader.read_flag()? {
                Some(reader.read_float_list(MAX_BUCKETS)?.into())
            } else {
                None
            };
            let zero_count = ExactSum::read(reader)?;

            let mut sides = [BucketSums::default(), BucketSums::default()];
            for side in &mut sides {
                let n_buckets = reader.read_list_len(2)?;
                let mut by_index = BTreeMap::new();
                let mut next = 0i64;
                for _ in 0..n_buckets {
                    let index = next.saturating_add(reader.read_signed_varint()?);
                    let Ok(index) = i32::try_from(index) else {
                        return Err(reader.corruption_error("a bucket's index beyond 32 bits"));
                    };
                    next = i64::from(index) + 1;
                    by_index.insert(index, ExactSum::read(reader)?);
                }
                *side = BucketSums::from_sums_by_bucket_index(by_index);
            }

            let [positive, negative] = sides;
            layouts.push(LayoutSum {
                schema,
                zero_threshold,
                custom_bounds,
                zero_count,
                positive,
                negative,
            });
        }
        Ok(Self {
            histogram_count,
            single: None,
            hints,
            count,
            sum,
            layouts,
        })
    }
}

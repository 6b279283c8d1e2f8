//! Formats native histograms like Prometheus does, for label values of `count_values` and for
//! messages.

use std::fmt::Write;

use model::Histogram;

use super::buckets::{
    Bucket, iter_negative_histogram_buckets, iter_positive_histogram_buckets,
    zero_bucket_of_histogram,
};
use model::number::format_float_in_go_g_format as general;

/// Formats `h` as `{count:2, sum:3, (1,2]:2}`, omitting empty buckets.
pub fn format_histogram(h: &Histogram) -> String {
    let mut out = format!("{{count:{}, sum:{}", general(h.count), general(h.sum));
    let negative: Vec<Bucket> = iter_negative_histogram_buckets(h)
        .filter(|b| b.count != 0.0)
        .collect();
    for bucket in negative.iter().rev() {
        append_bucket_text(&mut out, bucket);
    }
    if !h.has_custom_buckets() && h.zero_count != 0.0 {
        append_bucket_text(&mut out, &zero_bucket_of_histogram(h));
    }
    for bucket in iter_positive_histogram_buckets(h).filter(|b| b.count != 0.0) {
        append_bucket_text(&mut out, &bucket);
    }
    out.push('}');
    out
}

fn append_bucket_text(out: &mut String, bucket: &Bucket) {
    let open = if bucket.lower_inclusive { '[' } else { '(' };
    let close = if bucket.upper_inclusive { ']' } else { ')' };
    // Writing to a string cannot fail.
    let _ = write!(
        out,
        ", {open}{},{}{close}:{}",
        general(bucket.lower),
        general(bucket.upper),
        general(bucket.count)
    );
}

//! Limits for the YAML files that are decoded with serde instead of [`super::parse`].

/// Events that aliases may expand to, all together: about what upstream's library allows. A tree of so many takes less than
/// 100 MB.
const MAX_REPLAYED: usize = 400_000;

/// Events of a whole file: a bound on memory that files of people are far from.
const MAX_EVENTS: usize = 10_000_000;

/// Options for files of people: bounded by their bytes (whoever reads them sees to that), by what aliases expand to and by
/// depth, not by counts of comments, groups or uses of an anchor that a large file reaches. Errors show no part of the text,
/// which may be a secret.
pub fn options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        with_snippet: false,
        emit_comments: false,
        // A commit's hash such as 12e4567 is a text, not a number beyond all numbers.
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        budget: serde_saphyr::budget! {
            max_events: MAX_EVENTS,
            max_nodes: MAX_EVENTS,
            max_aliases: MAX_EVENTS,
            max_anchors: MAX_EVENTS,
            max_merge_keys: MAX_EVENTS,
            max_recorded_anchor_events: MAX_REPLAYED,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: MAX_REPLAYED,
        },
    }
}

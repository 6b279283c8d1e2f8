//! Limits for the YAML files that are decoded with serde instead of [`super::parse_yaml_document`].

/// The maximum total number of YAML parser events that aliases may expand to, about the same as in
/// go-yaml. A tree of that size takes less than 100 MB.
const MAX_REPLAYED_EVENTS: usize = 400_000;

/// The maximum number of YAML parser events in a file. It bounds memory, and is far above the size
/// of real files.
const MAX_EVENTS: usize = 10_000_000;

/// Returns the parser options for users' files. Alias expansion and depth are limited, and the
/// caller must limit the file size. There are no limits on comments, groups or uses of an anchor
/// that a large file could reach. Errors show no part of the text, which may be a secret.
pub fn serde_yaml_parser_options() -> serde_saphyr::Options {
    serde_saphyr::options! {
        with_snippet: false,
        emit_comments: false,
        // A commit hash such as 12e4567 is a string, not an overflowing number.
        non_finite_float_policy: serde_saphyr::NonFiniteFloatPolicy::PassThrough,
        budget: serde_saphyr::budget! {
            max_events: MAX_EVENTS,
            max_nodes: MAX_EVENTS,
            max_aliases: MAX_EVENTS,
            max_anchors: MAX_EVENTS,
            max_merge_keys: MAX_EVENTS,
            max_recorded_anchor_events: MAX_REPLAYED_EVENTS,
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: MAX_REPLAYED_EVENTS,
        },
    }
}

//! Fuzz targets: one function for each fuzzed decoder of bytes or text that come from outside the
//! process. Each accepts arbitrary bytes and panics if the result is invalid.
//!
//! `tests/corpus.rs` replays the files in `fuzz/corpus`, and mutations of them, under a counting
//! allocator. The `fuzz` package searches for new inputs, as its README describes.
//!
//! | file | decoders |
//! |---|---|
//! | `outside.rs` | input from targets, senders and readers |
//! | `blocks.rs` | TSDB blocks, streamed remote read, requests of an import |
//! | `text.rs` | PromQL, selectors, expressions, numbers and times, relabelling |
//! | `go.rs` | YAML and templates |
//! | `columns.rs` | columns of chunks |
//! | `product.rs` | PromQL evaluated, parameters, JSON, files of configuration |
//! | `stored.rs` | pages, indexes, entries, the WAL, state from other nodes |
//! | `peers.rs` | messages between nodes |
//!
//! The last three files and the generated seeds depend on nearly all of the product, so they are
//! behind the default feature `whole`. Without that feature, a fuzzer builds in a few minutes.

mod blocks;
mod columns;
mod go;
mod outside;
mod text;

#[cfg(feature = "whole")]
mod peers;
#[cfg(feature = "whole")]
mod product;
#[cfg(feature = "whole")]
mod seeds;
#[cfg(feature = "whole")]
mod stored;

#[cfg(feature = "whole")]
pub use seeds::seeds;

/// A decoder under test.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the target, which is also the name of its corpus directory.
    pub name: &'static str,
    /// Runs the decoder on an input, and panics on a defect.
    pub run: fn(&[u8]),
    /// The memory allowance in MiB, in addition to 64 bytes per input byte.
    pub memory_mib: usize,
}

const fn target(name: &'static str, run: fn(&[u8])) -> Target {
    Target { name, run, memory_mib: 4 }
}

/// Defines a target with a higher memory allowance: a regex may compile to a 10 MB automaton, and
/// the WAL reserves its segments.
const fn large_target(name: &'static str, run: fn(&[u8])) -> Target {
    Target { name, run, memory_mib: 32 }
}

const BASE_TARGETS: &[Target] = &[
    target("text", outside::text),
    target("openmetrics", outside::openmetrics),
    target("protobuf_scrape", outside::protobuf_scrape),
    target("remote_write_v1", outside::remote_write_v1),
    target("remote_write_v2", outside::remote_write_v2),
    target("remote_read", outside::remote_read),
    target("remote_read_frame", blocks::fuzz_remote_read_frame),
    target("tsdb_chunk", blocks::fuzz_chunk),
    target("tsdb_index", blocks::fuzz_index),
    target("tsdb_tombstones", blocks::fuzz_tombstones),
    target("tsdb_meta", blocks::fuzz_meta_json),
    target("import_request", blocks::fuzz_import_request),
    target("otlp_protobuf", outside::otlp_protobuf),
    target("otlp_json", outside::otlp_json),
    target("snappy", outside::snappy),
    target("gzip", outside::gzip),
    target("headers", outside::headers),
    large_target("promql", text::promql),
    large_target("selector", text::selector),
    large_target("regex", text::regex),
    target("numbers", text::numbers),
    large_target("relabel", text::relabel),
    large_target("yaml", go::yaml),
    large_target("template", go::template),
    target("chunk_decode", columns::fuzz_chunk_decode),
    target("chunk_round_trip", columns::fuzz_chunk_round_trip),
];

#[cfg(not(feature = "whole"))]
const WHOLE: &[Target] = &[];

#[cfg(feature = "whole")]
const WHOLE: &[Target] = &[
    large_target("promql_eval", product::promql_eval),
    target("http_params", product::http_params),
    target("json_text", product::json_text),
    target("aws_profiles", product::aws_profiles),
    large_target("config", product::config),
    large_target("web_config", product::web_config),
    target("email_addresses", product::email_addresses),
    target("smtp", alert::fuzz_smtp),
    target("posted_alerts", api::fuzz::fuzz_posted_alerts),
    target("page", stored::fuzz_page),
    target("index", stored::fuzz_index),
    target("day_file", storage::fuzz_day_file),
    target("entry", stored::fuzz_log_entry),
    large_target("log", stored::fuzz_wal_corruption),
    target("state_transfer", stored::state_transfer),
    target("shard_map", peers::fuzz_shard_map),
    target("handshake", peers::fuzz_handshake),
    target("peer_batch", peers::fuzz_shard_batch),
    target("peer_series", peers::fuzz_select_series),
    target("peer_report", peers::fuzz_shard_report),
    target("peer_failure", peers::fuzz_failure),
    target("raft", peers::fuzz_raft_messages),
    target("remote_order", remote::fuzz_status_messages),
    target("fragment", peers::fuzz_fragment),
    large_target("partial", peers::fuzz_partial),
];

/// Returns all fuzz targets that the enabled features include.
pub fn targets() -> impl Iterator<Item = &'static Target> {
    BASE_TARGETS.iter().chain(WHOLE)
}

/// Returns the fuzz target with the given name.
pub fn find(name: &str) -> Option<&'static Target> {
    targets().find(|target| target.name == name)
}

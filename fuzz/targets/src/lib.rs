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
//! | `product.rs` | PromQL evaluation, HTTP parameters, JSON, configuration files |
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
pub use seeds::generate_fuzz_seeds;

/// A fuzz target: a decoder to run on arbitrary bytes, with its name and memory limit.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the target, which is also the name of its corpus directory.
    pub name: &'static str,
    /// Runs the decoder on an input, and panics on a defect.
    pub run: fn(&[u8]),
    /// The memory in MiB that the fuzz target may allocate, in addition to 64 bytes per input byte.
    pub memory_mib: usize,
}

const fn fuzz_target(name: &'static str, run: fn(&[u8])) -> Target {
    Target {
        name,
        run,
        memory_mib: 4,
    }
}

/// Defines a target with a higher memory allowance: a regex may compile to a 10 MB automaton, and
/// the WAL reserves its segments.
const fn high_memory_fuzz_target(name: &'static str, run: fn(&[u8])) -> Target {
    Target {
        name,
        run,
        memory_mib: 32,
    }
}

const BASE_TARGETS: &[Target] = &[
    fuzz_target("text", outside::fuzz_text_exposition),
    fuzz_target("openmetrics", outside::fuzz_openmetrics),
    fuzz_target("protobuf_scrape", outside::fuzz_protobuf_scrape),
    fuzz_target("remote_write_v1", outside::fuzz_remote_write_v1),
    fuzz_target("remote_write_v2", outside::fuzz_remote_write_v2),
    fuzz_target("remote_read", outside::fuzz_remote_read),
    fuzz_target("remote_read_frame", blocks::fuzz_remote_read_frame),
    fuzz_target("tsdb_chunk", blocks::fuzz_tsdb_chunk),
    fuzz_target("tsdb_index", blocks::fuzz_tsdb_index),
    fuzz_target("tsdb_tombstones", blocks::fuzz_tombstones),
    fuzz_target("tsdb_meta", blocks::fuzz_meta_json),
    fuzz_target("import_request", blocks::fuzz_import_request),
    fuzz_target("otlp_protobuf", outside::fuzz_otlp_protobuf),
    fuzz_target("otlp_json", outside::fuzz_otlp_json),
    fuzz_target("snappy", outside::fuzz_snappy),
    fuzz_target("gzip", outside::fuzz_gzip),
    fuzz_target("headers", outside::fuzz_negotiation_headers),
    high_memory_fuzz_target("promql", text::fuzz_promql),
    high_memory_fuzz_target("selector", text::fuzz_selector),
    high_memory_fuzz_target("regex", text::fuzz_regex),
    fuzz_target("numbers", text::fuzz_numbers_and_times),
    high_memory_fuzz_target("relabel", text::fuzz_relabel),
    high_memory_fuzz_target("yaml", go::fuzz_yaml),
    high_memory_fuzz_target("template", go::fuzz_template),
    fuzz_target("chunk_decode", columns::fuzz_chunk_decode),
    fuzz_target("chunk_round_trip", columns::fuzz_chunk_round_trip),
];

#[cfg(not(feature = "whole"))]
const WHOLE: &[Target] = &[];

#[cfg(feature = "whole")]
const WHOLE: &[Target] = &[
    high_memory_fuzz_target("promql_eval", product::fuzz_promql_eval),
    fuzz_target("http_params", product::fuzz_http_params),
    fuzz_target("json_text", product::fuzz_json_text),
    fuzz_target("aws_profiles", product::fuzz_aws_profiles),
    high_memory_fuzz_target("config", product::fuzz_config),
    high_memory_fuzz_target("web_config", product::fuzz_web_config),
    fuzz_target("email_addresses", product::fuzz_email_addresses),
    fuzz_target("smtp", alert::fuzz_smtp),
    fuzz_target("posted_alerts", api::fuzz::fuzz_posted_alerts),
    fuzz_target("page", stored::fuzz_storage_page_reader),
    fuzz_target("index", stored::fuzz_sealed_label_index),
    fuzz_target("day_file", storage::fuzz_day_file),
    fuzz_target("entry", stored::fuzz_applying_raft_log_entry),
    high_memory_fuzz_target("log", stored::fuzz_wal_corruption),
    fuzz_target("state_transfer", stored::fuzz_receiving_shard_snapshot),
    fuzz_target("shard_map", peers::fuzz_shard_map),
    fuzz_target("handshake", peers::fuzz_handshake),
    fuzz_target("peer_batch", peers::fuzz_shard_batch),
    fuzz_target("peer_series", peers::fuzz_select_series),
    fuzz_target("peer_report", peers::fuzz_shard_write_response_encoding),
    fuzz_target("peer_failure", peers::fuzz_rpc_error_encoding),
    fuzz_target("raft", peers::fuzz_raft_messages),
    fuzz_target("remote_order", remote::fuzz_status_messages),
    fuzz_target("fragment", peers::fuzz_query_fragment),
    high_memory_fuzz_target("partial", peers::fuzz_partial_query_result_encoding),
];

/// Returns all fuzz targets that the enabled features include.
pub fn targets() -> impl Iterator<Item = &'static Target> {
    BASE_TARGETS.iter().chain(WHOLE)
}

/// Returns the fuzz target with the given name.
pub fn find(name: &str) -> Option<&'static Target> {
    targets().find(|target| target.name == name)
}

//! Fuzz targets for messages between nodes. A peer's input is untrusted even after it has
//! authenticated with the cluster secret.

use std::sync::LazyLock;

use engine::EvalContext;
use engine::distribute::{
    Fragment, Part, Partial, Pushdown, evaluate_pushed_down_subexpressions, plan_distributed_query,
};
use model::seam::{QueryBudget, SeriesData};
use model::{StepGrid, TenantId};
use promql::ParseOptions;
use rpc::codec;
use testkit::Random;
use tests::random_query::{TIME_RANGE_MS, random_series as some_series};

/// If `data` decodes, checks that its re-encoding is stable over another round trip.
fn assert_reencoding_is_stable<T, E>(
    data: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
    encode: impl Fn(&T) -> Vec<u8>,
) {
    let Ok(value) = decode(data) else { return };
    let bytes = encode(&value);
    let decoded =
        decode(&bytes).unwrap_or_else(|_| panic!("an encoded value must decode: {bytes:02x?}"));
    assert_eq!(encode(&decoded), bytes);
}

/// Fuzzes the encoding of the shard map.
pub(crate) fn fuzz_shard_map(data: &[u8]) {
    assert_reencoding_is_stable(
        data,
        topology::encoding::decode_shard_map,
        topology::encoding::encode_shard_map,
    );
}

/// Fuzzes the handshake messages that precede HTTP/2.
pub(crate) fn fuzz_handshake(data: &[u8]) {
    rpc::fuzz::fuzz_handshake(data);
}

/// Fuzzes the encoding of a write batch for a shard.
pub(crate) fn fuzz_shard_batch(data: &[u8]) {
    assert_reencoding_is_stable(
        data,
        codec::batch::decode_shard_batch,
        codec::batch::encode_shard_batch,
    );
}

/// Fuzzes the decoder of the series that a peer streams in response to a select request.
pub(crate) fn fuzz_select_series(data: &[u8]) {
    let mut part = data;
    let mut decoded = SeriesData::default();
    while let Ok(true) = codec::series::decode_series_records(&mut part, false, &mut decoded) {
        assert_eq!(decoded.timestamps.len(), decoded.values.len());
        assert!(decoded.starts.is_empty() || decoded.starts.len() == decoded.timestamps.len());
        assert!(
            decoded
                .histograms
                .iter()
                .all(|(index, _)| (*index as usize) < decoded.timestamps.len())
        );
    }
}

/// Fuzzes the encoding of the response to a write batch.
pub(crate) fn fuzz_shard_write_response_encoding(data: &[u8]) {
    assert_reencoding_is_stable(
        data,
        codec::report::decode_shard_write_response,
        codec::report::encode_shard_write_response,
    );
}

/// Fuzzes the encoding of a `Failure`.
pub(crate) fn fuzz_rpc_error_encoding(data: &[u8]) {
    assert_reencoding_is_stable(
        data,
        codec::status::decode_rpc_failure,
        codec::status::encode_rpc_failure,
    );
}

/// Fuzzes the decoders of the replication layer: Raft messages and responses, the commands and
/// records of the cluster's meta state, the stored last applied log id and membership, and
/// membership messages.
pub(crate) fn fuzz_raft_messages(data: &[u8]) {
    replication::fuzz::assert_decodable_messages_round_trip(data);
}

/// Fuzzes the encoding of query fragments.
pub(crate) fn fuzz_query_fragment(data: &[u8]) {
    assert_reencoding_is_stable(data, Fragment::decode, Fragment::encode);
}

/// The pushed-down subexpressions of a few example queries, which together cover each kind of
/// [`Part`].
static EXAMPLE_PARTS: LazyLock<Vec<Vec<Part>>> = LazyLock::new(|| {
    [
        "g",
        "sum by (job) (rate(c_total[5m]))",
        "topk(2, h)",
        "g + on (job) group_left c_total",
    ]
    .map(plan_pushdown_subexpressions)
    .to_vec()
});

fn plan_pushdown_subexpressions(text: &str) -> Vec<Part> {
    let expr = promql::parse(text, &ParseOptions::ALL).expect("the query is valid");
    let grid = StepGrid::for_range_query(TIME_RANGE_MS.1 / 2, TIME_RANGE_MS.1, TIME_RANGE_MS.1 / 8);
    let plan = plan_distributed_query(
        &expr,
        grid,
        &range_query_eval_context(),
        Pushdown::Everything,
    )
    .expect("the query can be planned");
    plan.pushed_down_subexpressions().to_vec()
}

fn range_query_eval_context() -> EvalContext {
    EvalContext::for_range_query(
        TenantId::anonymous(),
        TIME_RANGE_MS.1,
        QueryBudget::unlimited(),
    )
}

/// Returns the encoded partial results of the example queries, as fuzzing seeds.
pub(crate) fn partial_query_result_fuzz_seeds() -> Vec<Vec<u8>> {
    let source = some_series(&mut Random::xorshift_star(1));
    let run = |parts: &Vec<Part>| {
        evaluate_pushed_down_subexpressions(parts, &source, &range_query_eval_context(), 0)
            .expect("reading from memory succeeds")
            .encode()
    };
    EXAMPLE_PARTS.iter().map(run).collect()
}

/// Returns the pushed-down subexpressions of all example queries, from which the fuzzing seed for
/// query fragments is built.
pub(crate) fn example_pushdown_subexpressions() -> Vec<Part> {
    EXAMPLE_PARTS.concat()
}

/// Returns a seed with a client's opening handshake message: {magic, version, lane, cluster id,
/// node, name, nonce}.
pub(crate) fn handshake_fuzz_seed() -> Vec<u8> {
    let mut hello = [&b"isobarpr"[..], &rpc::WIRE_VERSION.to_be_bytes(), &[1]].concat();
    hello.extend_from_slice(&7u64.to_be_bytes());
    hello.extend_from_slice(&2u64.to_be_bytes());
    hello.extend_from_slice(b"\x04fuzz");
    hello.extend_from_slice(&[9; 32]);

    let mut out = vec![0, hello.len() as u8];
    out.append(&mut hello);
    out.extend_from_slice(&[0, 32]);
    out.extend_from_slice(&[1; 32]);
    out
}

/// Fuzzes the encoding of a node's partial results for the example queries.
pub(crate) fn fuzz_partial_query_result_encoding(data: &[u8]) {
    let budget = QueryBudget::unlimited();
    for parts in EXAMPLE_PARTS.iter() {
        assert_reencoding_is_stable(
            data,
            |bytes| Partial::decode(bytes, parts, &budget),
            Partial::encode,
        );
    }
}

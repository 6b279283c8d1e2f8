//! Sends the fragments of several expressions to a node in one request. The node evaluates them
//! with one permit and one snapshot per shard, and returns a result or an error for each.
//!
//! | message | content |
//! |---|---|
//! | request | [`BATCH_TAG`]; for each fragment, the length of the prefix that it shares with the previous one, and the rest of it |
//! | response | for each fragment, 0 and its partial result, or 1 and an error message |
//!
//! Numbers are varints, and bytes are preceded by their length.

use std::collections::BTreeSet;
use std::sync::Arc;

use engine::distribute::{Fragment, Part, evaluate_pushed_down_subexpressions};
use model::seam::{QueryBudget, ShardReader};
use model::varint::{push_varint, read_varint};
use model::{Failure, NodeId, ShardId};

use super::runner::Leaf;
use super::snapshot::{self, ShardSnapshots};
use crate::batch::CancelOnDrop;
use crate::batch::time_slice::{TIME_SLICE_ENDED, evaluate_within_time_slice};
use crate::frontend::Options;
use crate::memory::Account;

/// The first byte of a batch. A single fragment begins with its encoding version instead.
pub(super) const BATCH_TAG: u8 = 0xb7;
/// The longest prefix that a fragment takes from the previous one. It covers the usual header, and
/// keeps a small request from expanding into a large one.
const MAX_SHARED_PREFIX: usize = 256;

/// The encoded partial result of one fragment, or the reason why there is none.
pub(crate) type FragmentResult = Result<Vec<u8>, String>;

/// Has `node` evaluate the encoded `fragments`, and returns their results in order.
pub(crate) async fn run_fragment_batch_on_node(
    reader: &dyn ShardReader,
    node: NodeId,
    fragments: Vec<Vec<u8>>,
) -> Vec<FragmentResult> {
    let response = reader
        .run_remote_fragment(node, encode_request(&fragments))
        .await;
    match response.and_then(|response| decode_response(&response, fragments.len())) {
        Ok(results) => results,
        Err(failure) => vec![Err(failure.message); fragments.len()],
    }
}

impl Leaf {
    /// Evaluates the batch `request`, which is given without its tag.
    pub(super) async fn evaluate_fragment_batch(&self, request: &[u8]) -> Result<Vec<u8>, Failure> {
        let fragments: Vec<Fragment> = decode_request(request)?
            .iter()
            .map(|bytes| Fragment::decode(bytes))
            .collect::<Result<_, _>>()?;
        let first = fragments.first().ok_or_else(malformed_batch_error)?;
        let is_compatible = |other: &Fragment| {
            (&other.tenant, other.epoch, other.read_level)
                == (&first.tenant, first.epoch, first.read_level)
                && other.extra_label.is_none()
        };
        if !fragments.iter().all(is_compatible) {
            return Err(malformed_batch_error());
        }
        self.check_shard_map_epoch(first.epoch)?;

        let frontend = self.frontend.frontend_for_peer_query(first.is_rule);
        let options = Options {
            timeout: Some(first.deadline),
            read_level: first.read_level,
            ..Options::for_tenant(first.tenant.clone())
        };
        let limits = frontend
            .expression_limits(&first.tenant)
            .cap_memory_limit(first.memory_bytes);
        let parts = fragments.iter().flat_map(|fragment| &fragment.parts);
        let text = parts.map(Part::promql_text).collect::<Vec<_>>().join("; ");
        let call = frontend.begin_query_tracking_with_limits("fragment", text, &options, limits);
        call.active.record_in_active_query_file();

        let run = async {
            let pool = frontend.query_fragment_permit_pool();
            let permit = pool.acquire_permit(&call.tenant, call.deadline).await?;
            let shards = fragments.iter().flat_map(|fragment| &fragment.shards);
            let shards: BTreeSet<ShardId> = shards.copied().collect();
            let snapshots =
                snapshot::take_snapshots_for_batch(frontend.shard_reader(), shards, &call).await?;

            let budgets: Vec<_> = fragments
                .iter()
                .map(|_| frontend.new_query_budget(&call.tenant, call.limits.query))
                .collect();
            let _cancel_on_drop = CancelOnDrop::for_budgets(&budgets);
            let response_budget = Arc::clone(&call.budget);
            let evaluate = move |(fragment, (budget, account)): (Fragment, (_, Arc<Account>))| {
                evaluate_fragment(&fragment, &snapshots, budget, &account)
                    .and_then(|partial| charge_memory_for_partial(&response_budget, partial))
                    .map_err(|failure| failure.message)
            };
            let count = fragments.len();
            let inputs = fragments.into_iter().zip(budgets).collect();
            let mut results =
                evaluate_within_time_slice((pool, permit), &call, inputs, evaluate).await?;
            results.resize(count, Err(TIME_SLICE_ENDED.to_owned()));

            let mut response = Vec::new();
            for result in results {
                encode_result(&mut response, result);
            }
            Ok(response)
        };
        Ok(call.run_cancellable_query_attempt(run).await?)
    }
}

fn evaluate_fragment(
    fragment: &Fragment,
    snapshots: &ShardSnapshots,
    budget: Arc<QueryBudget>,
    account: &Account,
) -> Result<Vec<u8>, Failure> {
    let source = snapshots.union_of_shards(&fragment.shards, &fragment.tenant)?;
    let context = fragment.eval_context(budget);
    let order = fragment.shards.first().map_or(0, |shard| shard.0);
    let partial = evaluate_pushed_down_subexpressions(&fragment.parts, &source, &context, order)?;
    context.budget.check_read_limits()?;
    account.reserve_memory_for_result_encoding(context.budget.used_bytes())?;
    Ok(fragment.encode_response_for_member(&partial, &context.budget))
}

/// Charges an encoded partial result to the `budget` of its batch. If it does not fit, the budget
/// remains available for smaller ones.
pub(crate) fn charge_memory_for_partial(
    budget: &QueryBudget,
    partial: Vec<u8>,
) -> Result<Vec<u8>, Failure> {
    let bytes = partial.len() as u64;
    budget
        .charge_memory(bytes)
        .inspect_err(|_| budget.release_memory(bytes))?;
    Ok(partial)
}

fn malformed_batch_error() -> Failure {
    Failure::invalid("failed to decode a batch of query fragments")
}

fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    push_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

fn read_number(input: &mut &[u8]) -> Result<usize, Failure> {
    let (number, length) = read_varint(input).map_err(|_| malformed_batch_error())?;
    *input = &input[length..];
    usize::try_from(number).map_err(|_| malformed_batch_error())
}

fn read_bytes<'a>(input: &mut &'a [u8]) -> Result<&'a [u8], Failure> {
    let length = read_number(input)?;
    input.split_off(..length).ok_or_else(malformed_batch_error)
}

fn encode_request(fragments: &[Vec<u8>]) -> Vec<u8> {
    let mut request = vec![BATCH_TAG];
    let mut previous: &[u8] = &[];
    for fragment in fragments {
        let pairs = fragment.iter().zip(previous).take(MAX_SHARED_PREFIX);
        let shared = pairs.take_while(|(byte, other)| byte == other).count();
        push_varint(&mut request, shared as u64);
        write_bytes(&mut request, &fragment[shared..]);
        previous = fragment;
    }
    request
}

fn decode_request(mut input: &[u8]) -> Result<Vec<Vec<u8>>, Failure> {
    let mut fragments: Vec<Vec<u8>> = Vec::new();
    while !input.is_empty() {
        let shared = read_number(&mut input)?;
        let previous = fragments.last().map_or(&[][..], Vec::as_slice);
        let prefix = previous
            .get(..shared)
            .filter(|_| shared <= MAX_SHARED_PREFIX);
        let fragment = [
            prefix.ok_or_else(malformed_batch_error)?,
            read_bytes(&mut input)?,
        ]
        .concat();
        fragments.push(fragment);
    }
    Ok(fragments)
}

fn encode_result(response: &mut Vec<u8>, result: FragmentResult) {
    response.push(u8::from(result.is_err()));
    write_bytes(response, &result.unwrap_or_else(String::into_bytes));
}

fn decode_response(mut input: &[u8], count: usize) -> Result<Vec<FragmentResult>, Failure> {
    let mut results = Vec::with_capacity(count);
    for _ in 0..count {
        results.push(match (read_number(&mut input)?, read_bytes(&mut input)?) {
            (0, partial) => Ok(partial.to_vec()),
            (_, message) => Err(String::from_utf8_lossy(message).into_owned()),
        });
    }
    if input.is_empty() {
        Ok(results)
    } else {
        Err(malformed_batch_error())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_omits_shared_prefixes_and_rejects_invalid_ones() {
        let fragments = [&b"header one"[..], b"header two", b"x"].map(<[u8]>::to_vec);
        let request = encode_request(&fragments);
        assert_eq!(request, b"\xb7\x00\x0aheader one\x07\x03two\x00\x01x");
        assert_eq!(decode_request(&request[1..]).unwrap(), fragments);
        assert!(decode_request(b"\x01\x00").is_err());
        assert!(decode_request(b"\x00\x05abc").is_err());

        let long = [vec![7; 1000], vec![7; 1000]];
        assert_eq!(decode_request(&encode_request(&long)[1..]).unwrap(), long);
    }

    #[test]
    fn response_has_exactly_one_result_for_each_fragment() {
        let results = [Ok(vec![1, 2]), Err("too large".to_owned())];
        let mut response = Vec::new();
        for result in results.clone() {
            encode_result(&mut response, result);
        }
        assert_eq!(decode_response(&response, 2).unwrap(), results);
        assert!(decode_response(&response, 1).is_err());
        assert!(decode_response(&response, 3).is_err());
    }
}

//! A query fragment and its encoding. A fragment holds the subexpressions (parts) that are pushed
//! down to one node, with everything needed to evaluate them there.
//!
//! | bytes | content |
//! |---|---|
//! | 1 | version of this encoding |
//! | varint | version of the language |
//! | text | tenant |
//! | list | shards, ascending, by their differences |
//! | varint | epoch of the shard map |
//! | varint | read level: 0 linearizable, else 1 + the largest staleness in ms |
//! | varint, varint | deadline (ms from arrival), memory budget (bytes, 0 = none; bit 63: for a rule; bit 62: count series; bit 61: report versions) |
//! | signed | lookback, ms |
//! | 1 | features, a bit each |
//! | varint, signed, signed | number of the query's steps by which samples are to be counted, and if it is not 0: their start, their distance |
//! | list | inputs: the index of a part, a partial with the small side of its join |
//! | list | parts: kind, text, spans, grid (start, step, count), range of times, counts only |
//! | text, text | if bit 3 of the features is set: a label that is added to each series, and its value |

use std::sync::Arc;
use std::time::Duration;

use model::message_markers::UNSUPPORTED_VERSION;
use model::seam::{QueryBudget, ReadLevel, ReadVersions};
use model::{Code, Epoch, Failure, ShardId, StepGrid, TenantId, TimeRange};
use promql::ast::Span;

use super::text::PartText;
use super::{Part, PartKind, Partial};
use crate::encoding::{Reader, Writer};
use crate::{EvalContext, Features, StepCounts};

/// The version of the encoding of query fragments and of their partial results.
pub(super) const ENCODING_VERSION: u8 = 2;

/// The version of PromQL and its evaluation semantics. Subexpressions are pushed down only between
/// nodes with equal versions, so it must be incremented by every change that can alter the result
/// of an expression.
pub const LANGUAGE_VERSION: u64 = 1;

/// The maximum number of evaluation steps of one pushed-down subexpression in a query fragment.
const MAX_STEPS: u64 = 20_000_000;

/// The maximum number of steps for per-step sample counts. It exceeds the API's limit on the steps
/// of a query.
const MAX_COUNTED_STEPS: u64 = 1_000_000;

/// The bit of the encoded memory budget that marks a fragment as part of a rule evaluation.
const RULE_BIT: u64 = 1 << 63;
/// The bit of the encoded memory budget that requests the number of series read.
const COUNT_SERIES_BIT: u64 = 1 << 62;
/// The bit of the encoded memory budget that requests the versions of the shards that were read.
const VERSIONS_BIT: u64 = 1 << 61;

/// The first byte of a response that begins with its requests to cold storage. It is no version.
pub(super) const COLD_READS_TAG: u8 = 0xc0;

/// The request that asks one node to evaluate the pushed-down subexpressions of a query over its
/// shards.
#[derive(Clone, Debug, PartialEq)]
pub struct Fragment {
    /// The tenant whose series are queried.
    pub tenant: TenantId,
    /// The shards to read, ascending and without duplicates.
    pub shards: Vec<ShardId>,
    /// The version of the shard map that was used to select the shards.
    pub epoch: Epoch,
    /// The read consistency: linearizable, or a maximum staleness.
    pub read_level: ReadLevel,
    /// The time limit for evaluating the query fragment, measured from its arrival at the node.
    pub deadline: Duration,
    /// The memory limit in bytes. With 0, only the receiving node's limit applies.
    pub memory_bytes: u64,
    /// Whether the query evaluates a rule.
    pub is_rule: bool,
    /// Whether the response is to include the number of series read, because the query has a limit
    /// on it.
    pub counts_series: bool,
    /// Whether the response is to include the versions of the shards, so that the query's result
    /// can be cached.
    pub reports_versions: bool,
    /// The lookback delta in ms.
    pub lookback_ms: i64,
    /// The enabled PromQL feature flags that change query results.
    pub features: Features,
    /// The query's steps, if per-step sample counts are requested.
    pub step_count_grid: Option<StepGrid>,
    /// The pushed-down PromQL subexpressions that the receiving node evaluates.
    pub parts: Vec<Part>,
    /// The name and value of a label that is added to each series when it is read. A multi-region
    /// frontend uses it to label series with their region.
    pub extra_label: Option<(String, String)>,
}

impl Fragment {
    /// Creates the context in which the query fragment's subexpressions are evaluated.
    pub fn eval_context(&self, budget: Arc<QueryBudget>) -> EvalContext {
        EvalContext {
            tenant: self.tenant.clone(),
            // The planner has written it into the selectors of the parts.
            restriction: model::Restriction::default(),
            lookback_ms: self.lookback_ms,
            // The querying node has already resolved default subquery steps and `@ end()` when it
            // planned the query, so the subquery step and the end time are unused here.
            subquery_step_ms: 1,
            end_ms: 0,
            is_instant: false,
            features: self.features,
            budget,
            step_counts: self
                .step_count_grid
                .map(|grid| Arc::new(StepCounts::new(grid))),
        }
    }

    /// Encodes the response to this fragment: its `result`, computed under `budget`.
    pub fn encode_response(&self, result: &Partial, budget: &QueryBudget) -> Vec<u8> {
        let mut writer = Writer {
            bytes: result.encode(),
        };
        if self.counts_series {
            writer.write_varint(budget.series_read());
        }
        if self.reports_versions
            && let ReadVersions::Known(versions) = &*budget.read_versions()
        {
            writer.write_varint(versions.len() as u64);
            for version in versions {
                writer.write_varint(version.history);
                writer.write_varint(version.sequence);
            }
        }
        writer.bytes
    }

    /// Like [`Self::encode_response`], but begins with the requests to cold storage, if there were
    /// any. Only the members of a cluster with cold storage are known to understand that.
    pub fn encode_response_for_member(&self, result: &Partial, budget: &QueryBudget) -> Vec<u8> {
        let response = self.encode_response(result, budget);
        let (requests @ 1.., bytes) = budget.cold_reads() else {
            return response;
        };
        let mut writer = Writer::default();
        writer.write_u8(COLD_READS_TAG);
        writer.write_varint(requests);
        writer.write_varint(bytes);
        [writer.bytes, response].concat()
    }

    /// Encodes the fragment in the format described in the module documentation.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.write_u8(ENCODING_VERSION);
        writer.write_varint(LANGUAGE_VERSION);
        writer.write_text(self.tenant.as_str());

        writer.write_varint(self.shards.len() as u64);
        let mut previous = 0;
        for shard in &self.shards {
            writer.write_varint(u64::from(shard.0.wrapping_sub(previous)));
            previous = shard.0;
        }

        writer.write_varint(self.epoch.0);
        writer.write_varint(match self.read_level {
            ReadLevel::Linearizable => 0,
            ReadLevel::MaxStaleness(staleness) => 1 + saturating_millis(staleness),
        });
        writer.write_varint(saturating_millis(self.deadline));
        let rule_bit = if self.is_rule { RULE_BIT } else { 0 };
        let series_bit = if self.counts_series {
            COUNT_SERIES_BIT
        } else {
            0
        };
        let versions_bit = if self.reports_versions {
            VERSIONS_BIT
        } else {
            0
        };
        writer.write_varint(
            self.memory_bytes.min(VERSIONS_BIT - 1) | rule_bit | series_bit | versions_bit,
        );
        writer.write_signed_varint(self.lookback_ms);

        let Features {
            delayed_name_removal,
            type_and_unit_labels,
            use_start_timestamps,
        } = self.features;
        writer.write_u8(
            u8::from(delayed_name_removal)
                | u8::from(type_and_unit_labels) << 1
                | u8::from(use_start_timestamps) << 2
                | u8::from(self.extra_label.is_some()) << 3,
        );

        writer.write_varint(self.step_count_grid.map_or(0, |grid| grid.count as u64));
        if let Some(grid) = self.step_count_grid {
            writer.write_signed_varint(grid.start);
            writer.write_signed_varint(grid.step);
        }

        let inputs = || {
            (0..)
                .zip(&self.parts)
                .filter_map(|(index, part)| Some((index, part.input.as_ref()?)))
        };
        writer.write_varint(inputs().count() as u64);
        for (index, input) in inputs() {
            writer.write_varint(index);
            writer.write_length_prefixed_bytes(input);
        }

        writer.write_varint(self.parts.len() as u64);
        for part in &self.parts {
            writer.write_u8(match part.kind {
                PartKind::Series => 0,
                PartKind::Columns => 1,
                PartKind::Groups => 2,
            });
            writer.write_text(&part.text.text);
            writer.write_varint(part.text.spans.len() as u64);
            for span in &part.text.spans {
                writer.write_varint(span.start.into());
                writer.write_varint(span.end.wrapping_sub(span.start).into());
            }
            writer.write_u8(u8::from(part.text.counts_only));
            writer.write_signed_varint(part.step_grid.start);
            writer.write_signed_varint(part.step_grid.step);
            writer.write_varint(part.step_grid.count as u64);
            writer.write_signed_varint(part.range.after);
            writer.write_signed_varint(part.range.until);
        }

        if let Some((name, value)) = &self.extra_label {
            writer.write_text(name);
            writer.write_text(value);
        }
        writer.bytes
    }

    /// Decodes a fragment. Fails with [`Code::Invalid`] if `bytes` are corrupt, and with
    /// [`Code::Unimplemented`] if they have another version. The sender must then transfer raw
    /// series, or wait until the versions agree.
    pub fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let mut reader = Reader::new(bytes);
        let encoding = reader.read_u8()?;
        let language = reader.read_varint()?;
        if (encoding, language) != (ENCODING_VERSION, LANGUAGE_VERSION) {
            let supported = format!("{ENCODING_VERSION}.{LANGUAGE_VERSION}");
            return Err(Failure::new(
                Code::Unimplemented,
                format!(
                    "query fragment has{UNSUPPORTED_VERSION}{encoding}.{language}, this node supports {supported}"
                ),
            ));
        }

        let tenant = TenantId::parse_tenant_or_union(&reader.read_text()?)
            .map_err(|e| reader.corruption_error(&e))?;
        let n_shards = reader.read_list_len(1)?;
        let mut shards: Vec<ShardId> = Vec::with_capacity(n_shards);
        let mut previous = 0u64;
        for index in 0..n_shards {
            let delta = reader.read_varint()?;
            previous = previous.saturating_add(delta);
            match u32::try_from(previous) {
                Ok(shard) if index == 0 || delta > 0 => shards.push(ShardId(shard)),
                _ => return Err(reader.corruption_error("shards out of order")),
            }
        }

        let epoch = Epoch(reader.read_varint()?);
        let read_level = match reader.read_varint()? {
            0 => ReadLevel::Linearizable,
            staleness => ReadLevel::MaxStaleness(Duration::from_millis(staleness - 1)),
        };
        let deadline = Duration::from_millis(reader.read_varint()?);
        let memory = reader.read_varint()?;
        let lookback_ms = reader.read_signed_varint()?;
        let features = reader.read_u8()?;
        if lookback_ms <= 0 || features > 15 {
            return Err(reader.corruption_error("invalid evaluation context"));
        }

        let steps = match reader.read_varint()? {
            0 => None,
            count => Some(decode_query_start_and_step(&mut reader, count)?),
        };

        let mut inputs = Vec::new();
        for _ in 0..reader.read_list_len(2)? {
            inputs.push((reader.read_varint()?, reader.read_length_prefixed_bytes()?));
        }

        let n_parts = reader.read_list_len(9)?;
        let mut parts = Vec::with_capacity(n_parts);
        for _ in 0..n_parts {
            parts.push(decode_pushed_down_subexpression(&mut reader)?);
        }
        for (index, input) in inputs {
            let part = usize::try_from(index)
                .ok()
                .and_then(|index| parts.get_mut(index));
            part.ok_or_else(|| reader.corruption_error("input refers to an unknown part"))?
                .input = Some(input.into());
        }

        let label = if features & 8 != 0 {
            Some((reader.read_text()?, reader.read_text()?))
        } else {
            None
        };
        reader.ensure_no_trailing_bytes()?;
        Ok(Self {
            tenant,
            shards,
            epoch,
            read_level,
            deadline,
            memory_bytes: memory & (VERSIONS_BIT - 1),
            is_rule: memory & RULE_BIT != 0,
            counts_series: memory & COUNT_SERIES_BIT != 0,
            reports_versions: memory & VERSIONS_BIT != 0,
            lookback_ms,
            features: Features {
                delayed_name_removal: features & 1 != 0,
                type_and_unit_labels: features & 2 != 0,
                use_start_timestamps: features & 4 != 0,
            },
            step_count_grid: steps,
            parts,
            extra_label: label,
        })
    }
}

/// Reads the start and step of a grid of `count` steps.
fn decode_query_start_and_step(reader: &mut Reader<'_>, count: u64) -> Result<StepGrid, Failure> {
    let start = reader.read_signed_varint()?;
    let step = reader.read_signed_varint()?;
    let last = step
        .checked_mul(count as i64)
        .and_then(|length| start.checked_add(length));
    if step <= 0 || count == 0 || count > MAX_COUNTED_STEPS || last.is_none() {
        return Err(reader.corruption_error("invalid step grid"));
    }
    Ok(StepGrid {
        start,
        step,
        count: count as usize,
    })
}

fn decode_pushed_down_subexpression(reader: &mut Reader<'_>) -> Result<Part, Failure> {
    let kind = match reader.read_u8()? {
        0 => PartKind::Series,
        1 => PartKind::Columns,
        2 => PartKind::Groups,
        _ => return Err(reader.corruption_error("a part of an unknown kind")),
    };

    let text = reader.read_text()?;
    let n_spans = reader.read_list_len(2)?;
    let mut spans = Vec::with_capacity(n_spans);
    for _ in 0..n_spans {
        let start = reader.read_varint()?;
        let len = reader.read_varint()?;
        match (
            u32::try_from(start),
            u32::try_from(start.saturating_add(len)),
        ) {
            (Ok(start), Ok(end)) => spans.push(Span { start, end }),
            _ => return Err(reader.corruption_error("a span beyond 32 bits")),
        }
    }

    let counts_only = reader.read_flag()?;
    let start = reader.read_signed_varint()?;
    let step = reader.read_signed_varint()?;
    let count = reader.read_varint()?;
    let last = step
        .checked_mul(count as i64)
        .and_then(|length| start.checked_add(length));
    if step <= 0 || count == 0 || count > MAX_STEPS || last.is_none() {
        return Err(reader.corruption_error("invalid step grid"));
    }

    let range = TimeRange {
        after: reader.read_signed_varint()?,
        until: reader.read_signed_varint()?,
    };
    Ok(Part {
        kind,
        text: PartText {
            text,
            spans,
            counts_only,
        },
        step_grid: StepGrid {
            start,
            step,
            count: count as usize,
        },
        range,
        input: None,
    })
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis())
        .unwrap_or(u64::MAX - 1)
        .min(u64::MAX - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::distribute::{Pushdown, plan_distributed_query};
    use proptest::prelude::*;

    fn build_test_query_fragment(query: &str) -> Fragment {
        let expr = promql::parse(query, &promql::ParseOptions::ALL).unwrap();
        let ctx =
            EvalContext::for_range_query(TenantId::anonymous(), 600_000, QueryBudget::unlimited());
        let plan = plan_distributed_query(
            &expr,
            StepGrid::for_range_query(0, 600_000, 15_000),
            &ctx,
            Pushdown::Everything,
        )
        .unwrap();
        Fragment {
            tenant: TenantId::anonymous(),
            shards: vec![ShardId(0), ShardId(3), ShardId(200)],
            epoch: Epoch(7),
            read_level: ReadLevel::MaxStaleness(Duration::from_secs(5)),
            deadline: Duration::from_millis(1500),
            memory_bytes: 1 << 30,
            is_rule: true,
            counts_series: false,
            reports_versions: false,
            lookback_ms: 300_000,
            features: Features {
                type_and_unit_labels: true,
                ..Features::default()
            },
            step_count_grid: Some(StepGrid::for_range_query(0, 600_000, 15_000)),
            parts: plan.pushed_down_subexpressions().to_vec(),
            extra_label: Some(("__region__".into(), "eu".into())),
        }
    }

    #[test]
    fn fragments_round_trip_and_invalid_encodings_are_rejected() {
        let fragment = build_test_query_fragment(
            "sum by (a) (rate(x[5m])) / on () group_left () absent_over_time(y[1m] offset -3s)",
        );
        assert_eq!(fragment.parts.len(), 2);
        let bytes = fragment.encode();
        assert_eq!(Fragment::decode(&bytes).unwrap(), fragment);

        for len in 0..bytes.len() {
            assert!(Fragment::decode(&bytes[..len]).is_err(), "{len}");
        }
        let with_trailing_byte = [bytes.as_slice(), &[0]].concat();
        assert!(Fragment::decode(&with_trailing_byte).is_err());

        let mut other_version = bytes;
        other_version[1] = 9;
        assert_eq!(
            Fragment::decode(&other_version).unwrap_err().code,
            Code::Unimplemented
        );
    }

    proptest! {
        #[test]
        fn decoding_a_corrupt_fragment_never_panics(offset in 2usize..200, byte in any::<u8>(), noise in prop::collection::vec(any::<u8>(), 0..80)) {
            let mut bytes = build_test_query_fragment("sum(x) + max_over_time(y[5m:1m] @ 5) > 3").encode_with_corrupt_byte(offset, byte);
            let _ = Fragment::decode(&bytes);
            bytes.truncate(2);
            bytes.extend(noise);
            let _ = Fragment::decode(&bytes);
        }
    }

    impl Fragment {
        fn encode_with_corrupt_byte(&self, offset: usize, replacement: u8) -> Vec<u8> {
            let mut bytes = self.encode();
            if let Some(byte) = bytes.get_mut(offset) {
                *byte = replacement;
            }
            bytes
        }
    }
}

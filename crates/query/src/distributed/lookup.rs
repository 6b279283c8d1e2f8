//! Label and metadata lookups: runs them over one node's series, merges the results of several
//! nodes, and encodes them for transfer (as JSON, after one byte that distinguishes them from query
//! fragments).

use model::digest::{Digest, Values};
use model::seam::{
    ChangesRequest, DataVersion, QueryBudget, ReadLevel, SampleChanges, SelectRequest,
    SeriesSource, Terms,
};
use model::{
    Code, Epoch, Failure, Labels, Matcher, MetricKind, MetricMetadata, ShardId, StringList,
    TenantId, TimeRange,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::union::distinct_metadata;
use crate::result_cache::cost::CostLimits;

/// The first byte of an encoded label or metadata lookup. It distinguishes lookups from query
/// fragments, which begin with their encoding version, a small number.
pub(crate) const LOOKUP_TAG: u8 = 0xf1;

/// The kind of data that a label or metadata lookup requests.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum LookupRequest {
    /// The label sets of the matching series.
    Series,
    /// The label names of the matching series.
    Names,
    /// The values of the given label in the matching series.
    Values(String),
    /// Metric metadata, restricted to one metric family if a name is given.
    Metadata(Option<String>),
    /// A digest of the label values in a region. The map holds the hash of each label that the
    /// requester already has; labels with an unchanged hash are omitted from the response.
    Digest(BTreeMap<String, u64>),
    /// The sample times of `metrics` that have changed `since` the given histories and sequence
    /// numbers; see [`ChangesRequest`].
    Changes {
        metrics: Option<Vec<String>>,
        since: Vec<(u64, u64)>,
    },
}

/// The result of a label or metadata lookup.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LookupResponse {
    Series(Vec<Labels>),
    Strings(StringList),
    Metadata(Vec<MetricMetadata>),
    Digest(Digest),
    /// With the strictest query limits of the regions that responded.
    Changes(SampleChanges, CostLimits),
}

impl LookupRequest {
    /// Runs the lookup on `source` with one request per selector. Returns at most `limit` entries
    /// (0 = all).
    pub(crate) fn look_up_labels_or_metadata(
        &self,
        source: &dyn SeriesSource,
        requests: &[SelectRequest],
        limit: usize,
    ) -> Result<LookupResponse, Failure> {
        let mut merged: Option<LookupResponse> = None;
        for request in requests {
            let response = match self {
                Self::Series => LookupResponse::Series(source.series(request, limit)?),
                Self::Names => LookupResponse::Strings(
                    Terms::Names.collect_sorted_label_names_or_values(source, request, limit)?,
                ),
                Self::Values(name) => LookupResponse::Strings(
                    Terms::ValuesOf(name)
                        .collect_sorted_label_names_or_values(source, request, limit)?,
                ),
                Self::Digest(_) => LookupResponse::Digest(source.compute_label_digest(request)?),
                Self::Changes { metrics, since } => {
                    let changes = source.sample_changes(&ChangesRequest {
                        tenant: &request.tenant,
                        metrics: metrics.as_deref(),
                        since: &versions_from_pairs(since),
                    })?;
                    LookupResponse::Changes(changes, CostLimits::default())
                }
                Self::Metadata(family) => {
                    LookupResponse::Metadata(source.metadata(&request.tenant, family.as_deref())?)
                }
            };
            request.budget.charge_memory(response.memory_bytes())?;
            merged = Some(match merged {
                None => response,
                Some(merged) => merged.merge(response, limit),
            });
        }
        Ok(merged.unwrap_or_else(|| self.empty_response()))
    }

    /// Returns an empty response of the kind that matches this request.
    pub(crate) fn empty_response(&self) -> LookupResponse {
        match self {
            Self::Series => LookupResponse::Series(Vec::new()),
            Self::Names | Self::Values(_) => LookupResponse::Strings(StringList::default()),
            Self::Digest(_) => LookupResponse::Digest(Digest::default()),
            Self::Metadata(_) => LookupResponse::Metadata(Vec::new()),
            Self::Changes { .. } => {
                LookupResponse::Changes(SampleChanges::default(), CostLimits::default())
            }
        }
    }
}

fn versions_from_pairs(pairs: &[(u64, u64)]) -> Vec<DataVersion> {
    let versions = pairs
        .iter()
        .map(|&(history, sequence)| DataVersion { history, sequence });
    versions.collect()
}

/// Returns `versions` in the form in which lookups are encoded.
pub(crate) fn versions_to_pairs(versions: &[DataVersion]) -> Vec<(u64, u64)> {
    let pairs = versions
        .iter()
        .map(|version| (version.history, version.sequence));
    pairs.collect()
}

/// Estimates the memory of label sets in bytes.
pub(super) fn estimate_label_sets_bytes(series: &[Labels]) -> u64 {
    series
        .iter()
        .map(|labels| (2 * size_of::<Labels>() + labels.as_bytes().len()) as u64)
        .sum()
}

impl LookupResponse {
    /// Estimates the memory of the response in bytes. Digests and changes are negligible.
    fn memory_bytes(&self) -> u64 {
        let metadata =
            |entry: &MetricMetadata| size_of_val(entry) + entry.family.len() + entry.help.len();
        match self {
            Self::Series(series) => estimate_label_sets_bytes(series),
            Self::Strings(strings) => strings
                .iter()
                .map(|text| (size_of::<&str>() + text.len()) as u64)
                .sum(),
            Self::Metadata(entries) => entries.iter().map(metadata).sum::<usize>() as u64,
            Self::Digest(_) | Self::Changes(..) => 0,
        }
    }

    /// Merges two responses, sorted and deduplicated, keeping at most `limit` entries (0 = all).
    pub(crate) fn merge(self, other: Self, limit: usize) -> Self {
        fn merge_sort_dedup_and_truncate<T: Ord>(
            mut items: Vec<T>,
            mut more: Vec<T>,
            limit: usize,
        ) -> Vec<T> {
            items.append(&mut more);
            items.sort_unstable();
            items.dedup();
            if limit > 0 {
                items.truncate(limit);
            }
            items
        }

        match (self, other) {
            (Self::Series(all), Self::Series(more)) => {
                Self::Series(merge_sort_dedup_and_truncate(all, more, limit))
            }
            (Self::Strings(all), Self::Strings(more)) => Self::Strings(
                merge_sort_dedup_and_truncate(all.iter().collect(), more.iter().collect(), limit)
                    .into_iter()
                    .collect(),
            ),
            (Self::Metadata(mut all), Self::Metadata(more)) => {
                all.extend(more);
                Self::Metadata(distinct_metadata(all))
            }
            (Self::Digest(mut all), Self::Digest(more)) => {
                all.merge(more);
                Self::Digest(all)
            }
            (Self::Changes(mut all, limits), Self::Changes(more, other_limits)) => {
                all.merge(more);
                Self::Changes(all, limits.intersect(other_limits))
            }
            // Responses to the same request always have the same variant.
            (first, _) => first,
        }
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, Failure> {
        let json = match self {
            Self::Series(series) => {
                ResponseJson::Series(series.iter().cloned().map(LabelsJson).collect())
            }
            Self::Strings(strings) => ResponseJson::Strings(strings.into()),
            Self::Digest(digest) => ResponseJson::Digest(digest.0.clone()),
            Self::Changes(changes, limits) => ResponseJson::Changes {
                limits: *limits,
                versions: versions_to_pairs(&changes.versions),
                ranges: changes
                    .ranges
                    .iter()
                    .map(|range| (range.after, range.until))
                    .collect(),
            },
            Self::Metadata(entries) => ResponseJson::Metadata(
                entries
                    .iter()
                    .map(|m| {
                        (
                            m.family.clone(),
                            m.kind as u8,
                            m.help.clone(),
                            m.unit.clone(),
                        )
                    })
                    .collect(),
            ),
        };
        serde_json::to_vec(&json)
            .map_err(|e| Failure::internal(format!("encoding a lookup response: {e}")))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let invalid =
            |e: String| Failure::new(Code::Invalid, format!("corrupt lookup response: {e}"));
        let json: ResponseJson =
            serde_json::from_slice(bytes).map_err(|e| invalid(e.to_string()))?;
        Ok(match json {
            ResponseJson::Series(series) => {
                Self::Series(series.into_iter().map(|json| json.0).collect())
            }
            ResponseJson::Strings(strings) => Self::Strings(strings.iter().collect()),
            ResponseJson::Digest(labels) => Self::Digest(Digest(labels)),
            ResponseJson::Changes {
                versions,
                ranges,
                limits,
            } => {
                let ranges = ranges.into_iter();
                let changes = SampleChanges {
                    versions: versions_from_pairs(&versions),
                    ranges: ranges
                        .map(|(after, until)| TimeRange { after, until })
                        .collect(),
                };
                Self::Changes(changes, limits)
            }
            ResponseJson::Metadata(entries) => Self::Metadata(
                entries
                    .into_iter()
                    .map(|(family, kind, help, unit)| MetricMetadata {
                        family,
                        kind: MetricKind::from_number(kind.into()),
                        help,
                        unit,
                    })
                    .collect(),
            ),
        })
    }
}

/// A label set that is serialized as a JSON object. Label sets are converted to and from JSON one
/// at a time, because holding them all as maps would take ten times the memory.
struct LabelsJson(Labels);

impl Serialize for LabelsJson {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter())
    }
}

impl<'de> Deserialize<'de> for LabelsJson {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs = BTreeMap::<String, String>::deserialize(deserializer)?;
        Labels::from_pairs(pairs)
            .map(Self)
            .map_err(serde::de::Error::custom)
    }
}

#[derive(Serialize, Deserialize)]
enum ResponseJson {
    Series(Vec<LabelsJson>),
    Strings(Vec<String>),
    Metadata(Vec<(String, u8, String, String)>),
    Digest(BTreeMap<String, Values>),
    Changes {
        versions: Vec<(u64, u64)>,
        ranges: Vec<(i64, i64)>,
        limits: CostLimits,
    },
}

/// A label or metadata lookup as it is sent to one node or region.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) request: LookupRequest,
    pub(crate) tenant: TenantId,
    pub(crate) shards: Vec<ShardId>,
    pub(crate) epoch: Epoch,
    pub(crate) read_level: ReadLevel,
    pub(crate) deadline: Duration,
    pub(crate) selectors: Vec<Vec<Matcher>>,
    pub(crate) range: TimeRange,
    pub(crate) limit: usize,
    /// The name and value of the region label, if one is added to each series on read.
    pub(crate) label: Option<(String, String)>,
}

#[derive(Serialize, Deserialize)]
struct LookupJson {
    #[serde(rename = "ask")]
    request: LookupRequest,
    tenant: String,
    shards: Vec<u32>,
    epoch: u64,
    max_staleness_ms: Option<u64>,
    deadline_ms: u64,
    /// (name, operator, value) of each matcher of each selector.
    selectors: Vec<Vec<(String, String, String)>>,
    after: i64,
    until: i64,
    limit: usize,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    label: Option<(String, String)>,
}

impl Lookup {
    /// Builds one select request for each selector.
    pub(crate) fn build_select_requests(&self, budget: &Arc<QueryBudget>) -> Vec<SelectRequest> {
        let request = |matchers: &Vec<Matcher>| SelectRequest {
            tenant: self.tenant.clone(),
            matchers: matchers.clone(),
            range: self.range,
            budget: Arc::clone(budget),
        };
        self.selectors.iter().map(request).collect()
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, Failure> {
        let matcher = |m: &Matcher| {
            (
                m.name().to_owned(),
                m.match_op().as_str().to_owned(),
                m.value().to_owned(),
            )
        };
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let json = LookupJson {
            request: self.request.clone(),
            tenant: self.tenant.as_str().to_owned(),
            shards: self.shards.iter().map(|s| s.0).collect(),
            epoch: self.epoch.0,
            max_staleness_ms: match self.read_level {
                ReadLevel::Linearizable => None,
                ReadLevel::MaxStaleness(staleness) => Some(millis(staleness)),
            },
            deadline_ms: millis(self.deadline),
            selectors: self
                .selectors
                .iter()
                .map(|matchers| matchers.iter().map(matcher).collect())
                .collect(),
            after: self.range.after,
            until: self.range.until,
            limit: self.limit,
            label: self.label.clone(),
        };

        let mut bytes = vec![LOOKUP_TAG];
        serde_json::to_writer(&mut bytes, &json)
            .map_err(|e| Failure::internal(format!("encoding a lookup: {e}")))?;
        Ok(bytes)
    }

    /// Decodes a lookup from `bytes`, without the leading [`LOOKUP_TAG`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let invalid =
            |e: String| Failure::new(Code::Invalid, format!("corrupt lookup request: {e}"));
        let json: LookupJson = serde_json::from_slice(bytes).map_err(|e| invalid(e.to_string()))?;

        let matcher = |(name, op, value): (String, String, String)| {
            use model::MatchOp::{Equal, NotEqual, NotRegex, Regex};
            let op = [Equal, NotEqual, Regex, NotRegex]
                .into_iter()
                .find(|candidate| candidate.as_str() == op);
            let op = op.ok_or_else(|| invalid("an unknown operator".into()))?;
            Matcher::new(name, op, value).map_err(|e| invalid(e.to_string()))
        };
        let selector =
            |matchers: Vec<(String, String, String)>| matchers.into_iter().map(matcher).collect();

        Ok(Self {
            request: json.request,
            tenant: TenantId::parse_tenant_or_union(&json.tenant).map_err(invalid)?,
            shards: json.shards.into_iter().map(ShardId).collect(),
            epoch: Epoch(json.epoch),
            read_level: match json.max_staleness_ms {
                None => ReadLevel::Linearizable,
                Some(staleness_ms) => ReadLevel::MaxStaleness(Duration::from_millis(staleness_ms)),
            },
            deadline: Duration::from_millis(json.deadline_ms),
            selectors: json
                .selectors
                .into_iter()
                .map(selector)
                .collect::<Result<_, _>>()?,
            range: TimeRange {
                after: json.after,
                until: json.until,
            },
            limit: json.limit,
            label: json.label,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_lookups_and_their_responses_survive_encoding() {
        let lookup = Lookup {
            request: LookupRequest::Values("a\"b".into()),
            tenant: TenantId::anonymous(),
            shards: vec![ShardId(1), ShardId(4)],
            epoch: Epoch(9),
            read_level: ReadLevel::MaxStaleness(Duration::from_millis(70)),
            deadline: Duration::from_millis(1200),
            selectors: vec![
                vec![
                    Matcher::equal("job", "x"),
                    Matcher::new("z", model::MatchOp::NotRegex, "a|b").unwrap(),
                ],
                Vec::new(),
            ],
            range: TimeRange::ALL,
            limit: 3,
            label: Some(("__region__".into(), "eu".into())),
        };

        let bytes = lookup.encode().unwrap();
        assert_eq!(bytes[0], LOOKUP_TAG);
        assert_eq!(
            format!("{:?}", Lookup::decode(&bytes[1..]).unwrap()),
            format!("{lookup:?}")
        );
        assert_eq!(Lookup::decode(&bytes[2..]).unwrap_err().code, Code::Invalid);

        let responses = [
            LookupResponse::Series(vec![
                Labels::from_pairs([("a", "é"), ("b", "\n")]).unwrap(),
                Labels::empty(),
            ]),
            LookupResponse::Strings(StringList::from_iter(["x"])),
            LookupResponse::Metadata(vec![MetricMetadata {
                family: "f".into(),
                kind: MetricKind::Summary,
                help: "h".into(),
                unit: "s".into(),
            }]),
        ];
        for response in responses {
            assert_eq!(
                LookupResponse::decode(&response.encode().unwrap()).unwrap(),
                response
            );
        }
        assert!(LookupResponse::decode(b"{}").is_err());
    }

    #[test]
    fn merged_label_lookup_responses_are_sorted_and_truncated() {
        let strings = |items: &[&str]| LookupResponse::Strings(items.iter().collect());
        assert_eq!(
            strings(&["b", "c"]).merge(strings(&["a", "b"]), 2),
            strings(&["a", "b"])
        );
    }
}

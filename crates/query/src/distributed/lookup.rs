//! Label and metadata lookups: over one node's series, merged over several nodes, and their encoding between nodes (JSON
//! after one byte that distinguishes them from fragments).

use model::digest::{Digest, Values};
use model::seam::{QueryBudget, ReadLevel, SelectRequest, SeriesSource, Terms};
use model::{
    Code, Epoch, Failure, Labels, Matcher, MetricKind, MetricMetadata, ShardId, StringList, TenantId,
    TimeRange,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::union::distinct_metadata;

/// First byte of a lookup; fragments begin with the small number of their coding's version.
pub(crate) const LOOKUP: u8 = 0xf1;

/// What is asked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum LookupRequest {
    /// Label sets.
    Series,
    /// Label names.
    Names,
    /// Values of this label.
    Values(String),
    /// Metadata, of one family if given.
    Metadata(Option<String>),
    /// The digest of labels. A region leaves out those with these hashes.
    Digest(BTreeMap<String, u64>),
}

/// The answer.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LookupResponse {
    Series(Vec<Labels>),
    Strings(StringList),
    Metadata(Vec<MetricMetadata>),
    Digest(Digest),
}

impl LookupRequest {
    /// The answer of `source`, over one request for each selector; at most `limit` (0 = all).
    pub(crate) fn of(
        &self,
        source: &dyn SeriesSource,
        requests: &[SelectRequest],
        limit: usize,
    ) -> Result<LookupResponse, Failure> {
        let mut told: Option<LookupResponse> = None;
        for request in requests {
            let one = match self {
                Self::Series => LookupResponse::Series(source.series(request, limit)?),
                Self::Names => LookupResponse::Strings(Terms::Names.sorted(source, request, limit)?),
                Self::Values(name) => {
                    LookupResponse::Strings(Terms::ValuesOf(name).sorted(source, request, limit)?)
                }
                Self::Digest(_) => LookupResponse::Digest(source.digest(request)?),
                Self::Metadata(family) => {
                    LookupResponse::Metadata(source.metadata(&request.tenant, family.as_deref())?)
                }
            };
            request.budget.charge(one.bytes())?;
            told = Some(match told {
                None => one,
                Some(told) => told.join(one, limit),
            });
        }
        Ok(told.unwrap_or_else(|| self.nothing()))
    }

    /// The answer of nobody.
    pub(crate) fn nothing(&self) -> LookupResponse {
        match self {
            Self::Series => LookupResponse::Series(Vec::new()),
            Self::Names | Self::Values(_) => LookupResponse::Strings(StringList::default()),
            Self::Digest(_) => LookupResponse::Digest(Digest::default()),
            Self::Metadata(_) => LookupResponse::Metadata(Vec::new()),
        }
    }
}

/// The memory that label sets take.
pub(super) fn series_bytes(series: &[Labels]) -> u64 {
    series.iter().map(|labels| (2 * size_of::<Labels>() + labels.as_bytes().len()) as u64).sum()
}

impl LookupResponse {
    /// The memory that it takes, roughly. A digest is small.
    fn bytes(&self) -> u64 {
        let metadata = |one: &MetricMetadata| size_of_val(one) + one.family.len() + one.help.len();
        match self {
            Self::Series(series) => series_bytes(series),
            Self::Strings(all) => all.iter().map(|text| (size_of::<&str>() + text.len()) as u64).sum(),
            Self::Metadata(all) => all.iter().map(metadata).sum::<usize>() as u64,
            Self::Digest(_) => 0,
        }
    }

    /// Both answers as one, each thing once, sorted; at most `limit` (0 = all).
    pub(crate) fn join(self, other: Self, limit: usize) -> Self {
        fn joined<T: Ord>(mut all: Vec<T>, mut more: Vec<T>, limit: usize) -> Vec<T> {
            all.append(&mut more);
            all.sort_unstable();
            all.dedup();
            if limit > 0 {
                all.truncate(limit);
            }
            all
        }
        match (self, other) {
            (Self::Series(all), Self::Series(more)) => Self::Series(joined(all, more, limit)),
            (Self::Strings(all), Self::Strings(more)) => Self::Strings(
                joined(all.iter().collect(), more.iter().collect(), limit).into_iter().collect(),
            ),
            (Self::Metadata(mut all), Self::Metadata(more)) => {
                all.extend(more);
                Self::Metadata(distinct_metadata(all))
            }
            (Self::Digest(mut all), Self::Digest(more)) => {
                all.join(more);
                Self::Digest(all)
            }
            // Answers to one question are of one kind.
            (own, _) => own,
        }
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, Failure> {
        let json = match self {
            Self::Series(series) => ResponseJson::Series(series.iter().cloned().map(LabelsJson).collect()),
            Self::Strings(strings) => ResponseJson::Strings(strings.into()),
            Self::Digest(digest) => ResponseJson::Digest(digest.0.clone()),
            Self::Metadata(all) => ResponseJson::Metadata(
                all.iter()
                    .map(|m| (m.family.clone(), m.kind as u8, m.help.clone(), m.unit.clone()))
                    .collect(),
            ),
        };
        serde_json::to_vec(&json).map_err(|e| Failure::internal(format!("encoding a lookup response: {e}")))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let invalid = |e: String| Failure::new(Code::Invalid, format!("corrupt lookup response: {e}"));
        let json: ResponseJson = serde_json::from_slice(bytes).map_err(|e| invalid(e.to_string()))?;
        Ok(match json {
            ResponseJson::Series(series) => Self::Series(series.into_iter().map(|json| json.0).collect()),
            ResponseJson::Strings(strings) => Self::Strings(strings.iter().collect()),
            ResponseJson::Digest(labels) => Self::Digest(Digest(labels)),
            ResponseJson::Metadata(all) => Self::Metadata(
                all.into_iter()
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

/// A JSON object. Converted one at a time, because a map takes ten times the memory.
struct LabelsJson(Labels);

impl Serialize for LabelsJson {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter())
    }
}

impl<'de> Deserialize<'de> for LabelsJson {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs = BTreeMap::<String, String>::deserialize(deserializer)?;
        Labels::from_pairs(pairs).map(Self).map_err(serde::de::Error::custom)
    }
}

#[derive(Serialize, Deserialize)]
enum ResponseJson {
    Series(Vec<LabelsJson>),
    Strings(Vec<String>),
    Metadata(Vec<(String, u8, String, String)>),
    Digest(BTreeMap<String, Values>),
}

/// A lookup for one place.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) ask: LookupRequest,
    pub(crate) tenant: TenantId,
    pub(crate) shards: Vec<ShardId>,
    pub(crate) epoch: Epoch,
    pub(crate) read_level: ReadLevel,
    pub(crate) deadline: Duration,
    pub(crate) selectors: Vec<Vec<Matcher>>,
    pub(crate) range: TimeRange,
    pub(crate) limit: usize,
    /// A label that each series gets when it is read, and its value.
    pub(crate) label: Option<(String, String)>,
}

#[derive(Serialize, Deserialize)]
struct LookupJson {
    ask: LookupRequest,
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
    /// One request for each selector.
    pub(crate) fn requests(&self, budget: &Arc<QueryBudget>) -> Vec<SelectRequest> {
        let request = |matchers: &Vec<Matcher>| SelectRequest {
            tenant: self.tenant.clone(),
            matchers: matchers.clone(),
            range: self.range,
            budget: Arc::clone(budget),
        };
        self.selectors.iter().map(request).collect()
    }

    pub(crate) fn encode(&self) -> Result<Vec<u8>, Failure> {
        let matcher = |m: &Matcher| (m.name().to_owned(), m.op().as_str().to_owned(), m.value().to_owned());
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let json = LookupJson {
            ask: self.ask.clone(),
            tenant: self.tenant.as_str().to_owned(),
            shards: self.shards.iter().map(|s| s.0).collect(),
            epoch: self.epoch.0,
            max_staleness_ms: match self.read_level {
                ReadLevel::Linearizable => None,
                ReadLevel::MaxStaleness(most) => Some(millis(most)),
            },
            deadline_ms: millis(self.deadline),
            selectors: self.selectors.iter().map(|all| all.iter().map(matcher).collect()).collect(),
            after: self.range.after,
            until: self.range.until,
            limit: self.limit,
            label: self.label.clone(),
        };
        let mut bytes = vec![LOOKUP];
        serde_json::to_writer(&mut bytes, &json)
            .map_err(|e| Failure::internal(format!("encoding a lookup: {e}")))?;
        Ok(bytes)
    }

    /// The lookup of `bytes`, without their first one.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let invalid = |e: String| Failure::new(Code::Invalid, format!("corrupt lookup request: {e}"));
        let json: LookupJson = serde_json::from_slice(bytes).map_err(|e| invalid(e.to_string()))?;
        let matcher = |(name, op, value): (String, String, String)| {
            use model::MatchOp::{Equal, NotEqual, NotRegex, Regex};
            let op = [Equal, NotEqual, Regex, NotRegex].into_iter().find(|known| known.as_str() == op);
            let op = op.ok_or_else(|| invalid("an unknown operator".into()))?;
            Matcher::new(name, op, value).map_err(|e| invalid(e.to_string()))
        };
        let selector = |all: Vec<(String, String, String)>| all.into_iter().map(matcher).collect();
        Ok(Self {
            ask: json.ask,
            tenant: TenantId::new(&json.tenant).map_err(invalid)?,
            shards: json.shards.into_iter().map(ShardId).collect(),
            epoch: Epoch(json.epoch),
            read_level: match json.max_staleness_ms {
                None => ReadLevel::Linearizable,
                Some(most) => ReadLevel::MaxStaleness(Duration::from_millis(most)),
            },
            deadline: Duration::from_millis(json.deadline_ms),
            selectors: json.selectors.into_iter().map(selector).collect::<Result<_, _>>()?,
            range: TimeRange { after: json.after, until: json.until },
            limit: json.limit,
            label: json.label,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookups_and_answers_come_back() {
        let lookup = Lookup {
            ask: LookupRequest::Values("a\"b".into()),
            tenant: TenantId::anonymous(),
            shards: vec![ShardId(1), ShardId(4)],
            epoch: Epoch(9),
            read_level: ReadLevel::MaxStaleness(Duration::from_millis(70)),
            deadline: Duration::from_millis(1200),
            selectors: vec![
                vec![Matcher::equal("job", "x"), Matcher::new("z", model::MatchOp::NotRegex, "a|b").unwrap()],
                Vec::new(),
            ],
            range: TimeRange::ALL,
            limit: 3,
            label: Some(("__region__".into(), "eu".into())),
        };
        let bytes = lookup.encode().unwrap();
        assert_eq!(bytes[0], LOOKUP);
        assert_eq!(format!("{:?}", Lookup::decode(&bytes[1..]).unwrap()), format!("{lookup:?}"));
        assert_eq!(Lookup::decode(&bytes[2..]).unwrap_err().code, Code::Invalid);
        let told = [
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
        for told in told {
            assert_eq!(LookupResponse::decode(&told.encode().unwrap()).unwrap(), told);
        }
        assert!(LookupResponse::decode(b"{}").is_err());
    }

    #[test]
    fn answers_join_sorted_and_cut() {
        let strings = |all: &[&str]| LookupResponse::Strings(all.iter().collect());
        assert_eq!(strings(&["b", "c"]).join(strings(&["a", "b"]), 2), strings(&["a", "b"]));
    }
}

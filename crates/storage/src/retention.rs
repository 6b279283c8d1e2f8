//! Retention by tenant and matcher within a shard. Each series has a *floor*: a time before which
//! its samples are expired.

use std::ops::RangeInclusive;

use model::{Labels, MatchOp, Matcher, TenantId};
use roaring::RoaringBitmap;

use crate::codec::{DecodeError, Reader, put_length_prefixed_bytes, put_signed_varint, put_varint};
use crate::head::{DAY_MS, day_number_of_timestamp};
use crate::index::{IndexError, SeriesIndex};

/// The label matcher operators. The index of each is the number that represents it in an encoded
/// selector.
const OPERATORS: [MatchOp; 4] = [
    MatchOp::Equal,
    MatchOp::NotEqual,
    MatchOp::Regex,
    MatchOp::NotRegex,
];

/// The series of one or all tenants that satisfy all matchers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesSelector {
    /// The tenant whose series are selected. `None` selects every tenant.
    pub tenant: Option<TenantId>,
    /// The label matchers. An empty list selects every series.
    pub matchers: Vec<Matcher>,
}

impl SeriesSelector {
    fn applies_to_tenant(&self, tenant: &TenantId) -> bool {
        self.tenant
            .as_ref()
            .is_none_or(|selected| selected == tenant)
    }

    fn matches(&self, tenant: &TenantId, labels: &Labels) -> bool {
        self.applies_to_tenant(tenant)
            && self
                .matchers
                .iter()
                .all(|m| m.matches(labels.get(m.name()).unwrap_or("")))
    }
}

/// A list of series selectors, each with a time or duration in ms. A series gets the value of the
/// first selector that matches it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelectorTable(pub Vec<(SeriesSelector, i64)>);

impl SelectorTable {
    /// Serializes the series selectors and the time or duration of each into bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (selector, ms) in &self.0 {
            put_length_prefixed_bytes(
                &mut out,
                selector
                    .tenant
                    .as_ref()
                    .map_or("", TenantId::as_str)
                    .as_bytes(),
            );
            put_varint(&mut out, selector.matchers.len() as u64);
            for matcher in &selector.matchers {
                out.push(
                    OPERATORS
                        .iter()
                        .position(|op| *op == matcher.match_op())
                        .unwrap_or_default() as u8,
                );
                put_length_prefixed_bytes(&mut out, matcher.name().as_bytes());
                put_length_prefixed_bytes(&mut out, matcher.value().as_bytes());
            }
            put_signed_varint(&mut out, *ms);
        }
        out
    }

    /// Decodes the output of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut rows = Vec::new();
        while !reader.is_empty() {
            let tenant = Some(reader.read_str()?).filter(|name| !name.is_empty());
            let tenant = tenant
                .map(TenantId::new)
                .transpose()
                .map_err(|_| reader.invalid_field("tenant"))?;
            let mut matchers = Vec::new();
            for _ in 0..reader.read_count(3)? {
                let op = OPERATORS
                    .get(usize::from(reader.read_u8()?))
                    .ok_or_else(|| reader.invalid_field("operator"))?;
                let matcher = Matcher::new(reader.read_str()?, *op, reader.read_str()?);
                matchers.push(matcher.map_err(|_| reader.invalid_field("regular expression"))?);
            }
            rows.push((
                SeriesSelector { tenant, matchers },
                reader.read_signed_varint()?,
            ));
        }
        Ok(Self(rows))
    }

    /// Returns a hash of all series selectors and their assigned times, for comparing two selector
    /// tables.
    pub fn fingerprint(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.encode())
    }
}

/// The retention floors of series: the start of the day before which their samples are expired.
/// With several tables the lowest floor applies, because replaced rules stay in force during the
/// retention delay. A series that a table does not match has no floor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesFloors(pub Vec<SelectorTable>);

impl SeriesFloors {
    pub(crate) fn selectors_with_retention_floors(
        &self,
    ) -> impl Iterator<Item = &(SeriesSelector, i64)> {
        self.0.iter().flat_map(|table| &table.0)
    }

    /// Returns an upper bound on the retention floors of the tenant's series.
    pub(crate) fn highest_retention_floor(&self, tenant: &TenantId) -> i64 {
        let tenant_rules = self
            .selectors_with_retention_floors()
            .filter(|(selector, _)| selector.applies_to_tenant(tenant));
        tenant_rules
            .map(|(_, floor)| *floor)
            .max()
            .unwrap_or(i64::MIN)
    }

    /// Returns the time before which the samples of a series are expired, or `i64::MIN` if no
    /// retention rule limits it.
    pub fn retention_floor_for_series(&self, tenant: &TenantId, labels: &Labels) -> i64 {
        let floor = |table: &SelectorTable| {
            let row = table
                .0
                .iter()
                .find(|(selector, _)| selector.matches(tenant, labels));
            row.map_or(i64::MIN, |(_, floor)| *floor)
        };
        self.0.iter().map(floor).min().unwrap_or(i64::MIN)
    }

    /// Returns the series of a tenant's index whose samples of `day` have expired.
    pub(crate) fn expired_series(
        &self,
        tenant: &TenantId,
        index: &dyn SeriesIndex,
        day: i64,
    ) -> Result<RoaringBitmap, IndexError> {
        if day >= day_number_of_timestamp(self.highest_retention_floor(tenant)) {
            return Ok(RoaringBitmap::new());
        }

        let mut expired = index.all_series().into_owned();
        for table in &self.0 {
            let mut undecided = std::mem::take(&mut expired);
            for (selector, floor) in table
                .0
                .iter()
                .filter(|(selector, _)| selector.applies_to_tenant(tenant))
            {
                let matching = index.select_series(&selector.matchers)? & &undecided;
                undecided -= &matching;
                if day < day_number_of_timestamp(*floor) {
                    expired |= matching;
                }
            }
        }
        Ok(expired)
    }

    /// Returns floors under which the same series are expired on `days`, and which do not change
    /// while a floor moves outside these days.
    pub(crate) fn clamp_to_days(&self, days: RangeInclusive<i64>) -> Self {
        let mut clamped = self.clone();
        for (_, floor) in clamped.0.iter_mut().flat_map(|table| &mut table.0) {
            *floor = day_number_of_timestamp(*floor)
                .clamp(*days.start(), days.end() + 1)
                .saturating_mul(DAY_MS);
        }
        clamped
    }

    /// Returns whether some series may have a lower retention floor, and so keep older samples,
    /// than under `other`.
    pub(crate) fn may_retain_longer_than(&self, other: &Self) -> bool {
        let has_same_shape = self
            .0
            .iter()
            .map(|table| table.0.len())
            .eq(other.0.iter().map(|table| table.0.len()));
        let only_rises = self
            .selectors_with_retention_floors()
            .zip(other.selectors_with_retention_floors())
            .all(|(new, old)| new.0 == old.0 && new.1 >= old.1);
        !(other.0.is_empty() || has_same_shape && only_rises)
    }

    /// Returns whether the set of series that are expired on `day` may differ from that under
    /// `other`.
    pub(crate) fn expired_series_may_differ_on_day(&self, other: &Self, day: i64) -> bool {
        let [this, other] = [self, other].map(|floors| {
            floors
                .selectors_with_retention_floors()
                .map(|(selector, floor)| (selector, day < day_number_of_timestamp(*floor)))
                .collect::<Vec<_>>()
        });
        this != other
            && this
                .iter()
                .chain(&other)
                .any(|(_, has_expired)| *has_expired)
    }

    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        self.0
            .iter()
            .for_each(|table| put_length_prefixed_bytes(out, &table.encode()));
    }

    pub(crate) fn decode_from(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        (0..reader.read_count(1)?)
            .map(|_| SelectorTable::decode(reader.read_bytes()?))
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

//! Retention by tenant and matcher, as a shard sees it: a floor for each series, before which its samples are gone.

use model::{Labels, MatchOp, Matcher, TenantId};
use roaring::RoaringBitmap;

use crate::codec::{DecodeError, Reader, put_bytes, put_signed, put_varint};
use crate::head::day_of;
use crate::index::{IndexError, SeriesIndex};

/// By their numbers in the encoding.
const OPERATORS: [MatchOp; 4] = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];

/// The series of one or all tenants that satisfy all matchers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesSelector {
    /// `None` selects every tenant.
    pub tenant: Option<TenantId>,
    /// None selects every series.
    pub matchers: Vec<Matcher>,
}

impl SeriesSelector {
    fn has_tenant(&self, tenant: &TenantId) -> bool {
        self.tenant.as_ref().is_none_or(|own| own == tenant)
    }

    fn matches(&self, tenant: &TenantId, labels: &Labels) -> bool {
        self.has_tenant(tenant) && self.matchers.iter().all(|m| m.matches(labels.get(m.name()).unwrap_or("")))
    }
}

/// A time or duration in ms for each series: that of the first selector that matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SelectorTable(pub Vec<(SeriesSelector, i64)>);

impl SelectorTable {
    /// Its bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (selector, ms) in &self.0 {
            put_bytes(&mut out, selector.tenant.as_ref().map_or("", TenantId::as_str).as_bytes());
            put_varint(&mut out, selector.matchers.len() as u64);
            for matcher in &selector.matchers {
                out.push(OPERATORS.iter().position(|op| *op == matcher.op()).unwrap_or_default() as u8);
                put_bytes(&mut out, matcher.name().as_bytes());
                put_bytes(&mut out, matcher.value().as_bytes());
            }
            put_signed(&mut out, *ms);
        }
        out
    }

    /// The inverse of [`Self::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (mut reader, mut rows) = (Reader::new(bytes), Vec::new());
        while !reader.is_empty() {
            let tenant = Some(reader.text()?).filter(|name| !name.is_empty());
            let tenant = tenant.map(TenantId::new).transpose().map_err(|_| reader.invalid("tenant"))?;
            let mut matchers = Vec::new();
            for _ in 0..reader.count(3)? {
                let op =
                    OPERATORS.get(usize::from(reader.byte()?)).ok_or_else(|| reader.invalid("operator"))?;
                let matcher = Matcher::new(reader.text()?, *op, reader.text()?);
                matchers.push(matcher.map_err(|_| reader.invalid("regular expression"))?);
            }
            rows.push((SeriesSelector { tenant, matchers }, reader.signed()?));
        }
        Ok(Self(rows))
    }

    /// A hash of its bytes.
    pub fn fingerprint(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&self.encode())
    }
}

/// The floors of series, each the beginning of a day. With several tables the lowest floor holds: replaced rules stay in
/// force during the retention delay. A series that a table does not match has no floor.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeriesFloors(pub Vec<SelectorTable>);

impl SeriesFloors {
    pub(crate) fn rows(&self) -> impl Iterator<Item = &(SeriesSelector, i64)> {
        self.0.iter().flat_map(|table| &table.0)
    }

    /// No series of the tenant has a higher floor.
    pub(crate) fn highest(&self, tenant: &TenantId) -> i64 {
        let own = self.rows().filter(|(selector, _)| selector.has_tenant(tenant));
        own.map(|(_, floor)| *floor).max().unwrap_or(i64::MIN)
    }

    /// The floor of a series; `i64::MIN` if it has none.
    pub fn of(&self, tenant: &TenantId, labels: &Labels) -> i64 {
        let floor = |table: &SelectorTable| {
            let row = table.0.iter().find(|(selector, _)| selector.matches(tenant, labels));
            row.map_or(i64::MIN, |(_, floor)| *floor)
        };
        self.0.iter().map(floor).min().unwrap_or(i64::MIN)
    }

    /// The series of a tenant's index whose samples of `day` have expired.
    pub(crate) fn expired(
        &self,
        tenant: &TenantId,
        index: &dyn SeriesIndex,
        day: i64,
    ) -> Result<RoaringBitmap, IndexError> {
        if day >= day_of(self.highest(tenant)) {
            return Ok(RoaringBitmap::new());
        }
        let mut expired = index.all().into_owned();
        for table in &self.0 {
            let mut undecided = std::mem::take(&mut expired);
            for (selector, floor) in table.0.iter().filter(|(selector, _)| selector.has_tenant(tenant)) {
                let matching = index.select(&selector.matchers)? & &undecided;
                undecided -= &matching;
                if day < day_of(*floor) {
                    expired |= matching;
                }
            }
        }
        Ok(expired)
    }

    /// Whether some series may have a lower floor than with `other`.
    pub(crate) fn may_be_below(&self, other: &Self) -> bool {
        let has_same_shape =
            self.0.iter().map(|table| table.0.len()).eq(other.0.iter().map(|table| table.0.len()));
        let only_rises = self.rows().zip(other.rows()).all(|(new, old)| new.0 == old.0 && new.1 >= old.1);
        !(other.0.is_empty() || has_same_shape && only_rises)
    }

    /// Whether other series may have expired on `day` than with `other`.
    pub(crate) fn differs_on(&self, other: &Self, day: i64) -> bool {
        let [own, other] = [self, other].map(|floors| {
            floors.rows().map(|(selector, floor)| (selector, day < day_of(*floor))).collect::<Vec<_>>()
        });
        own != other && own.iter().chain(&other).any(|(_, has_expired)| *has_expired)
    }

    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.0.len() as u64);
        self.0.iter().for_each(|table| put_bytes(out, &table.encode()));
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        (0..reader.count(1)?)
            .map(|_| SelectorTable::decode(reader.bytes()?))
            .collect::<Result<_, _>>()
            .map(Self)
    }
}

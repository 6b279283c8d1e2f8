//! Matchers, label names and label values, the same over an index in memory and a sealed one.
//!
//! Semantics are those of Prometheus (`tsdb/querier.go`, `PostingsForMatchers`): series that satisfy every matcher,
//! where an absent label is the empty string.

use std::borrow::Cow;

use hashbrown::HashMap;
use model::digest::Digest;
use model::seam::Terms;
use model::{MatchOp, Matcher};
use roaring::RoaringBitmap;

use super::postings::{Ids, Union, bitmap};
use super::{IndexError, Witnesses};

/// Is given a value and how to get its postings; says whether to go on.
pub(super) type EachValue<'a, 'i> =
    dyn FnMut(&str, &dyn Fn() -> Result<Ids<'i>, IndexError>) -> Result<bool, IndexError> + 'a;

/// Is given a series and the numbers of its names and values, in the order of the names; says whether to go on.
pub(super) type EachPairs<'a> = dyn FnMut(u32, &[(u32, u32)]) -> Result<bool, IndexError> + 'a;

/// What the look-ups here need of an index. Names and values have numbers, whose meaning is the index's own.
pub(super) trait View {
    /// What a look at a series' pairs costs, next to testing a value and adding its postings to a union.
    const PAIRS_COST: u64;
    /// All series.
    fn series(&self) -> &RoaringBitmap;
    /// The number of a label name that some series has.
    fn name(&self, name: &str) -> Result<Option<u32>, IndexError>;
    /// All names, ascending.
    fn visit_names(&self, each: &mut dyn FnMut(u32, &str)) -> Result<(), IndexError>;
    /// How many values a name has.
    fn values(&self, name: u32) -> Result<usize, IndexError>;
    /// The series with that pair.
    fn find(&self, name: u32, value: &str) -> Result<Option<Ids<'_>>, IndexError>;
    /// The values of a name that start with `prefix`; nearly all of them ascending.
    fn visit_values<'s>(
        &'s self,
        name: u32,
        prefix: &str,
        each: &mut EachValue<'_, 's>,
    ) -> Result<(), IndexError>;
    /// The `wanted` values of a name, each with its last series, or its last one `within`.
    fn last_of_values(
        &self,
        name: u32,
        within: Option<&RoaringBitmap>,
        wanted: &dyn Fn(&str) -> bool,
    ) -> Result<Witnesses, IndexError> {
        let mut found = Witnesses::default();
        self.visit_values(name, "", &mut |value, ids| {
            if wanted(value) {
                found.add(value, witness(&ids()?, within));
            }
            Ok(true)
        })?;
        Ok(found)
    }
    /// The text of a name that [`Self::visit_pairs`] gave.
    fn name_text(&self, name: u32) -> Result<&str, IndexError>;
    /// The text of a value that [`Self::visit_pairs`] gave.
    fn value(&self, name: u32, value: u32) -> Result<Cow<'_, str>, IndexError>;
    /// The pairs of each series `within` that exists, ascending.
    fn visit_pairs(&self, within: &RoaringBitmap, each: &mut EachPairs<'_>) -> Result<(), IndexError>;
}

/// A bound on the values that the expression of a matcher (not its negation) matches.
enum Narrow<'m> {
    /// Exactly the one of an equality.
    One,
    /// Exactly these.
    Set(&'m [String]),
    /// Only values that start so.
    Prefix(&'m str),
    /// Every value, and the empty string.
    Anything,
}

fn narrow(matcher: &Matcher) -> Narrow<'_> {
    match matcher.regex() {
        None => Narrow::One,
        Some(regex) if regex.matches_all() => Narrow::Anything,
        Some(regex) => match regex.set_matches() {
            Some(set) => Narrow::Set(set),
            None => Narrow::Prefix(regex.literal_prefix()),
        },
    }
}

/// The series that satisfy all matchers.
pub(super) fn select<V: View>(view: &V, matchers: &[Matcher]) -> Result<RoaringBitmap, IndexError> {
    let mut equal: Vec<Ids<'_>> = Vec::new();
    let mut wanted: Vec<(&Matcher, u32)> = Vec::new();
    let mut unwanted: Vec<(&Matcher, u32)> = Vec::new();
    for matcher in matchers {
        let empty = matcher.matches_empty();
        let Some(name) = view.name(matcher.name())? else {
            if empty {
                continue;
            }
            return Ok(RoaringBitmap::new());
        };
        if empty {
            unwanted.push((matcher, name));
        } else if matcher.op() == MatchOp::Equal {
            let Some(ids) = view.find(name, matcher.value())? else { return Ok(RoaringBitmap::new()) };
            equal.push(ids);
        } else {
            wanted.push((matcher, name));
        }
    }

    equal.sort_by_key(Ids::len);
    let mut equal = equal.into_iter();
    let mut result: Option<RoaringBitmap> = match (equal.next(), equal.next()) {
        (Some(Ids::Many(a)), Some(Ids::Many(b))) => Some(&*a & &*b),
        (Some(a), Some(b)) => Some(b.intersect(&a.into_bitmap())),
        (Some(a), None) => Some(a.into_bitmap()),
        (None, _) => None,
    };
    for ids in equal {
        result = result.map(|set| ids.intersect(&set));
    }
    for (matcher, name) in wanted {
        result = Some(match result {
            Some(set) if set.is_empty() => return Ok(set),
            Some(set) if filter_is_cheaper(view, &set, matcher, name)? => filter(view, &set, matcher, name)?,
            Some(set) => with_value(view, matcher, name, true, Some(&set))?,
            None => with_value(view, matcher, name, true, None)?,
        });
    }
    let mut result = result.unwrap_or_else(|| view.series().clone());
    for (matcher, name) in unwanted {
        if result.is_empty() {
            break;
        }
        if matcher.op() == MatchOp::NotEqual {
            if let Some(ids) = view.find(name, matcher.value())? {
                ids.subtract_from(&mut result);
            }
        } else if matches!(narrow(matcher), Narrow::Anything) {
            // `=~".*"`: nothing to take away.
        } else if filter_is_cheaper(view, &result, matcher, name)? {
            result = filter(view, &result, matcher, name)?;
        } else {
            result -= with_value(view, matcher, name, false, Some(&result))?;
        }
    }
    Ok(result)
}

fn filter_is_cheaper<V: View>(
    view: &V,
    set: &RoaringBitmap,
    matcher: &Matcher,
    name: u32,
) -> Result<bool, IndexError> {
    let cost = set.len() * V::PAIRS_COST;
    let all = view.values(name)? as u64;
    let values = match narrow(matcher) {
        Narrow::One => 1,
        Narrow::Set(values) => values.len() as u64,
        // Counting may compare the prefix with all values that are not sorted in yet: not for a handful of series.
        Narrow::Prefix(prefix) if !prefix.is_empty() && (cost..cost * 32).contains(&all) => {
            let mut count = 0;
            view.visit_values(name, prefix, &mut |_, _| {
                count += 1;
                Ok(count <= cost)
            })?;
            count
        }
        Narrow::Anything | Narrow::Prefix(_) => all,
    };
    Ok(cost < values)
}

/// What of `set` satisfies the matcher, series by series.
fn filter<V: View>(
    view: &V,
    set: &RoaringBitmap,
    matcher: &Matcher,
    name: u32,
) -> Result<RoaringBitmap, IndexError> {
    let mut verdicts: HashMap<u32, bool> = HashMap::with_capacity(set.len().min(1024) as usize);
    let empty = matcher.matches_empty();
    let mut result = Vec::new();
    view.visit_pairs(set, &mut |ordinal, pairs| {
        let verdict = match pairs.iter().find(|(n, _)| *n == name) {
            None => empty,
            Some((_, value)) => match verdicts.get(value) {
                Some(verdict) => *verdict,
                None => {
                    let verdict = matcher.matches(&view.value(name, *value)?);
                    verdicts.insert(*value, verdict);
                    verdict
                }
            },
        };
        if verdict {
            result.push(ordinal);
        }
        Ok(true)
    })?;
    Ok(bitmap(result.iter().copied()))
}

/// The series, or those `within`, that have a value that the matcher says `verdict` to.
fn with_value<V: View>(
    view: &V,
    matcher: &Matcher,
    name: u32,
    verdict: bool,
    within: Option<&RoaringBitmap>,
) -> Result<RoaringBitmap, IndexError> {
    let mut union = Union::within(within);
    let negated = matches!(matcher.op(), MatchOp::NotEqual | MatchOp::NotRegex);
    // The values that the expression itself matches are the wanted ones.
    let direct = negated != verdict;
    let (prefix, every) = match narrow(matcher) {
        Narrow::Set(values) if direct => {
            for value in values {
                if let Some(ids) = view.find(name, value)? {
                    union.add(&ids);
                }
            }
            return Ok(union.finish());
        }
        Narrow::Prefix(prefix) if direct => (prefix, false),
        Narrow::Anything if direct => ("", true),
        Narrow::One | Narrow::Set(_) | Narrow::Prefix(_) | Narrow::Anything => ("", false),
    };
    view.visit_values(name, prefix, &mut |value, ids| {
        if every || matcher.matches(value) == verdict {
            union.add(&ids()?);
        }
        Ok(true)
    })?;
    Ok(union.finish())
}

/// See [`super::SeriesIndex::witnesses`].
pub(super) fn witnesses<V: View>(
    view: &V,
    terms: Terms<'_>,
    within: Option<&RoaringBitmap>,
    wanted: &dyn Fn(&str) -> bool,
) -> Result<Witnesses, IndexError> {
    let Terms::ValuesOf(name) = terms else { return last_of_names(view, within, wanted) };
    let Some(name) = view.name(name)? else { return Ok(Witnesses::default()) };
    let n_values = view.values(name)? as u64;
    let Some(few) = within.filter(|set| set.len() * V::PAIRS_COST < n_values) else {
        return view.last_of_values(name, within, wanted);
    };
    let mut found = Witnesses::default();
    for (value, series) in last_by_pairs(view, few, |(of, value)| (*of == name).then_some(*value))? {
        let value = view.value(name, value)?;
        found.add(&value, wanted(&value).then_some(series));
    }
    Ok(found)
}

/// The `wanted` names, each with a series that has it, of those `within`.
fn last_of_names<V: View>(
    view: &V,
    within: Option<&RoaringBitmap>,
    wanted: &dyn Fn(&str) -> bool,
) -> Result<Witnesses, IndexError> {
    let few = within.filter(|set| set.len() <= 1024);
    let last = few.map(|set| last_by_pairs(view, set, |(name, _)| Some(*name))).transpose()?;
    let mut found = Witnesses::default();
    for (number, name) in names(view)?.into_iter().filter(|(_, name)| wanted(name)) {
        let mut series = last.as_ref().and_then(|last| last.get(&number).copied());
        if last.is_none() {
            view.visit_values(number, "", &mut |_, ids| {
                series = witness(&ids()?, within);
                Ok(series.is_none())
            })?;
        }
        found.add(&name, series);
    }
    Ok(found)
}

fn witness(ids: &Ids<'_>, within: Option<&RoaringBitmap>) -> Option<u32> {
    within.map_or_else(|| ids.last(), |set| ids.last_among(set))
}

/// Where series are `few`, their pairs tell: the last series for each `number` of a pair.
fn last_by_pairs<V: View>(
    view: &V,
    few: &RoaringBitmap,
    number: impl Fn(&(u32, u32)) -> Option<u32>,
) -> Result<HashMap<u32, u32>, IndexError> {
    let mut last = HashMap::new();
    view.visit_pairs(few, &mut |ordinal, pairs| {
        last.extend(pairs.iter().filter_map(&number).map(|number| (number, ordinal)));
        Ok(true)
    })?;
    Ok(last)
}

/// See [`super::SeriesIndex::having`].
pub(super) fn having<V: View>(view: &V, terms: Terms<'_>, term: &str) -> Result<RoaringBitmap, IndexError> {
    let (name, value) = match terms {
        Terms::Names => (term, None),
        Terms::ValuesOf(name) => (name, Some(term)),
    };
    let Some(name) = view.name(name)? else { return Ok(RoaringBitmap::new()) };
    if let Some(value) = value {
        return Ok(view.find(name, value)?.map(Ids::into_bitmap).unwrap_or_default());
    }
    let mut union = Union::within(None);
    view.visit_values(name, "", &mut |_, ids| {
        union.add(&ids()?);
        Ok(true)
    })?;
    Ok(union.finish())
}

/// All names with their numbers, ascending.
fn names<V: View>(view: &V) -> Result<Vec<(u32, String)>, IndexError> {
    let mut names = Vec::new();
    view.visit_names(&mut |number, name| names.push((number, name.to_owned())))?;
    Ok(names)
}

/// Names and values of all series; values that are too many for it are not read.
pub(super) fn digest<V: View>(view: &V) -> Result<Digest, IndexError> {
    let mut digest = Digest::default();
    for (number, name) in names(view)? {
        let are_few = view.values(number)? <= Digest::most_values(&name);
        let values = are_few.then(|| witnesses(view, Terms::ValuesOf(&name), None, &|_| true)).transpose()?;
        digest.add(name, values.map(|values| values.terms.iter().map(str::to_owned).collect()));
    }
    Ok(digest)
}

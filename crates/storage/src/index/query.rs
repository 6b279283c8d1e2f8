//! Evaluates matchers and label name and value queries, on both in-memory and sealed indexes.
//!
//! Semantics are those of Prometheus (`tsdb/querier.go`, `PostingsForMatchers`): series that
//! satisfy every matcher, where an absent label is the empty string.

use std::borrow::Cow;

use hashbrown::HashMap;
use model::digest::Digest;
use model::seam::Terms;
use model::{MatchOp, Matcher};
use roaring::RoaringBitmap;

use super::postings::{PostingsUnion, PostingsView, collect_ids_into_bitmap};
use super::{IndexError, TermsWithSeries};

/// A callback that receives a label value and a function that loads its postings. Returns whether
/// to continue.
pub(super) type ValueVisitor<'a, 'i> = dyn FnMut(&str, &dyn Fn() -> Result<PostingsView<'i>, IndexError>) -> Result<bool, IndexError>
    + 'a;

/// A callback that receives a series' number in the index and its labels, as pairs of
/// index-specific name and value numbers ordered by name. Returns whether to continue.
pub(super) type PairsVisitor<'a> = dyn FnMut(u32, &[(u32, u32)]) -> Result<bool, IndexError> + 'a;

/// The low-level index access that the queries in this module need. Names and values are identified
/// by index-specific numbers.
pub(super) trait IndexView {
    /// The cost of reading one series' labels from the index, in units of the cost of matching one
    /// label value and merging its postings list. Queries use it to choose the cheaper way to apply
    /// a matcher.
    const PAIRS_COST: u64;
    /// Returns the ordinals (index-specific numbers) of all series in the label index.
    fn all_series_ordinals(&self) -> &RoaringBitmap;
    /// Returns the number that identifies the label `name` in this index, or `None` if no series
    /// has the label.
    fn find_label_name_number(&self, name: &str) -> Result<Option<u32>, IndexError>;
    /// Visits all label names in ascending order.
    fn visit_label_names(&self, visit: &mut dyn FnMut(u32, &str)) -> Result<(), IndexError>;
    /// Returns how many distinct values the label with the number `name` has.
    fn label_value_count(&self, name: u32) -> Result<usize, IndexError>;
    /// Returns the series that have this label pair.
    fn find_postings(&self, name: u32, value: &str)
    -> Result<Option<PostingsView<'_>>, IndexError>;
    /// Visits the values of label `name` that start with `prefix`, in mostly ascending order.
    fn visit_label_values<'s>(
        &'s self,
        name: u32,
        prefix: &str,
        visit: &mut ValueVisitor<'_, 's>,
    ) -> Result<(), IndexError>;
    /// Visits at least those values of label `name` that contain `substring`.
    fn visit_values_that_may_contain<'s>(
        &'s self,
        name: u32,
        _substring: &str,
        visit: &mut ValueVisitor<'_, 's>,
    ) -> Result<(), IndexError> {
        self.visit_label_values(name, "", visit)
    }
    /// Returns the values of the label `name` that pass `is_wanted`, each with the highest-numbered
    /// series that has it. If `within` is set, only those series are considered.
    fn label_values_with_highest_series_ordinal(
        &self,
        name: u32,
        within: Option<&RoaringBitmap>,
        is_wanted: &dyn Fn(&str) -> bool,
    ) -> Result<TermsWithSeries, IndexError> {
        let mut found = TermsWithSeries::default();
        self.visit_label_values(name, "", &mut |value, ids| {
            if is_wanted(value) {
                found.add_label_name_or_value(
                    value,
                    highest_series_ordinal_in_postings(&ids()?, within),
                );
            }
            Ok(true)
        })?;
        Ok(found)
    }
    /// Returns how many of the values of the label `name` are visited in ascending order, before
    /// the others.
    fn sorted_value_count(&self, name: u32) -> Result<usize, IndexError> {
        self.label_value_count(name)
    }
    /// Visits the values of the label `name` that follow the sorted ones.
    fn visit_unsorted_values<'s>(
        &'s self,
        _name: u32,
        _visit: &mut ValueVisitor<'_, 's>,
    ) -> Result<(), IndexError> {
        Ok(())
    }
    /// Returns the label name for a name number from [`Self::visit_series_label_pairs`].
    fn label_name_text(&self, name: u32) -> Result<&str, IndexError>;
    /// Returns the label value for a value number from [`Self::visit_series_label_pairs`].
    fn label_value_text(&self, name: u32, value: u32) -> Result<Cow<'_, str>, IndexError>;
    /// Visits the label pairs of each existing series in `within`, in ascending order of ordinals.
    fn visit_series_label_pairs(
        &self,
        within: &RoaringBitmap,
        visit: &mut PairsVisitor<'_>,
    ) -> Result<(), IndexError>;
}

/// The label values that a matcher's string or regular expression can match, ignoring any negation.
enum ValueBound<'m> {
    /// The matcher is `=` or `!=`, so only its own value matches.
    One,
    /// The regular expression matches exactly the listed label values.
    Set(&'m [String]),
    /// The regular expression matches only label values with this prefix.
    Prefix(&'m str),
    /// The regular expression matches every label value, and the empty string.
    Anything,
}

fn matchable_label_values(matcher: &Matcher) -> ValueBound<'_> {
    match matcher.regex() {
        None => ValueBound::One,
        Some(regex) if regex.matches_any_string() => ValueBound::Anything,
        Some(regex) => match regex.matching_literal_set() {
            Some(set) => ValueBound::Set(set),
            None => ValueBound::Prefix(regex.literal_prefix()),
        },
    }
}

/// Returns the series that satisfy all matchers.
pub(super) fn select_series_by_matchers<V: IndexView>(
    view: &V,
    matchers: &[Matcher],
) -> Result<RoaringBitmap, IndexError> {
    let mut equal: Vec<PostingsView<'_>> = Vec::new();
    let mut requiring_label: Vec<(&Matcher, u32)> = Vec::new();
    let mut matching_empty: Vec<(&Matcher, u32)> = Vec::new();
    for matcher in matchers {
        let matches_empty = matcher.matches_empty();
        let Some(name) = view.find_label_name_number(matcher.name())? else {
            if matches_empty {
                continue;
            }
            return Ok(RoaringBitmap::new());
        };
        if matches_empty {
            matching_empty.push((matcher, name));
        } else if matcher.match_op() == MatchOp::Equal {
            let Some(ids) = view.find_postings(name, matcher.value())? else {
                return Ok(RoaringBitmap::new());
            };
            equal.push(ids);
        } else {
            requiring_label.push((matcher, name));
        }
    }

    equal.sort_by_key(PostingsView::len);
    let mut equal = equal.into_iter();
    let mut result: Option<RoaringBitmap> = match (equal.next(), equal.next()) {
        (Some(PostingsView::Many(a)), Some(PostingsView::Many(b))) => Some(&*a & &*b),
        (Some(a), Some(b)) => Some(b.intersect(&a.into_bitmap())),
        (Some(a), None) => Some(a.into_bitmap()),
        (None, _) => None,
    };
    for ids in equal {
        result = result.map(|set| ids.intersect(&set));
    }

    for (matcher, name) in requiring_label {
        result = Some(match result {
            Some(set) if set.is_empty() => return Ok(set),
            Some(set)
                if is_matching_per_series_cheaper_than_postings(view, &set, matcher, name)? =>
            {
                filter_series_by_matcher(view, &set, matcher, name)?
            }
            Some(set) => select_series_by_label_value(view, matcher, name, true, Some(&set))?,
            None => select_series_by_label_value(view, matcher, name, true, None)?,
        });
    }

    let mut result = result.unwrap_or_else(|| view.all_series_ordinals().clone());
    for (matcher, name) in matching_empty {
        if result.is_empty() {
            break;
        }
        if matcher.match_op() == MatchOp::NotEqual {
            if let Some(ids) = view.find_postings(name, matcher.value())? {
                ids.subtract_from_bitmap(&mut result);
            }
        } else if matches!(matchable_label_values(matcher), ValueBound::Anything) {
            // `=~".*"` excludes no series.
        } else if is_matching_per_series_cheaper_than_postings(view, &result, matcher, name)? {
            result = filter_series_by_matcher(view, &result, matcher, name)?;
        } else {
            result -= select_series_by_label_value(view, matcher, name, false, Some(&result))?;
        }
    }
    Ok(result)
}

fn is_matching_per_series_cheaper_than_postings<V: IndexView>(
    view: &V,
    set: &RoaringBitmap,
    matcher: &Matcher,
    name: u32,
) -> Result<bool, IndexError> {
    let cost = set.len() * V::PAIRS_COST;
    let n_values = view.label_value_count(name)? as u64;
    let values = match matchable_label_values(matcher) {
        ValueBound::One => 1,
        ValueBound::Set(values) => values.len() as u64,
        // Count the label values with the prefix only if the result could change the choice.
        // Counting may compare the prefix with every unsorted value, which is not worth it when
        // only a handful of series are to be filtered.
        ValueBound::Prefix(prefix)
            if !prefix.is_empty() && (cost..cost * 32).contains(&n_values) =>
        {
            let mut count = 0;
            view.visit_label_values(name, prefix, &mut |_, _| {
                count += 1;
                Ok(count <= cost)
            })?;
            count
        }
        ValueBound::Anything | ValueBound::Prefix(_) => n_values,
    };
    Ok(cost < values)
}

/// Returns the series in `set` that satisfy the matcher, testing each series separately.
fn filter_series_by_matcher<V: IndexView>(
    view: &V,
    set: &RoaringBitmap,
    matcher: &Matcher,
    name: u32,
) -> Result<RoaringBitmap, IndexError> {
    let mut match_cache: HashMap<u32, bool> = HashMap::with_capacity(set.len().min(1024) as usize);
    let matches_empty = matcher.matches_empty();
    let mut result = Vec::new();

    view.visit_series_label_pairs(set, &mut |ordinal, pairs| {
        let is_match = match pairs.iter().find(|(n, _)| *n == name) {
            None => matches_empty,
            Some((_, value)) => match match_cache.get(value) {
                Some(is_match) => *is_match,
                None => {
                    let is_match = matcher.matches(&view.label_value_text(name, *value)?);
                    match_cache.insert(*value, is_match);
                    is_match
                }
            },
        };
        if is_match {
            result.push(ordinal);
        }
        Ok(true)
    })?;
    Ok(collect_ids_into_bitmap(result.iter().copied()))
}

/// Returns the series (among those `within`, if set) that have a value of the label `name` that the
/// matcher accepts, or one that it rejects if `should_match` is false.
fn select_series_by_label_value<V: IndexView>(
    view: &V,
    matcher: &Matcher,
    name: u32,
    should_match: bool,
    within: Option<&RoaringBitmap>,
) -> Result<RoaringBitmap, IndexError> {
    let mut union = PostingsUnion::new(within);
    let negated = matches!(matcher.match_op(), MatchOp::NotEqual | MatchOp::NotRegex);
    // True if the label values to select are those that equal the matcher's string or match its
    // regular expression; false if they are all the others.
    let wants_expression_matches = negated != should_match;

    let (prefix, accepts_all) = match matchable_label_values(matcher) {
        ValueBound::Set(values) if wants_expression_matches => {
            for value in values {
                if let Some(ids) = view.find_postings(name, value)? {
                    union.add_postings(&ids);
                }
            }
            return Ok(union.into_union_bitmap());
        }
        ValueBound::Prefix(prefix) if wants_expression_matches => (prefix, false),
        ValueBound::Anything if wants_expression_matches => ("", true),
        ValueBound::One | ValueBound::Set(_) | ValueBound::Prefix(_) | ValueBound::Anything => {
            ("", false)
        }
    };

    let add_if_selected: &mut ValueVisitor<'_, '_> = &mut |value, ids| {
        if accepts_all || matcher.matches(value) == should_match {
            union.add_postings(&ids()?);
        }
        Ok(true)
    };
    match (matcher.regex()).map_or("", |regex| regex.required_substring()) {
        substring if wants_expression_matches && prefix.is_empty() && !substring.is_empty() => {
            view.visit_values_that_may_contain(name, substring, add_if_selected)?;
        }
        _ => view.visit_label_values(name, prefix, add_if_selected)?,
    }
    Ok(union.into_union_bitmap())
}

/// Returns the label names or values that pass `is_wanted`, each with a series that has it.
/// Implements [`super::SeriesIndex::find_label_names_or_values`].
pub(super) fn find_label_names_or_values_with_example_series<V: IndexView>(
    view: &V,
    terms: Terms<'_>,
    within: Option<&RoaringBitmap>,
    is_wanted: &dyn Fn(&str) -> bool,
) -> Result<TermsWithSeries, IndexError> {
    let Terms::ValuesOf(name) = terms else {
        return label_names_with_example_series(view, within, is_wanted);
    };
    let Some(name) = view.find_label_name_number(name)? else {
        return Ok(TermsWithSeries::default());
    };
    let n_values = view.label_value_count(name)? as u64;
    let Some(small_set) = within.filter(|set| set.len() * V::PAIRS_COST < n_values) else {
        return view.label_values_with_highest_series_ordinal(name, within, is_wanted);
    };

    let mut found = TermsWithSeries::default();
    for (value, series) in
        highest_series_ordinal_per_label(view, small_set, |(pair_name, value)| {
            (*pair_name == name).then_some(*value)
        })?
    {
        let value = view.label_value_text(name, value)?;
        found.add_label_name_or_value(&value, is_wanted(&value).then_some(series));
    }
    Ok(found)
}

/// Implements [`super::SeriesIndex::first_label_values`].
pub(super) fn first_label_values<V: IndexView>(
    view: &V,
    name: &str,
    within: Option<&RoaringBitmap>,
    count: usize,
) -> Result<TermsWithSeries, IndexError> {
    let Some(number) = view.find_label_name_number(name)? else {
        return Ok(TermsWithSeries::default());
    };
    let mut found = TermsWithSeries::default();

    // If the values of `within` are spread evenly, this many are visited to find `count` of them.
    let n_values = view.label_value_count(number)? as u64;
    let visits = |set: &RoaringBitmap| {
        n_values.min(n_values.saturating_mul(count as u64) / set.len().max(1))
    };
    if let Some(set) = within.filter(|set| set.len() * V::PAIRS_COST < visits(set)) {
        let value_of = |(name, value): &(u32, u32)| (*name == number).then_some(*value);
        for (value, series) in highest_series_ordinal_per_label(view, set, value_of)? {
            found.add_label_name_or_value(&view.label_value_text(number, value)?, Some(series));
        }
    } else {
        let add = |found: &mut TermsWithSeries, value: &str, ids: PostingsView<'_>| {
            found.add_label_name_or_value(value, highest_series_ordinal_in_postings(&ids, within));
        };
        let mut sorted = 0..view.sorted_value_count(number)?;
        view.visit_label_values(number, "", &mut |value, ids| {
            let goes_on = sorted.next().is_some() && found.series.len() < count;
            if goes_on {
                add(&mut found, value, ids()?);
            }
            Ok(goes_on)
        })?;
        let last = (found.terms.iter().nth(count.saturating_sub(1))).map(str::to_owned);
        view.visit_unsorted_values(number, &mut |value, ids| {
            if last.as_deref().is_none_or(|last| value < last) {
                add(&mut found, value, ids()?);
            }
            Ok(true)
        })?;
    }

    // Most are in order already, which a stable sort makes use of.
    let mut first = Vec::from_iter(found.terms.iter().zip(found.series));
    first.sort_by_key(|(value, _)| *value);
    first.truncate(count);
    Ok(TermsWithSeries {
        terms: first.iter().map(|(value, _)| *value).collect(),
        series: first.iter().map(|(_, series)| *series).collect(),
    })
}

/// Returns the label names that pass `is_wanted`, each with a series that has it (among those
/// `within`, if set).
fn label_names_with_example_series<V: IndexView>(
    view: &V,
    within: Option<&RoaringBitmap>,
    is_wanted: &dyn Fn(&str) -> bool,
) -> Result<TermsWithSeries, IndexError> {
    let small_set = within.filter(|set| set.len() <= 1024);
    let last_by_name = small_set
        .map(|set| highest_series_ordinal_per_label(view, set, |(name, _)| Some(*name)))
        .transpose()?;

    let mut found = TermsWithSeries::default();
    for (number, name) in sorted_label_names(view)?
        .into_iter()
        .filter(|(_, name)| is_wanted(name))
    {
        let mut series = last_by_name
            .as_ref()
            .and_then(|last_by_name| last_by_name.get(&number).copied());
        if last_by_name.is_none() {
            view.visit_label_values(number, "", &mut |_, ids| {
                series = highest_series_ordinal_in_postings(&ids()?, within);
                Ok(series.is_none())
            })?;
        }
        found.add_label_name_or_value(&name, series);
    }
    Ok(found)
}

fn highest_series_ordinal_in_postings(
    ids: &PostingsView<'_>,
    within: Option<&RoaringBitmap>,
) -> Option<u32> {
    within.map_or_else(
        || ids.last(),
        |set| ids.last_series_ordinal_in_intersection(set),
    )
}

/// Reads the labels of each series in `small_set`. `key_of` maps a label pair to a key, such as its
/// name or value; returns the highest-numbered series for each key.
fn highest_series_ordinal_per_label<V: IndexView>(
    view: &V,
    small_set: &RoaringBitmap,
    key_of: impl Fn(&(u32, u32)) -> Option<u32>,
) -> Result<HashMap<u32, u32>, IndexError> {
    let mut last = HashMap::new();
    view.visit_series_label_pairs(small_set, &mut |ordinal, pairs| {
        last.extend(
            pairs
                .iter()
                .filter_map(&key_of)
                .map(|number| (number, ordinal)),
        );
        Ok(true)
    })?;
    Ok(last)
}

/// Returns the series that have the label name or value `term`. Implements
/// [`super::SeriesIndex::series_with_label_name_or_value`].
pub(super) fn series_with_label_name_or_value<V: IndexView>(
    view: &V,
    terms: Terms<'_>,
    term: &str,
) -> Result<RoaringBitmap, IndexError> {
    let (name, value) = match terms {
        Terms::Names => (term, None),
        Terms::ValuesOf(name) => (name, Some(term)),
    };
    let Some(name) = view.find_label_name_number(name)? else {
        return Ok(RoaringBitmap::new());
    };
    if let Some(value) = value {
        return Ok(view
            .find_postings(name, value)?
            .map(PostingsView::into_bitmap)
            .unwrap_or_default());
    }

    let mut union = PostingsUnion::new(None);
    view.visit_label_values(name, "", &mut |_, ids| {
        union.add_postings(&ids()?);
        Ok(true)
    })?;
    Ok(union.into_union_bitmap())
}

/// Returns all label names with their numbers, in ascending order.
fn sorted_label_names<V: IndexView>(view: &V) -> Result<Vec<(u32, String)>, IndexError> {
    let mut names = Vec::new();
    view.visit_label_names(&mut |number, name| names.push((number, name.to_owned())))?;
    Ok(names)
}

/// Returns a digest of all label names and values. The values of a name are not read if they exceed
/// the digest's limit.
pub(super) fn summarize_label_names_and_values<V: IndexView>(
    view: &V,
) -> Result<Digest, IndexError> {
    let mut digest = Digest::default();
    for (number, name) in sorted_label_names(view)? {
        let is_within_limit =
            view.label_value_count(number)? <= Digest::max_listed_label_values(&name);
        let values = is_within_limit
            .then(|| {
                find_label_names_or_values_with_example_series(
                    view,
                    Terms::ValuesOf(&name),
                    None,
                    &|_| true,
                )
            })
            .transpose()?;
        digest.add_label_values(
            name,
            values.map(|values| values.terms.iter().map(str::to_owned).collect()),
        );
    }
    Ok(digest)
}

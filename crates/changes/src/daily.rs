//! Finds the changes that also happened at the same time on the previous days.

use std::collections::{BTreeMap, BTreeSet};

use model::{METRIC_NAME, Matcher};
use query::QueryError;

use crate::curve::Group;
use crate::describe::{Candidate, matches_all};
use crate::entity::{Directory, names_object};
use crate::family::{Family, group_rows};
use crate::grid::Grid;
use crate::reader::Reader;
use crate::scope::{Selector, any_of};
use crate::shift::{Curve, Shift};
use crate::table::{MetricTypes, Table};
use crate::targets::Targets;

/// Returns whether `earlier`, a curve of another day, has moved at least half as far in the steps
/// of `shift`, or `None` if it has no values.
pub(crate) fn has_recurred(shift: &Shift, earlier: &Curve, grid: &Grid) -> Option<bool> {
    let (before, after) = earlier.levels(shift, grid)?;
    Some((after - before) / (shift.after - shift.before) >= 0.5)
}

/// Whether what happened one and two days ago makes a change daily. One day suffices only if there
/// are no older samples, because an incident can repeat too.
pub(crate) fn is_daily(yesterday: Option<bool>, day_before: Option<bool>) -> bool {
    yesterday == Some(true) && day_before != Some(false)
}

pub(crate) const COMPARE: &str = "compare with the previous days";

/// Returns for each candidate whether it is daily.
pub(crate) async fn find_daily(
    reader: &mut Reader<'_>,
    candidates: &[Candidate],
    grid: &Grid,
    types: &MetricTypes,
) -> Result<Vec<bool>, QueryError> {
    let all = Vec::from_iter(candidates.iter().cloned().enumerate());
    let yesterday = compare_with_day(reader, all.clone(), grid.days_earlier(1), types).await?;
    let recurring = all
        .into_iter()
        .filter(|it| yesterday.get(&it.0) == Some(&true));
    let recurring = recurring.collect();
    let day_before = compare_with_day(reader, recurring, grid.days_earlier(2), types).await?;
    let verdict = |it| is_daily(yesterday.get(&it).copied(), day_before.get(&it).copied());
    Ok((0..candidates.len()).map(verdict).collect())
}

/// Returns, by their numbers, whether the candidates with samples in `grid` have recurred there.
async fn compare_with_day(
    reader: &mut Reader<'_>,
    candidates: Vec<(usize, Candidate)>,
    grid: Grid,
    types: &MetricTypes,
) -> Result<BTreeMap<usize, bool>, QueryError> {
    if candidates.is_empty() {
        return Ok(BTreeMap::new());
    }
    let selectors = selectors_of(candidates.iter().map(|it| &it.1));
    let table = reader.new_table(grid, types.clone(), BTreeSet::new());
    let table = reader.read_into(table, &selectors).await?;
    let mut directory = Directory::default();
    let needs = Directory::needs_of(table.rows().map(|it| &it.labels));
    Box::pin(directory.load(reader, needs, &[], grid.whole_range())).await?;
    let compare = move |budget: &model::seam::QueryBudget| {
        let Table { metrics, clues, .. } = table;
        let targets = Targets::new(
            metrics.values().flat_map(|it| &it.rows),
            &clues,
            &directory,
            &grid,
        );
        let mut verdicts = BTreeMap::new();
        for (key, rows) in group_rows(metrics, &directory) {
            budget.check_cancellation_and_limits()?;
            let own = Vec::from_iter(candidates.iter().filter(|it| it.1.family == key));
            if own.is_empty() {
                continue;
            }
            let family = Family::new(key, rows, &targets, &grid, false);
            for (number, candidate) in own {
                let group = same_group(&family, candidate);
                let curve = family.totals(&group, &grid).curve(candidate.change.measure);
                let verdict = has_recurred(&candidate.shift, &curve, &grid);
                verdicts.extend(verdict.map(|verdict| (*number, verdict)));
            }
        }
        Ok(verdicts)
    };
    let verdicts = reader.compute(compare).await;
    reader.release_results();
    verdicts
}

/// Returns one selector for each service. It includes `up`, which shows whether an absent series
/// was absent or unobserved.
fn selectors_of<'c>(candidates: impl Iterator<Item = &'c Candidate>) -> Vec<Selector> {
    let mut names_by_job: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for Candidate { family, .. } in candidates {
        let names = names_by_job.entry(family.0.get("job").unwrap_or(""));
        let names = names.or_insert_with(|| BTreeSet::from(["up".to_owned()]));
        let suffixes = family.1.suffixes();
        names.extend(
            suffixes
                .iter()
                .map(|it| family.0.metric_name().to_owned() + it),
        );
    }
    let to_selector = |(job, names): (&&str, &BTreeSet<String>)| {
        let names = any_of(METRIC_NAME, names.iter().map(String::as_str))?;
        Some(vec![names, Matcher::equal("job", *job)])
    };
    names_by_job.iter().filter_map(to_selector).collect()
}

/// Returns the members that match a candidate of another day. If its replicas did not exist then,
/// all replicas stand for them.
fn same_group(family: &Family<'_>, candidate: &Candidate) -> Group {
    let matching = |matchers: &[&Matcher]| {
        let matches =
            |it: &usize| matches_all(matchers.iter().copied(), &family.members[*it].labels);
        Vec::from_iter((0..family.members.len()).filter(matches))
    };
    let mut matchers = Vec::from_iter(&candidate.matchers);
    if matching(&matchers).is_empty() {
        matchers.retain(|matcher| {
            let mut dimensions = family.dimensions.iter();
            let is_of_replica = dimensions.any(|it| it.name == matcher.name() && it.is_of_replica);
            !is_of_replica && !names_object(matcher.name())
        });
    }
    Group {
        members: matching(&matchers),
        is_per_replica: candidate.is_per_replica,
    }
}

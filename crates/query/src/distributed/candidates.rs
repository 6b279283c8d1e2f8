//! Finds the shards that a query may need, from the matchers and time range of each of its
//! selectors.
//!
//! Each time range is an upper bound of the range that the evaluation reads. Time ranges matter
//! only if the shard map has several versions.

use model::seam::ShardReader;
use model::{Matcher, ShardId, StepGrid, TenantId, TimeRange};
use promql::ast::{At, Expr, ExprKind, Extended, Modifiers, Selector};
use promql::functions::Action;

use super::tenant_union::split_selector_by_tenant;

/// The inclusive range of evaluation times of a subexpression, in ms.
#[derive(Clone, Copy, Debug)]
struct EvalWindow {
    start: i64,
    end: i64,
}

/// The matchers of one selector and the time range that it may read.
#[derive(Debug)]
pub(crate) struct SelectorScope<'a> {
    pub(crate) matchers: &'a [Matcher],
    pub(crate) range: TimeRange,
}

struct ScopeCollector<'a> {
    grid: StepGrid,
    end_ms: i64,
    lookback_ms: i64,
    subquery_step_ms: i64,
    scopes: Vec<SelectorScope<'a>>,
}

/// Returns the matchers and time range of each selector in `expr`.
pub(crate) fn selector_matchers_and_time_ranges(
    expr: &Expr,
    grid: StepGrid,
    end_ms: i64,
    lookback_ms: i64,
    subquery_step_ms: i64,
) -> Vec<SelectorScope<'_>> {
    let mut collector = ScopeCollector {
        grid,
        end_ms,
        lookback_ms,
        subquery_step_ms,
        scopes: Vec::new(),
    };
    collector.collect_selectors_in_expr(
        expr,
        Some(EvalWindow {
            start: grid.start,
            end: end_ms.max(grid.last_step_time()),
        }),
    );
    collector.scopes
}

/// Returns the shards that may hold series of any of `scopes`, sorted and deduplicated.
pub(crate) fn candidate_shards_for_selectors(
    reader: &dyn ShardReader,
    tenant: &TenantId,
    scopes: &[SelectorScope<'_>],
) -> Vec<ShardId> {
    let shards_of_scope = |scope: &SelectorScope<'_>| {
        if !tenant.is_union() {
            return reader.shards_for_selector(tenant, scope.matchers, scope.range);
        }
        let (members, matchers) = split_selector_by_tenant(tenant, scope.matchers);
        members
            .iter()
            .flat_map(|member| reader.shards_for_selector(member, &matchers, scope.range))
            .collect()
    };
    let mut shards: Vec<ShardId> = scopes.iter().flat_map(shards_of_scope).collect();
    shards.sort_unstable();
    shards.dedup();
    shards
}

/// Returns the smallest time range that covers all `scopes`.
pub(crate) fn time_range_covering_selectors(scopes: &[SelectorScope<'_>]) -> TimeRange {
    let after = scopes
        .iter()
        .map(|scope| scope.range.after)
        .min()
        .unwrap_or(0);
    let until = scopes
        .iter()
        .map(|scope| scope.range.until)
        .max()
        .unwrap_or(0);
    TimeRange { after, until }
}

impl<'a> ScopeCollector<'a> {
    /// Collects the selectors in `expr`. A `window` of `None` means that the evaluation times are
    /// unknown, so any time may be read.
    fn collect_selectors_in_expr(&mut self, expr: &'a Expr, window: Option<EvalWindow>) {
        match &expr.kind {
            ExprKind::Number { .. } | ExprKind::String(_) | ExprKind::Bytes(_) => {}
            ExprKind::Selector(selector) => {
                self.record_selector_time_range(selector, window, Some(0))
            }
            ExprKind::Matrix(matrix) => {
                let range = matrix.range_expr.is_none().then_some(matrix.range_ms);
                self.record_selector_time_range(&matrix.selector, window, range);
            }
            ExprKind::Subquery(subquery) => {
                let step = if subquery.step_ms == 0 {
                    self.subquery_step_ms
                } else {
                    subquery.step_ms
                };
                let has_fixed_durations =
                    subquery.range_expr.is_none() && subquery.step_expr.is_none();
                let inner = self
                    .apply_offset_and_at_modifiers(window, &subquery.modifiers)
                    .filter(|_| has_fixed_durations)
                    .map(|shifted| EvalWindow {
                        start: shifted
                            .start
                            .saturating_sub(subquery.range_ms)
                            .saturating_sub(step),
                        end: shifted.end,
                    });
                self.collect_selectors_in_expr(&subquery.expr, inner);
            }
            ExprKind::Call(call) => {
                for arg in &call.args {
                    self.collect_selectors_in_expr(arg, window);
                }
                if call.function.action == Action::Info {
                    // `info()` reads series that no selector of the query names.
                    self.scopes.push(SelectorScope {
                        matchers: &[],
                        range: TimeRange::ALL,
                    });
                }
            }
            ExprKind::Aggregate(aggregate) => {
                self.collect_selectors_in_expr(&aggregate.expr, window);
                if let Some(param) = &aggregate.param {
                    self.collect_selectors_in_expr(param, window);
                }
            }
            ExprKind::Binary(binary) => {
                self.collect_selectors_in_expr(&binary.lhs, window);
                self.collect_selectors_in_expr(&binary.rhs, window);
            }
            ExprKind::Unary(_, inner) | ExprKind::Paren(inner) => {
                self.collect_selectors_in_expr(inner, window)
            }
        }
    }

    fn record_selector_time_range(
        &mut self,
        selector: &'a Selector,
        window: Option<EvalWindow>,
        range_ms: Option<i64>,
    ) {
        let range = match (
            self.apply_offset_and_at_modifiers(window, &selector.modifiers),
            range_ms,
        ) {
            (Some(shifted), Some(range_ms)) => {
                let lookback_span_ms = range_ms.saturating_add(self.lookback_ms);
                let lookahead_ms = if selector.extended == Extended::None {
                    0
                } else {
                    self.lookback_ms
                };
                TimeRange {
                    after: shifted
                        .start
                        .saturating_sub(lookback_span_ms)
                        .saturating_sub(1),
                    until: shifted.end.saturating_add(lookahead_ms),
                }
            }
            _ => TimeRange::ALL,
        };
        self.scopes.push(SelectorScope {
            matchers: &selector.matchers,
            range,
        });
    }

    fn apply_offset_and_at_modifiers(
        &self,
        window: Option<EvalWindow>,
        modifiers: &Modifiers,
    ) -> Option<EvalWindow> {
        if modifiers.offset_expr.is_some() {
            return None;
        }
        let base = match modifiers.at {
            None => window?,
            Some(At::Time(time)) => EvalWindow {
                start: time,
                end: time,
            },
            Some(At::Start) => EvalWindow {
                start: self.grid.start,
                end: self.grid.start,
            },
            Some(At::End) => EvalWindow {
                start: self.end_ms,
                end: self.end_ms,
            },
        };
        let offset = modifiers.offset_ms;
        Some(EvalWindow {
            start: base.start.saturating_sub(offset),
            end: base.end.saturating_sub(offset),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_selector_ranges(text: &str, expected: &[(i64, i64)]) {
        let expr = promql::parse(text, &promql::ParseOptions::default()).unwrap();
        let grid = StepGrid::for_range_query(1_000_000, 2_000_000, 10_000);
        let scopes = selector_matchers_and_time_ranges(&expr, grid, 2_000_000, 300_000, 60_000);
        let actual: Vec<(i64, i64)> = scopes
            .iter()
            .map(|scope| (scope.range.after + 1, scope.range.until))
            .collect();
        assert_eq!(actual, expected, "{text}");
    }

    #[test]
    fn selector_time_ranges_cover_all_samples_that_a_query_reads() {
        assert_selector_ranges("up", &[(700_000, 2_000_000)]);
        assert_selector_ranges(
            "rate(x[1m]) + up offset 1m",
            &[(640_000, 2_000_000), (640_000, 1_940_000)],
        );
        assert_selector_ranges("x @ 500", &[(200_000, 500_000)]);
        assert_selector_ranges("x @ end() offset -1m", &[(1_760_000, 2_060_000)]);
        assert_selector_ranges(
            "max_over_time(x[10m:1m] offset 1m)",
            &[(-20_000, 1_940_000)],
        );
        assert_selector_ranges("1 + 2", &[]);
    }
}

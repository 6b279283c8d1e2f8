//! Resolves region matchers in the selectors of operations that affect only the local cluster:
//! deletions, rules and rule backfill.
//!
//! Stored series have no [`REGION_LABEL`], so storage would consider `__region__!="eu"` true in eu.
//! Such matchers are resolved here.

use model::{MatchOp, Matcher};
use promql::ast::{Expr, ExprKind};

use super::transport::REGION_LABEL;
use crate::error::QueryError;

/// The value of [`REGION_LABEL`] for the series of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalRegion {
    /// The local cluster is configured with, or listed under, the given region name.
    Named(String),
    /// The cluster has no region name and lists no regions.
    Unnamed,
    /// The cluster has no region name, and none of the regions that it lists is known to be this
    /// cluster.
    Unknown,
}

impl LocalRegion {
    /// Removes the region matchers from a selector. Fails unless they select this cluster.
    pub fn strip_region_matchers(&self, matchers: &mut Vec<Matcher>) -> Result<(), QueryError> {
        for matcher in matchers
            .iter()
            .filter(|matcher| matcher.name() == REGION_LABEL)
        {
            let description = match self {
                Self::Named(name) if matcher.matches(name) => continue,
                Self::Unnamed if matcher.matches_empty() => continue,
                Self::Named(name) => format!("which is region {name:?}"),
                Self::Unnamed | Self::Unknown => "which has no region name (--region)".to_owned(),
            };
            return Err(QueryError::Invalid(format!(
                "{matcher} does not select this cluster, {description}; local rules, their backfills and deletions never reach other regions (global rules belong in isobar.federation.rule_files)"
            )));
        }

        let before = matchers.len();
        matchers.retain(|matcher| matcher.name() != REGION_LABEL);
        if matchers.len() < before && matchers.iter().all(Matcher::matches_empty) {
            matchers.extend(Matcher::new(model::METRIC_NAME, MatchOp::NotEqual, ""));
        }
        Ok(())
    }

    /// Applies [`Self::strip_region_matchers`] to every selector of an expression.
    pub(crate) fn strip_region_matchers_in_expr(&self, expr: &mut Expr) -> Result<(), QueryError> {
        let mut pending = vec![expr];
        while let Some(expr) = pending.pop() {
            match &mut expr.kind {
                ExprKind::Selector(selector) => {
                    self.strip_region_matchers(&mut selector.matchers)?
                }
                ExprKind::Matrix(matrix) => {
                    self.strip_region_matchers(&mut matrix.selector.matchers)?
                }
                ExprKind::Subquery(subquery) => pending.push(&mut subquery.expr),
                ExprKind::Call(call) => pending.extend(&mut call.args),
                ExprKind::Aggregate(aggregate) => {
                    pending.extend(aggregate.param.iter_mut().chain([&mut aggregate.expr]))
                }
                ExprKind::Binary(binary) => pending.extend([&mut binary.lhs, &mut binary.rhs]),
                ExprKind::Unary(_, inner) | ExprKind::Paren(inner) => pending.push(inner),
                ExprKind::Number { .. } | ExprKind::String(_) | ExprKind::Bytes(_) => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_query_without_region_matchers(region: &LocalRegion, text: &str) -> Option<String> {
        let mut expr = promql::parse(text, &promql::ParseOptions::default()).unwrap();
        region
            .strip_region_matchers_in_expr(&mut expr)
            .ok()
            .map(|()| promql::prettify(&expr))
    }

    #[test]
    fn region_matchers_are_resolved_against_the_local_region_name() {
        let eu = LocalRegion::Named("eu".into());
        for (text, expected) in [
            ("up{__region__='eu',a='b'}", Some("up{a=\"b\"}")),
            ("{__region__=~'eu|us'}", Some("{__name__!=\"\"}")),
            (
                "topk(scalar(k{__region__!='us'}), -rate(a{__region__='eu'}[1m]))",
                Some("topk(scalar(k), -rate(a[1m]))"),
            ),
            ("up{__region__!='eu'}", None),
            ("up{__region__=''}", None),
            ("up or max_over_time((up{__region__='us'})[5m:])", None),
        ] {
            assert_eq!(
                format_query_without_region_matchers(&eu, text).as_deref(),
                expected,
                "{text}"
            );
        }

        assert_eq!(
            format_query_without_region_matchers(&LocalRegion::Unnamed, "up{__region__!='us'}")
                .as_deref(),
            Some("up")
        );
        assert_eq!(
            format_query_without_region_matchers(&LocalRegion::Unnamed, "up{__region__='us'}"),
            None
        );
        assert_eq!(
            format_query_without_region_matchers(&LocalRegion::Unknown, "up{__region__!='us'}"),
            None
        );
        assert_eq!(
            format_query_without_region_matchers(&LocalRegion::Unknown, "up").as_deref(),
            Some("up")
        );
    }
}

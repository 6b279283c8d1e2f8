//! Selectors of operations on the local cluster only: deletions, rules and rule backfill.
//!
//! Stored series have no [`REGION_LABEL`], so storage would consider `__region__!="eu"` true in eu. Such matchers are
//! resolved here.

use model::{MatchOp, Matcher};
use promql::ast::{Expr, ExprKind};

use super::transport::REGION_LABEL;
use crate::error::QueryError;

/// What [`REGION_LABEL`] is for the series of this cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalRegion {
    /// This value.
    Named(String),
    /// The cluster has no region name and lists no regions.
    Unnamed,
    /// It has no name, and none of the regions that it lists is known to be this cluster.
    Unknown,
}

impl LocalRegion {
    /// Takes the matchers on the region out of a selector. Fails unless they select this cluster.
    pub fn resolve(&self, matchers: &mut Vec<Matcher>) -> Result<(), QueryError> {
        for matcher in matchers.iter().filter(|matcher| matcher.name() == REGION_LABEL) {
            let this = match self {
                Self::Named(name) if matcher.matches(name) => continue,
                Self::Unnamed if matcher.matches_empty() => continue,
                Self::Named(name) => format!("which is region {name:?}"),
                Self::Unnamed | Self::Unknown => "which has no region name (--region)".to_owned(),
            };
            return Err(QueryError::Invalid(format!(
                "{matcher} does not select this cluster, {this}; local rules, their backfills and deletions never reach other regions (global rules belong in isobar.federation.rule_files)"
            )));
        }
        let before = matchers.len();
        matchers.retain(|matcher| matcher.name() != REGION_LABEL);
        if matchers.len() < before && matchers.iter().all(Matcher::matches_empty) {
            matchers.extend(Matcher::new(model::METRIC_NAME, MatchOp::NotEqual, ""));
        }
        Ok(())
    }

    /// The same for every selector of an expression.
    pub(crate) fn resolve_all(&self, expr: &mut Expr) -> Result<(), QueryError> {
        let mut open = vec![expr];
        while let Some(expr) = open.pop() {
            match &mut expr.kind {
                ExprKind::Selector(selector) => self.resolve(&mut selector.matchers)?,
                ExprKind::Matrix(matrix) => self.resolve(&mut matrix.selector.matchers)?,
                ExprKind::Subquery(subquery) => open.push(&mut subquery.expr),
                ExprKind::Call(call) => open.extend(&mut call.args),
                ExprKind::Aggregate(aggregate) => {
                    open.extend(aggregate.param.iter_mut().chain([&mut aggregate.expr]))
                }
                ExprKind::Binary(binary) => open.extend([&mut binary.lhs, &mut binary.rhs]),
                ExprKind::Unary(_, inner) | ExprKind::Paren(inner) => open.push(inner),
                ExprKind::Number { .. } | ExprKind::String(_) | ExprKind::Bytes(_) => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(region: &LocalRegion, text: &str) -> Option<String> {
        let mut expr = promql::parse(text, &promql::ParseOptions::default()).unwrap();
        region.resolve_all(&mut expr).ok().map(|()| promql::prettify(&expr))
    }

    #[test]
    fn matchers_on_the_region_are_decided_by_the_name_of_this_one() {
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
            assert_eq!(resolved(&eu, text).as_deref(), expected, "{text}");
        }
        assert_eq!(resolved(&LocalRegion::Unnamed, "up{__region__!='us'}").as_deref(), Some("up"));
        assert_eq!(resolved(&LocalRegion::Unnamed, "up{__region__='us'}"), None);
        assert_eq!(resolved(&LocalRegion::Unknown, "up{__region__!='us'}"), None);
        assert_eq!(resolved(&LocalRegion::Unknown, "up").as_deref(), Some("up"));
    }
}

//! Modifiers that may follow an expression: `[range]`, `[range:step]`, `offset`, `@`, `anchored`,
//! `smoothed`.

use super::{ErrorContext, ParseResult, Parser};
use crate::ast::{
    At, DurationExpr, DurationKind, Expr, ExprKind, Extended, MatrixSelector, Modifiers, Span,
    Subquery,
};
use crate::token::{Keyword, Kind, Word};

const RANGE: ErrorContext = ErrorContext::new(
    "subquery or range selector",
    "number, duration, step(), or range()",
);
const AFTER_RANGE: ErrorContext = ErrorContext::new("subquery or range", "\":\" or \"]\"");
const STEP: ErrorContext = ErrorContext::new(
    "subquery selector",
    "number, duration, step(), range(), or \"]\"",
);
const AFTER_STEP: ErrorContext = ErrorContext::new("subquery selector", "\"]\"");
const OFFSET: ErrorContext = ErrorContext::new("offset", "number, duration, step(), or range()");
const AT: ErrorContext = ErrorContext::new("@", "timestamp");

impl Parser<'_> {
    /// Parses all modifiers that follow `expr` and applies them to it.
    pub(super) fn parse_modifiers(&mut self, mut expr: Expr) -> ParseResult<Expr> {
        loop {
            match self.token.kind {
                Kind::LeftBracket => expr = self.parse_range_or_subquery(expr)?,
                Kind::Keyword(Keyword::Offset) => {
                    self.consume_token()?;
                    let offset = self.parse_offset_duration(OFFSET)?;
                    self.set_offset(&mut expr, offset);
                }
                Kind::At => {
                    self.consume_token()?;
                    self.parse_at_modifier(&mut expr)?;
                }
                Kind::Keyword(Keyword::Anchored) => {
                    self.consume_token()?;
                    self.set_anchored_or_smoothed(&mut expr, Extended::Anchored, "anchored");
                }
                Kind::Keyword(Keyword::Smoothed) => {
                    self.consume_token()?;
                    self.set_anchored_or_smoothed(&mut expr, Extended::Smoothed, "smoothed");
                }
                _ => return Ok(expr),
            }
        }
    }

    fn parse_range_or_subquery(&mut self, base: Expr) -> ParseResult<Expr> {
        let open = self.consume_token()?;
        let range = self.parse_duration_expr(0, RANGE)?;
        self.check_duration_is_positive(&range)?;
        if self.consume_token_if(Kind::Colon)? {
            return self.parse_subquery(base, range);
        }

        let close = self.expect_token(Kind::RightBracket, Some(AFTER_RANGE))?;
        let span = Span {
            start: base.span.start,
            end: close.span.end,
        };
        let brackets = Span {
            start: open.span.start,
            end: close.span.end,
        };
        let ExprKind::Selector(selector) = base.kind else {
            self.diagnostics
                .push(brackets, "ranges only allowed for vector selectors");
            return Ok(Expr {
                kind: base.kind,
                span,
            });
        };

        let Modifiers {
            offset_ms,
            offset_expr,
            at,
        } = &selector.modifiers;
        if *offset_ms != 0 || offset_expr.is_some() {
            self.diagnostics
                .push(brackets, "no offset modifiers allowed before range");
        } else if at.is_some() {
            self.diagnostics
                .push(brackets, "no @ modifiers allowed before range");
        }

        let (range_ms, range_expr) = duration_into_ms_or_expr(range);
        let matrix = MatrixSelector {
            selector: *selector,
            selector_span: base.span,
            range_ms,
            range_expr,
        };
        Ok(Expr {
            kind: ExprKind::Matrix(Box::new(matrix)),
            span,
        })
    }

    /// Parses the rest of a subquery after its colon.
    fn parse_subquery(&mut self, expr: Expr, range: DurationExpr) -> ParseResult<Expr> {
        self.count_operator_against_limit(self.token.span)?;
        let step = if self.token.kind == Kind::RightBracket {
            None
        } else {
            let step = self.parse_duration_expr(0, STEP)?;
            self.check_duration_is_positive(&step)?;
            Some(step)
        };

        let close = self.expect_token(Kind::RightBracket, Some(AFTER_STEP))?;
        let span = Span {
            start: expr.span.start,
            end: close.span.end,
        };
        let (range_ms, range_expr) = duration_into_ms_or_expr(range);
        let (step_ms, step_expr) = step.map_or((0, None), duration_into_ms_or_expr);
        let modifiers = Modifiers::default();
        let subquery = Subquery {
            expr,
            range_ms,
            range_expr,
            step_ms,
            step_expr,
            modifiers,
        };
        Ok(Expr {
            kind: ExprKind::Subquery(Box::new(subquery)),
            span,
        })
    }

    fn check_duration_is_positive(&mut self, duration: &DurationExpr) -> ParseResult<()> {
        if self.token.kind == Kind::Error {
            return self.unexpected_token(None);
        }
        if matches!(duration.kind, DurationKind::Number(seconds, _) if seconds <= 0.0) {
            self.diagnostics
                .push(duration.span, "duration must be greater than 0");
        }
        Ok(())
    }

    fn set_offset(&mut self, expr: &mut Expr, offset: DurationExpr) {
        let span = expr.span;
        let end = self.last_end;
        let Some(modifiers) = selector_or_subquery_modifiers_mut(expr) else {
            let message = "offset modifier must be preceded by an instant vector selector or range vector selector or a subquery";
            self.diagnostics.push(span, message);
            return;
        };

        if modifiers.offset_ms != 0 || modifiers.offset_expr.is_some() {
            self.diagnostics
                .push(span, "offset may not be set multiple times");
        } else if let DurationKind::Number(seconds, _) = offset.kind {
            modifiers.offset_ms = seconds_to_ms(seconds);
        } else {
            modifiers.offset_expr = Some(offset);
        }
        expr.span.end = end;
    }

    /// Parses the rest of an `@` modifier after the `@`, and applies it to `expr`.
    fn parse_at_modifier(&mut self, expr: &mut Expr) -> ParseResult<()> {
        let at = match self.peek_contextual_keyword() {
            Some(word @ (Word::Start | Word::End)) => {
                self.consume_token()?;
                self.expect_empty_parens(AT)?;
                if word == Word::Start {
                    At::Start
                } else {
                    At::End
                }
            }
            _ => {
                let seconds = self.parse_signed_number(Some(AT))?;
                if !(i64::MIN as f64..i64::MAX as f64).contains(&seconds)
                    || seconds == i64::MIN as f64
                {
                    let formatted = model::number::format_float_with_fixed_decimals(seconds, 6);
                    self.diagnostics.push(
                        expr.span,
                        format!("timestamp out of bounds for @ modifier: {formatted}"),
                    );
                }
                At::Time((seconds * 1000.0).round() as i64)
            }
        };

        let span = expr.span;
        let end = self.last_end;
        match selector_or_subquery_modifiers_mut(expr) {
            None => {
                let message = "@ modifier must be preceded by an instant vector selector or range vector selector or a subquery";
                self.diagnostics.push(span, message);
            }
            Some(modifiers) if modifiers.at.is_some() => {
                self.diagnostics
                    .push(span, "@ <timestamp> may not be set multiple times");
            }
            Some(modifiers) => {
                modifiers.at = Some(at);
                expr.span.end = end;
            }
        }
        Ok(())
    }

    fn set_anchored_or_smoothed(&mut self, expr: &mut Expr, extended: Extended, name: &str) {
        let slot = match &mut expr.kind {
            ExprKind::Selector(selector) => &mut selector.extended,
            ExprKind::Matrix(matrix) => &mut matrix.selector.extended,
            ExprKind::Subquery(_) => {
                self.diagnostics.push(
                    expr.span,
                    format!("{name} modifier is not supported for subqueries"),
                );
                return;
            }
            _ => {
                self.diagnostics
                    .push(expr.span, format!("{name} modifier not implemented"));
                return;
            }
        };

        if *slot != Extended::None && *slot != extended {
            self.diagnostics.push(
                expr.span,
                "anchored and smoothed modifiers cannot be used together",
            );
        }
        *slot = extended;
    }
}

fn selector_or_subquery_modifiers_mut(expr: &mut Expr) -> Option<&mut Modifiers> {
    match &mut expr.kind {
        ExprKind::Selector(selector) => Some(&mut selector.modifiers),
        ExprKind::Matrix(matrix) => Some(&mut matrix.selector.modifiers),
        ExprKind::Subquery(subquery) => Some(&mut subquery.modifiers),
        _ => None,
    }
}

/// Converts a duration literal to milliseconds. Any other duration, including a literal below one
/// millisecond, stays an expression.
fn duration_into_ms_or_expr(duration: DurationExpr) -> (i64, Option<DurationExpr>) {
    match duration.kind {
        DurationKind::Number(seconds, _) if seconds_to_ms(seconds) != 0 => {
            (seconds_to_ms(seconds), None)
        }
        _ => (0, Some(duration)),
    }
}

/// Converts seconds to ms like Prometheus: rounded to nanoseconds, then truncated.
fn seconds_to_ms(seconds: f64) -> i64 {
    (seconds * 1e9).round() as i64 / 1_000_000
}
